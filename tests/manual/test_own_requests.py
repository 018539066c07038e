"""The request that extending.md adds to a built-in round."""

import asyncio
from unittest.mock import Mock

import pytest
import torch
from safetensors.torch import load_file

from p2pfl import from_mapping, load_config, prepare, simulate
from p2pfl.compute.inline import Inline
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.errors import ConfigError, P2pflError
from p2pfl.rounds.messages import Update
from p2pfl.wire.reveals import Reveals
from tests.course.client.sites import sent
from tests.course.hosting.test_own_code import hub
from tests.end_to_end.process import places
from tests.manual.test_docs import blocks
from tests.rounds.secure.test_combinations import Masked, tapped

pytestmark = pytest.mark.slow

[CODE] = (each for each in blocks("docs/how-to/extending.md", "python") if "before_training" in each)
TABLES = {"topology": {"n": 9}, "model": {"name": "logistic"}, "partition": {}, "data": {"source": "digits"}}


def written(folder, code=CODE):
    (folder / "probe.py").write_text(code)
    return f"{folder}/probe.py:PROBE"


async def by_hand(cohorts, **course):
    setup = prepare(from_mapping({"course": {"name": "fedavg", **course}, **TABLES}))
    params = setup.model.initial
    for round, seats in enumerate(cohorts):
        learners = [setup.learner(seat, Inline()) for seat in seats]
        losses = [(await each.evaluate(params, each.shard)).loss for each in learners]
        fits = [await each.fit(params, round) for each in learners]
        mean = sum(fit.params * fit.num_examples for fit in fits) / sum(fit.num_examples for fit in fits)
        params = params + sum(losses) / len(losses) / 2 * (mean - params)
    return params


def repliers(run):
    return [int("".join(filter(str.isdigit, sender))) for sender, body in run.packets if body.tag.endswith("Loss")]


def test_it_equals_a_loop_and_sends_no_plain_update(tmp_path, caplog):
    run = tapped(written(tmp_path), TABLES, privacy="secagg", fraction=0.5)
    seats = repliers(run)
    assert len(seats) == 12 and len(set(seats)) > 4
    expected = asyncio.run(by_hand([seats[:4], seats[4:8], seats[8:]]))
    torch.testing.assert_close(run.outcome.params, expected, atol=2e-5, rtol=0)
    assert run.senders(Masked) and not run.senders(Update) and not caplog.text


def test_a_simulation_reports_no_epsilon(tmp_path):
    noise = {"privacy": {"mode": "ldp", "epsilon": 5.0}}
    setup = prepare(from_mapping({"course": {"name": written(tmp_path), "rounds": 1}, **TABLES, **noise}))
    simulate(setup)
    report = setup.report()
    assert not report.valid and report.epsilon == report.run_epsilon == float("inf")
    assert "no epsilon" in str(report) and "Probed.probe" in str(report)


def test_a_server_that_trains_answers_too(tmp_path):
    run = tapped(written(tmp_path), TABLES, server_trains=True)
    torch.testing.assert_close(run.outcome.params, asyncio.run(by_hand([range(9)] * 3, server_trains=True)))


@pytest.mark.parametrize(
    ("tables", "course"),
    [
        ({"compress": {"up": {"values": "uniform"}}}, {"server_optimizer": "adam", "finetune_epochs": 1}),
        ({"privacy": {"mode": "ldp", "epsilon": 5.0}}, {}),
        ({"topology": {"n": 1025}}, {"fraction": 8 / 1024}),
    ],
)
def test_it_runs_inside_layers_and_among_many_clients(tmp_path, tables, course):
    run = tapped(written(tmp_path), TABLES | tables, **course)
    assert len(repliers(run)) == 24 and not run.troubles


def test_a_seatwise_half_sends_its_request_unchanged(tmp_path):
    code = CODE.replace("Averaging", "Seatwise").replace("Strategy, ", "Strategy, Traits, ")
    code = code.replace(", probing)", ", probing, traits=Traits(needs_each_update=True))")
    assert len(repliers(tapped(written(tmp_path, code), TABLES))) == 24


def test_an_elected_leader_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"course\.coordinator .*before_training"):
        tapped(written(tmp_path), coordinator="peers")


@pytest.mark.sockets(patient=True)
async def test_hosts_equal_the_simulation(tmp_path):
    name = written(tmp_path)
    course = f'[course]\nname = "{name}"\nrounds = 3\nprivacy = "secagg"\nfraction = 0.8\n[topology]\nn = 6\n'
    course += '[data]\nsource = "digits"\n[model]\nname = "logistic"\n'
    async with hub(tmp_path, course, "--code", name) as (address, run), asyncio.TaskGroup() as sites:
        for seat in "12345":
            options = ["--peers", address, "--listen", ":0", "--seat", seat, "--code", name, "--compute", "inline"]
            options.append("--may-be-left-out")  # the course samples its sites
            options.append("--accept=unmasked")  # for the replies
            sites.create_task(TrainerNode(*host_command([*options, *places(tmp_path / seat)])).run())
        found = load_file((await run).path / "model.safetensors")
    outcome = await asyncio.to_thread(simulate, prepare(load_config(tmp_path / "course.toml", code=[name])))
    weight = next(value for key, value in found.items() if key.endswith("weight")).flatten()
    torch.testing.assert_close(weight, outcome.params[: len(weight)], atol=2e-5, rtol=0)
    kinds = {kind for seat in range(1, 6) for kind in sent(tmp_path, seat)}
    assert Reveals.MASKED_UPDATE in kinds and Reveals.UPDATE not in kinds
    assert [file.read_text() for file in tmp_path.rglob("accepted.txt")] == ["unmasked\n"] * 5


async def test_a_client_answers_only_its_server(tmp_path):
    setup = prepare(from_mapping({"course": {"name": written(tmp_path)}, **TABLES}))
    [role] = (each for each in setup.roles(1, Inline()) if type(each).__name__ == "OwnRequestHandler")
    with pytest.raises(P2pflError, match="seat"):
        await role.answer(None, Mock(seat=2))
