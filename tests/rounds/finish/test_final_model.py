"""The final model of a gossip node: agreed, personal or fine-tuned; and the metrics and files that come from it."""

import asyncio
import json

import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.building.report_entries import hash_entries
from p2pfl.course.simulation.run import simulate
from p2pfl.course.trained_models.trained_model import open_run
from p2pfl.errors import ConfigError
from p2pfl.learn.params import model_hash
from p2pfl.node.events import RoundEnded
from p2pfl.rounds.finish.events import FinalModelMeasured, ModelAgreed
from p2pfl.sim.loop import run_virtual
from tests.rounds.finish.kit import Finishing, setup_of

pytestmark = pytest.mark.slow
FULL = {"family": "full", "n": 4}
RING = {"family": "ring", "n": 5}


def measured(setup, seat, params, own=False):
    learner = setup.learner(seat, Inline())
    return run_virtual(learner.figures(params, learner.measured if own else learner.test))


def descend(setup, seat, params, steps, lr, pull=0.0, towards=0.0):
    """Gradient descent of a logistic model on all examples of a seat, written out."""
    shard = setup.shards[seat]
    x, y = shard.dataset.x[shard.indices].flatten(1), shard.dataset.y[shard.indices]
    for _ in range(steps):
        params = params.detach().requires_grad_()
        weight, bias = setup.model.layout.views(params)
        loss = torch.nn.functional.cross_entropy(x @ weight.T + bias, y) + pull / 2 * (params - towards).square().sum()
        params = (params - lr * torch.autograd.grad(loss, params)[0]).detach()
    return params


def whole_batches(topology, **course):
    return setup_of(topology, {"train": {"lr": 0.3, "batch_size": 1000, "epochs": 2}}, **course)


def test_ditto_follows_its_loop_and_leaves_the_gossip_model_alone():
    setup = whole_batches(FULL, rounds=3, personal="ditto", pull=0.7, personal_epochs=3)
    common, own = setup.model.initial, [setup.model.initial] * 4
    for _ in range(3):
        own = [descend(setup, seat, own[seat], 3, 0.3, 0.7, common) for seat in range(4)]
        common = torch.stack([descend(setup, seat, common, 2, 0.3) for seat in range(4)]).mean(0)
    run = Finishing(setup).play()
    for seat in range(4):
        torch.testing.assert_close(run.finals[seat], own[seat])
        torch.testing.assert_close(run.world.seats[seat].roles[0].params, common)
        metrics = run.told(RoundEnded)[seat].metrics
        assert metrics["client_loss"] == pytest.approx(measured(setup, seat, own[seat], own=True)["loss"], rel=1e-4)
        assert metrics["loss"] == pytest.approx(measured(setup, seat, common)["loss"], rel=1e-4)


def test_a_restarted_node_has_its_personal_model():
    async def weather(run):
        await run.until(lambda: 2 in run.told(FinalModelMeasured) or run.role(2)._stance)
        run.world.kill(2)
        await asyncio.sleep(1)
        await run.world.restart(2)

    setup = setup_of(FULL, personal="ditto", finish="agree")
    calm, run = Finishing(setup).play(), Finishing(setup).play(weather)
    assert torch.equal(run.finals[2], calm.finals[2]) and run.distinct() == 4


@pytest.mark.parametrize(("name", "finish"), [("dpsgd", "agree"), ("dpsgd", "own"), ("epidemic", "agree")])
def test_nodes_fine_tune_the_model_that_they_end_with(name, finish):
    setup = whole_batches(RING, name=name, finish=finish, finetune_epochs=3, finetune_lr=0.1)
    run = Finishing(setup).play()
    for seat in range(5):
        start = run.mean() if finish == "agree" else run.world.seats[seat].roles[0].params
        tuned = descend(setup, seat, start, 3, 0.1)
        torch.testing.assert_close(run.finals[seat], tuned)
        loss = run.told(FinalModelMeasured)[seat].metrics["client_loss"]
        assert loss == pytest.approx(measured(setup, seat, tuned, own=True)["loss"], rel=1e-4)


@pytest.mark.smoke
def test_a_simulation_reports_the_agreed_model():
    setup, agreed = setup_of(RING, finish="agree"), []
    outcome = simulate(setup, told=lambda seconds, seat, event: agreed.append(event))
    assert {event.digest for event in agreed if isinstance(event, ModelAgreed)} == {model_hash(outcome.params)}
    metrics = outcome.rounds[-1].metrics
    assert not outcome.own and metrics["loss"] == pytest.approx(measured(setup, 0, outcome.params)["loss"])
    assert "train_loss" in metrics and "consensus_distance" not in metrics


def test_a_prolonged_run_goes_on_from_the_models_of_its_last_round():
    settings = {"finish": "agree", "personal": "ditto", "finetune_epochs": 1}
    short, long = setup_of(RING, **settings), setup_of(RING, rounds=4, **settings)
    assert torch.equal(simulate(long, start=simulate(short).end).own[3], simulate(long).own[3])


def test_personal_models_are_stored_and_the_last_lines_say_why_hashes_differ(tmp_path, capsys):
    course = "--course.name dpsgd --topology.family ring --topology.n 4 --course.rounds 1 --course.personal ditto"
    options = f"{course} --data.subsample 0.1 --run one --runs {tmp_path}"
    assert main(["simulate", "digits", *options.split()]) == 0
    why = json.loads((tmp_path / "one" / "report.json").read_text())["hashes_differ"]
    assert "course.personal" in why and why in capsys.readouterr().out
    with pytest.raises(ConfigError, match="--seat"):
        open_run(tmp_path / "one")
    opened = open_run(tmp_path / "one", seat=2)

    assert torch.equal(opened.params, simulate(prepare(opened.config)).own[2])


@pytest.mark.parametrize(
    ("course", "setting"),
    [({}, "course.finish"), ({"finish": "agree"}, ""), ({"name": "fedavg"}, ""), ({"name": "plexus"}, "")],
)
def test_only_runs_whose_hashes_differ_explain_it(course, setting):
    why = hash_entries(setup_of({"n": 5}, **course)).get("hashes_differ", "")
    assert setting in why and bool(why) == bool(setting)


@pytest.mark.parametrize(
    ("course", "tables", "field"),
    [
        ({"personal": "apfl"}, {}, "course.personal"),
        ({"pull": -1}, {}, "course.pull"),
        ({"finetune_epochs": -1}, {}, "course.finetune_epochs"),
        ({"personal": "ditto", "order": "combine"}, {}, "course.order"),
        ({"personal": "ditto"}, {"privacy": {"mode": "ldp", "epsilon": 8.0}}, "course.personal"),
        ({"finetune_epochs": 1}, {"privacy": {"mode": "ldp", "epsilon": 8.0}}, "course.finetune_epochs"),
    ],
)
def test_personal_models_that_cannot_work_are_refused(course, tables, field):
    with pytest.raises(ConfigError, match=field):
        setup_of(FULL, tables, **course)


@pytest.mark.parametrize(("algorithm", "written"), [("dpsgd", True), ("adpsgd", True), ("fedavg", False)])
def test_init_lets_gossip_agree(tmp_path, algorithm, written):
    assert main(["init", str(tmp_path), "--algorithm", algorithm]) == 0
    assert ('finish = "agree"' in (tmp_path / "course.toml").read_text()) is written
