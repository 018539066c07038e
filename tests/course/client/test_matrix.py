"""A client with a function in every algorithm: it gets the models of a simulation, or is refused.

tests/script/course_backend/test_effects.py does the same for scripts.
"""

import asyncio
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.course.build import Setup
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.own_code import refuse_own_code
from p2pfl.course.policy.rules import protection_of
from p2pfl.course.policy.terms import Terms
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.wire.reveals import Reveals
from tests.course.client.sites import course, federation, flat, rows, sent
from tests.matrix.table import ALGORITHMS, prepared
from tests.reference.own_code import refusal
from tests.sweeps import OF_EACH_KIND

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

USUAL = [*OF_EACH_KIND, "choco", "fedopt, a part stays", "dpsgd, private"]
CELLS = [
    pytest.param(name, marks=() if name in USUAL else pytest.mark.full)
    for name in ALGORITHMS
    if not refusal("arrays", name.partition(",")[0])
]


async def agrees(setup: Setup, home: Path, *, in_step: bool = True, within: float = 1e-5) -> None:
    found = await federation(setup, home)
    outcome = await asyncio.to_thread(simulate, setup) if in_step else None
    for seat, weights in enumerate(found):
        assert not torch.equal(flat(weights), setup.model.initial) or setup.config.course.name == "local"
        if outcome is not None:
            torch.testing.assert_close(flat(weights), outcome.own.get(seat, outcome.params), atol=within, rtol=0)


@pytest.mark.parametrize("name", CELLS)
async def test_a_cell_that_runs(name: str, tmp_path: Path) -> None:
    await agrees(course(name), tmp_path, in_step=ALGORITHMS[name].in_step)


@pytest.mark.parametrize("name", CATALOGUE)
def test_the_other_cells_are_refused(name: str) -> None:
    if reason := refusal("arrays", name):
        with pytest.raises(ConfigError, match=f"course.name is '{name}'") as refused:
            refuse_own_code({"course": {"name": name}}, hooks=False)
        assert reason in str(refused.value)
    offered = not protection_of(Terms({"course": {"name": name}})) and bool(prepared(name).plain_layout)
    assert offered == (not refusal("without torch", name))


@pytest.mark.parametrize(
    ("settings", "within"),
    [
        pytest.param({"privacy": "secagg", "secagg": {"bits": 24}}, 1e-4, id="secagg"),
        pytest.param({"privacy": "additive", "secagg": {"bits": 24}}, 1e-4, id="additive"),
        pytest.param({"coordinator": "elect", "keep": "last"}, 1e-5, id="elect"),
        pytest.param({"server_trains": True}, 1e-5, id="server trains"),
    ],
)
async def test_other_roles(settings: dict[str, Any], within: float, tmp_path: Path) -> None:
    await agrees(
        course("fedavg", {"train": {"schedule": "cosine", "warmup_rounds": 1}}, **settings), tmp_path, within=within
    )
    name = "train_mine" if "coordinator" in settings else "mine"  # a peer's rounds may have evaluations, too
    assert [row["metrics"][name] for row in rows(tmp_path, 2)] == [1, 2, 3]
    if "privacy" in settings:
        assert sent(tmp_path, 2) & {Reveals.MASKED_UPDATE, Reveals.OWN_SHARES}
        assert Reveals.UPDATE not in sent(tmp_path, 2)
