"""Code that the course names draws secret numbers if the policy asks for that."""

import asyncio
from pathlib import Path

import pytest

from p2pfl.compute.amending import SecretSeeds
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.journal.json_lines import object_of
from p2pfl.learn.params import model_hash
from p2pfl.simulator import simulate
from tests.course.hosting.kit import course
from tests.end_to_end.process import places

NOISY = """import torch
def fit(params, shard):
    return params + torch.randn(len(params)), len(shard), 0.0
"""


@pytest.fixture
def function(tmp_path: Path) -> str:
    (tmp_path / "noisy.py").write_text(NOISY)
    return f"{tmp_path}/noisy.py:fit"


async def test_noise_repeats_only_for_the_same_secret_round_and_model(function: str) -> None:
    setup = prepare(course(train={"function": function}))

    async def noise(secret: bytes, number: int, shift: int) -> float:
        start = setup.model.initial * 0 + shift
        fitted = await setup.learner(1, SecretSeeds(Inline(), secret)).fit(start, number)
        return round(float((fitted.params - start)[0]), 4)

    cases = [(b"a", 0, 0), (b"a", 0, 0), (b"b", 0, 0), (b"a", 1, 0), (b"a", 0, 1), (b"", 0, 0)]
    found = [await noise(*each) for each in cases]
    assert found[0] == found[1] and len(set(found)) == 5


@pytest.mark.slow
@pytest.mark.sockets(patient=True)
@pytest.mark.parametrize(("policy", "equal"), [([], True), (["--seeds", "secret"], False)])
async def test_hosts_equal_the_simulation_unless_the_policy_asks_for_secret_seeds(
    tmp_path: Path, function: str, policy: list[str], equal: bool
) -> None:
    settings = ["--course", "digits", "--course.rounds", "1", "--topology.n", "2", "--train.function", function]
    options, config, data = host_command([*settings, "--listen", ":0", *places(tmp_path / "hub")])
    hub = TrainerNode(options, config, data)
    async with asyncio.TaskGroup() as group:
        run = group.create_task(hub.run())
        while not hub.node.addresses:
            await hub.node.change()
        joining = ["--peers", hub.node.addresses[0], "--code", function, *policy, *places(tmp_path / "a")]
        await TrainerNode(*host_command(joining)).run()
    simulated = await asyncio.to_thread(simulate, prepare(config))
    assert (object_of(run.result().path / "report.json")["model_hash"] == model_hash(simulated.params)) == equal
