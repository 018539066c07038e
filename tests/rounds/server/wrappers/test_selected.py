"""Compression combines with secure sums, noise, robust rules and asynchronous rounds."""

from dataclasses import replace

import pytest
import torch

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.rounds.server.strategy import Trained, Training, averaging
from p2pfl.rounds.server.wrappers.selected import selected
from tests.matrix.table import prepared, tables_of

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


@pytest.mark.parametrize("coordinator", ["fixed", "elect"])
def test_masks_give_the_model_of_unmasked_updates_in_fewer_bytes(coordinator):
    masked = {"privacy": "secagg", "weights": "equal", "coordinator": coordinator}
    small, whole = (course(compress=each) for each in (FIFTH, None))
    small, whole = (p2pfl.simulate(each | {"course": each["course"] | masked}) for each in (small, whole))
    faint = {"mode": "cdp", "noise_multiplier": 1e-7, "clip": 100.0}  # selects alike, without masks
    assert torch.allclose(small.params, p2pfl.simulate(course(compress=FIFTH, privacy=faint)).params, atol=1e-4)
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
