"""An attempt without a sum uses up no round."""

import asyncio
import math

import pytest
import torch

from p2pfl.errors import AggregationAborted, ComputeError
from p2pfl.node.events import AggregationFailed, RoundEnded, UpdateMissing
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import HoldsModel
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.rounds.server.attempts import RoundHeldUp, RoundRetried
from p2pfl.sim.loop import VirtualLoop
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import AggregationLeft, MaskingMember
from p2pfl.sums.masked.pledges import Pledges
from tests.rounds.election.peers import peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
MASKED = "secagg+consistency"
FIXED = {"coordinator": "fixed"}


def sick(monkeypatch, seats, seconds, *, nan=False):
    """From round 2 on, the training of these seats fails for so long."""
    fit, began = Learner.fit, []

    async def failing(self, params, round, **options):
        now = asyncio.get_running_loop().time()
        if round and not began:
            began.append(now)
        if not (self.seat in seats and round and now < began[0] + seconds):
            return await fit(self, params, round, **options)
        if nan:
            return await fit(self, torch.full_like(params, math.nan), round, **options)
        raise ComputeError("out of memory")

    monkeypatch.setattr(Learner, "fit", failing)


def sizes(run):
    return [event.participants for event in run.told(RoundEnded)]


@pytest.mark.parametrize(("seat", "nan"), [(2, False), full(0, False), (2, True)])
def test_three_peers_wait_for_a_sick_one_and_all_name_it(monkeypatch, seat, nan):
    undisturbed = peers(n=3, privacy=MASKED).run()
    monkeypatch.setattr(VirtualLoop, "is_virtual", False)  # a simulation would give up after ten minutes
    sick(monkeypatch, {seat}, 900, nan=nan)
    run = peers(n=3, privacy=MASKED).run()
    assert sizes(run) == [3, 3, 3]
    assert torch.allclose(run.role(1, HoldsModel).params, undisturbed.role(1, HoldsModel).params, atol=1e-5)
    (missing,) = run.told(UpdateMissing)
    for each in range(3):
        (held_up,) = run.told(RoundHeldUp, each)
        assert held_up.round == 2 and missing.peer in held_up.reason
    assert not any("course.secagg" in trouble for trouble in run.troubles)


@pytest.mark.parametrize("name", ["fedavg", "fedbuff"])
def test_a_fixed_server_waits_while_no_client_can_train(monkeypatch, name):
    sick(monkeypatch, {1, 2, 3}, 100)
    run = peers(name, n=4, server_trains=False, rounds=4, **FIXED).run()
    assert run.told(RoundHeldUp) and len(sizes(run)) == 4 and all(sizes(run))


@pytest.mark.smoke
@pytest.mark.parametrize("course", [{"privacy": MASKED}, {}, FIXED])
def test_nobody_waits_for_a_model_that_has_diverged(monkeypatch, course):
    sick(monkeypatch, {0, 1, 2}, math.inf, nan=True)
    run = peers(n=3, **course).run()
    assert sizes(run) == [3, 0, 0] and not run.told(RoundHeldUp)


def test_a_peer_that_spoils_each_sum_is_left_out_of_the_next_attempt(monkeypatch):
    """Of four, all must stay. Its disk is full, so it cannot record that it sends its update."""
    give = Pledges.give

    async def full(self, digest):
        if self is run.role(3, MaskingMember)._pledges:
            raise AggregationAborted("the disk is full")
        await give(self, digest)

    monkeypatch.setattr(Pledges, "give", full)
    run = peers(n=4, privacy=MASKED, rounds=2)
    run.run()
    assert sizes(run) == [3, 3]
    assert [event.round for event in run.told(RoundRetried, 0)] == [1, 2]
    assert not run.told(ModelShifted) and not run.told(AggregationFailed)


def test_a_peer_that_is_lost_before_it_confirms_spends_no_model_and_raises_no_alarm(monkeypatch):
    confirm = MaskedSum._confirm

    async def lose_one(state, early):
        monkeypatch.setattr(MaskedSum, "_confirm", confirm)
        run.world.kill(3, for_good=True)
        await confirm(state, early)

    monkeypatch.setattr(MaskedSum, "_confirm", lose_one)
    run = peers(n=4, privacy=MASKED, rounds=1)
    assert sizes(run.run()) == [3]
    assert len(run.told(UpdateMissing)) == 1
    assert not run.told(ModelShifted) and not run.told(AggregationLeft)


@pytest.mark.parametrize(("privacy", "compress"), [(MASKED, {}), ("plain", {}), ("plain", {"up": {"bits": 4}})])
def test_an_update_with_nan_is_not_charged_to_the_leader(monkeypatch, privacy, compress):
    strikes = []
    monkeypatch.setattr(Peer, "strike", lambda peer, reason: strikes.append(reason))
    sick(monkeypatch, {2}, math.inf, nan=True)
    run = peers(n=5, more={"compress": compress}, privacy=privacy).run()
    assert sizes(run) == [5, 4, 4] and not strikes
