"""A peer signs only a state that follows from the round's sum."""

import pytest
import torch

from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.objections import LeaderRefused, StateDiffers, StateRepaired, StateTaken
from p2pfl.node.events import RoundEnded
from p2pfl.rounds.election import torch_states
from p2pfl.rounds.election.term_leader import TermLeader
from p2pfl.rounds.election.torch_states import TorchArrays
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.server.collector import UpdateCollector
from p2pfl.sums.sliced import slicing
from tests.rounds.election.peers import peers

pytestmark = pytest.mark.slow


def miscompute(monkeypatch, seat, change):
    """Let a seat change each model that it makes from a mean, whether it leads or follows."""
    absorb = TermLeader._absorb

    async def faulty(self, *arguments):
        await absorb(self, *arguments)
        if self._learner.seat == seat:
            self.params = change(self.params.clone())

    monkeypatch.setattr(TermLeader, "_absorb", faulty)


def with_nan(params):
    params[3] = torch.nan
    return params


def models(run):
    return {run.model(seat) for seat in range(4)}


def leaders(run):
    return [event.seat for event in run.told(LeaderElected, 2)]


@pytest.mark.pairings
@pytest.mark.parametrize("change", [lambda params: params * 1.01, with_nan], ids=["scaled", "NaN"])
@pytest.mark.parametrize("sliced_from", [1, 1 << 30], ids=["sliced", "whole"])
def test_a_leader_whose_state_does_not_follow_from_the_mean_is_refused_and_replaced(monkeypatch, change, sliced_from):
    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    honest = peers("fedopt", rounds=2).run()
    miscompute(monkeypatch, 0, change)
    run = peers("fedopt", rounds=2).run()
    assert models(run) == models(honest)
    assert leaders(run) == [0, 1] and len(run.told(LeaderRefused, 0)) == 1
    # A leader takes a model that is not finite for an overflow, and drops its momenta too.
    names = "params, central.m, central.v" if change is with_nan else "params"
    assert [(event.round, event.names) for event in run.told(StateDiffers, 2)] == [(1, names)]


@pytest.mark.smoke
def test_a_masked_course_goes_on_under_the_next_leader(monkeypatch):
    miscompute(monkeypatch, 0, with_nan)
    run = peers(privacy="secagg", rounds=2).run()
    assert [event.participants for event in run.told(RoundEnded)] == [4, 4]
    assert len(models(run)) == 1 and run.role(0, TrainingPeer).params.isfinite().all()


def test_a_mean_that_is_not_finite_is_refused_although_the_state_follows_from_it(monkeypatch):
    collected = UpdateCollector.collected

    async def faulty(self, **metrics):
        found = await collected(self, **metrics)
        if self._node.seat == 0:
            with_nan(found.mean)
        return found

    honest = peers(rounds=1).run()
    monkeypatch.setattr(UpdateCollector, "collected", faulty)
    assert models(peers(rounds=1).run()) == models(honest)


def test_a_follower_that_computes_wrongly_stops_nobody_and_takes_the_committed_state(monkeypatch):
    honest = peers("fedopt").run()
    miscompute(monkeypatch, 3, with_nan)
    run = peers("fedopt").run()
    assert models(run) == models(honest) and leaders(run) == [0]
    assert [event.round for event in run.told(StateTaken, 3)] == [1, 2, 3]
    assert not run.told(LeaderRefused)


def test_a_leader_that_rounds_in_another_way_goes_on(monkeypatch):
    miscompute(monkeypatch, 0, lambda params: params.nextafter(params + 1))
    run = peers("fedopt").run()
    assert len(models(run)) == 1 and not run.troubles


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["params", "central."])
def test_a_state_that_decays_in_a_followers_memory_is_fetched_again_and_nobody_is_refused(monkeypatch, name):
    catch_up = TrainingPeer._catch_up

    async def decay(self, node, *more):
        before = self.rounds
        await catch_up(self, node, *more)
        if node.seat == 2 and (before, self.rounds) == (0, 1):
            state = self.replica[self.consensus.committed.state].state
            next(value for key, value in state.items() if key.startswith(name) and torch.is_tensor(value))[3] = 1e6

    honest = peers("fedopt", privacy="secagg").run()
    monkeypatch.setattr(TrainingPeer, "_catch_up", decay)
    run = peers("fedopt", privacy="secagg").run()
    assert models(run) == models(honest)
    assert len(run.told(StateRepaired, 2)) == len(run.troubles) == 1


@pytest.mark.smoke
def test_a_leader_that_sends_another_model_than_the_state_gives_is_replaced(monkeypatch):
    lead_term = TermLeader.lead_term

    async def faulty(self, node, *more):
        if node.seat == 0:
            self.params = self.params * 2
        await lead_term(self, node, *more)

    honest = peers(privacy="secagg", rounds=2).run()
    monkeypatch.setattr(TermLeader, "lead_term", faulty)
    run = peers(privacy="secagg", rounds=2).run()
    assert {event.names for event in run.told(StateDiffers)} == {"the model to train from"}
    assert leaders(run) == [0, 1] and run.told(LeaderRefused, 0)
    assert [event.participants for event in run.told(RoundEnded)] == [4, 4] and len(models(run)) == len(models(honest))


@pytest.mark.parametrize("half", [torch.float16, torch.bfloat16])
def test_a_few_entries_of_a_halved_model_may_be_rounded_the_other_way(half):
    one = torch.linspace(0.5, 1, 8).to(half)
    further = (one.view(torch.int16) + 1).view(half)
    few = torch.cat([further[:1], one[1:]])
    assert TorchArrays().are_close(one.float(), few.float())
    assert not TorchArrays().are_close(one.float(), further.float())


def test_long_tensors_are_compared_as_wholes_although_in_chunks(monkeypatch):
    monkeypatch.setattr(torch_states, "_CHUNK", 10)
    one = torch.cat([torch.full((95,), 1e3), torch.zeros(5)])
    assert TorchArrays().are_close(one, one + 0.09)
    assert not TorchArrays().are_close(one, one + 0.11)
    assert not TorchArrays().are_close(one, torch.cat([one[:-1], torch.tensor([torch.nan])]))
    assert TorchArrays().are_close(torch.empty(0), torch.empty(0))
