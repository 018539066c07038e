"""Compression combines with masked sums, noise, robust rules and asynchronous rounds."""

from dataclasses import replace

import pytest
import torch

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.learn.compression.settings import CompressSpec, UpSpec
from p2pfl.rounds.server.strategy import Trained, Training, averaging
from p2pfl.rounds.server.wrappers.compressed import compressed
from p2pfl.rounds.server.wrappers.selected import selected
from tests.matrix.table import prepared, tables_of

pytestmark = pytest.mark.slow
FIFTH = {"up": {"select": "random-k", "fraction": 0.2}}


def course(name="fedavg", compress=None, privacy=None, **settings):
    return {
        **tables_of(name, **{"rounds": 4, "keep": "last", **settings}),
        "compress": compress or {},
        "privacy": privacy or {},
    }


class Stepping(Training):
    async def train(self, learner, received, round):
        return Trained(received + 1, 1, 0.0)


@pytest.mark.smoke
@pytest.mark.parametrize("feedback", [True, False])
async def test_five_rounds_send_each_entry_once_and_lose_nothing(feedback):
    learner = prepared("fedavg").context(1, Inline()).learner
    spec = UpSpec(select="random-k", fraction=0.2, feedback=feedback)
    strategy = selected(replace(averaging(learner), local=Stepping), learner, spec)
    models, central, state = [torch.zeros(learner.parts.numel)], strategy.central(), strategy.local().state()
    for round in range(10):
        (local := strategy.local()).resume(state)
        update, state = await local.train(learner, central.broadcast(models[-1], round), round), local.state()
        assert 5 * len(update.vector) == len(models[0])
        models.append(central.absorb(models[-1], update.vector, 1.0, round))
    assert (models[10] - models[5]).unique().tolist() == [5]
    assert models[5].unique().tolist() == ([1, 2, 3, 4, 5] if feedback else [5])


class Arriving(Training):
    """Reaches the best model, which is all ones, in each training."""

    async def train(self, learner, received, round):
        return Trained(torch.ones_like(received), 1, 0.0)


@pytest.mark.parametrize("is_shared", [True, False])
async def test_a_client_does_not_repeat_a_correction_that_it_has_yet_to_send(is_shared):
    learner = prepared("fedavg").context(1, Inline()).learner
    plain, spec = replace(averaging(learner), local=Arriving), UpSpec(select="random-k", fraction=0.2)
    strategy = selected(plain, learner, spec) if is_shared else compressed(plain, learner, CompressSpec(up=spec))
    model, central, local = torch.zeros(learner.parts.numel), strategy.central(), strategy.local()
    for round in range(5):
        update = await local.train(learner, central.broadcast(model, round), round)
        model = central.absorb(model, strategy.up.vector(strategy.up.tensors(update.vector)), 1.0, round)
        assert set(model.tolist()) <= {0, 1}
    assert model.mean() == 1 if is_shared else model.mean() > 0.6


WITH_MOMENTUM = {
    "fedavgm": {"name": "fedavgm"},
    "fedopt": {"name": "fedopt"},
    "diloco": {"name": "diloco"},
    "feddyn": {"name": "feddyn"},
    "scaffold": {"name": "scaffold", "server_optimizer": "sgd"},
}


@pytest.mark.parametrize("name", WITH_MOMENTUM)
def test_momentum_moves_an_entry_only_in_its_turn(name):
    tables = course(compress=FIFTH)
    tables["course"] |= {"privacy": "secagg", **WITH_MOMENTUM[name]}
    before, after = (p2pfl.simulate(tables, rounds=rounds).params for rounds in (2, 3))
    assert 0.1 < (after != before).float().mean() <= 0.2 + 1e-6


@pytest.mark.pairings
@pytest.mark.parametrize("privacy", ["secagg", "plain"])
@pytest.mark.parametrize("name", WITH_MOMENTUM)
def test_a_tenth_of_the_entries_learns_with_momentum(name, privacy):
    tables = {
        "course": {"rounds": 40, "evaluate_every": 40, "privacy": privacy, **WITH_MOMENTUM[name]},
        "topology": {"n": 5},
        "train": {"steps": 10, "lr": 0.05},
        "compress": {"up": {"select": "random-k", "fraction": 0.1}},
    }
    assert p2pfl.simulate(tables).rounds[-1].metrics["accuracy"] > 0.8


@pytest.mark.parametrize("coordinator", ["fixed", "elect"])
def test_masks_give_the_model_of_unmasked_updates_in_fewer_bytes(coordinator):
    masked = {"privacy": "secagg", "weights": "equal", "coordinator": coordinator}
    small, whole = (course(compress=each) for each in (FIFTH, None))
    small, whole = (p2pfl.simulate(each | {"course": each["course"] | masked}) for each in (small, whole))
    faint = {"mode": "cdp", "noise_multiplier": 1e-10, "clip": 100.0}  # selects alike, without masks
    assert torch.allclose(small.params, p2pfl.simulate(course(compress=FIFTH, privacy=faint)).params, atol=1e-6)
    assert whole.up_bytes - small.up_bytes > 0.79 * 4 * 3 * whole.params.nbytes


def test_the_budget_is_planned_for_the_entries_that_get_noise():
    tables = course(compress=FIFTH, privacy={"mode": "ddp", "epsilon": 8.0})
    tables["course"]["privacy"] = "secagg"
    context = (setup := p2pfl.prepare(p2pfl.from_mapping(tables))).context(1, Inline())
    encoding = p2pfl.ALGORITHMS["fedavg"].play(context)[0]._secrecy.terms.encoding
    assert encoding.numel == 482
    assert context.account.plan.cost(0, 0) == encoding.cost(setup.config.privacy.sensitivity)


@pytest.mark.parametrize(
    ("name", "settings"),
    [
        ("fedbuff", {"goal": 3, "broadcast": "after_aggregating"}),
        ("hierarchical", {"edge_rounds": 3}),
        ("fedavg", {"robust": {"rule": "median"}}),
        ("fedavg", {"robust": {"rule": "norm-bound", "radius": 0.1}, "diagnose": True}),
    ],
)
def test_updates_are_decoded_before_they_are_buffered_or_compared(name, settings):
    halved = {way: {"values": "float16"} for way in ("up", "down")}
    small, whole = (p2pfl.simulate(course(name, each, **settings)) for each in (halved, None))
    assert torch.allclose(small.params, whole.params, atol=1e-3) and small.bytes < 0.7 * whole.bytes
    assert small.rounds[-1].metrics == pytest.approx(whole.rounds[-1].metrics, rel=0.02)
