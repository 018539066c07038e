"""A program that chooses its topology by arguments reads the names of those arguments."""

import asyncio
import logging
import re

import numpy as np
import pytest

from p2pfl import ConfigError, Policy
from tests.script.course_backend.test_sturdiness import SERVER, Run

pytestmark = pytest.mark.slow
FOREIGN = re.compile(r"--\w|topology\.\w|course\.\w|model\.name")


async def train(group, number):
    async for round in group.rounds(np.zeros(2, np.float32), 1):
        await round.average()


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        ({"topology": "rnig"}, "topology= 'rnig' is unknown"),
        ({"sites": 2}, "raise sites=.*pass masked=False"),
        ({"topology": "hierarchy", "sites": 4}, "raise sites=.*pass masked=False"),
        ({"sites": 4}, "sites= is 4 here and 3 there"),
        ({"masked": False}, "masked= is False here and True there"),
        ({"topology": "ring", "masked": False}, 'topology= is "ring" here and "star" there'),
        ({"run": "other"}, "another run="),
        ({"policy": Policy(min_cohort=5)}, "the policy's min_cohort"),
    ],
)
async def test_a_refusal_names_the_argument(arguments, said):
    run = Run("star")
    run.tasks[SERVER] = asyncio.create_task(run.serve())
    with pytest.raises(ConfigError, match=said) as error:
        async with asyncio.timeout(60):
            await run.start(0, train, **arguments)
    await run.stop()
    assert not FOREIGN.search(str(error.value))


async def test_waits_and_notes_name_no_option_and_no_course_file(caplog):
    caplog.set_level(logging.INFO, "p2pfl")
    run = Run("star")
    for number in range(2):
        run.start(number, train)
    await asyncio.sleep(12)
    run.tasks[SERVER] = asyncio.create_task(run.serve())
    await asyncio.sleep(40)
    await run.stop()
    waits = [line for line in caplog.messages if line.startswith("waiting")]
    assert any("the server" in line for line in waits) and any("start site-2" in line for line in waits)
    assert not any(map(FOREIGN.search, waits))
