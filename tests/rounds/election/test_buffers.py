"""A vector of the model's size is freed when its round ends, and hashed once. The tests call all models huge."""

import asyncio
import weakref
from collections import Counter
from random import Random
from types import SimpleNamespace

import pytest
import torch

from p2pfl.consensus import replica
from p2pfl.consensus.replica import Fetch, Replica
from p2pfl.errors import RequestOutdated
from p2pfl.journal import held
from p2pfl.journal.held import HeldFiles
from p2pfl.journal.journal import Journal
from p2pfl.rounds.election.finishing import HoldingTrainer
from p2pfl.rounds.election.torch_states import TorchArrays
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.server import client, update_cache
from p2pfl.rounds.server.server import Leader
from p2pfl.rounds.server.strategy import Training
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums import vectors
from p2pfl.sums.sliced import slicing
from tests.rounds.election.peers import peers

pytestmark = pytest.mark.slow
MASKED = "secagg+consistency"


@pytest.fixture(autouse=True)
def huge_models(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(update_cache, "HUGE", 0)
    monkeypatch.setattr(replica, "_HUGE_BYTES", 0)


def with_journals(run):
    roles = run.world.make_roles
    run.world.make_roles = lambda seat, compute: roles(seat, compute, journal=Journal(SimulatedDisk(Random(0)), "run"))
    return run


def alive_at_each_step(monkeypatch, **course):
    """The vectors that a seat has made and that are alive as it steps, by their kind and their age in rounds."""
    made, found = [], set()
    absorb, train = Leader._absorb, Training.train

    def note(seat, round, **tensors):
        made.extend((seat, round, kind, weakref.ref(each.untyped_storage())) for kind, each in tensors.items())

    async def absorbed(self, collected, round):
        seat = self._learner.seat
        found.update((kind, round - at) for owner, at, kind, memory in made if owner == seat and memory() is not None)
        await absorb(self, collected, round)
        note(seat, round, mean=collected.mean, model=self.params, **self._central.state())

    async def trained(self, learner, received, round):
        result = await train(self, learner, received, round)
        note(learner.seat, round, update=result.vector)
        return result

    monkeypatch.setattr(Leader, "_absorb", absorbed)
    monkeypatch.setattr(Training, "train", trained)
    assert not with_journals(peers("fedavgm", rounds=4, **course)).run().troubles
    return found


@pytest.mark.parametrize("coordinator", ["elect", "fixed"])
def test_a_masked_step_finds_only_the_state_that_it_starts_from(monkeypatch, coordinator):
    assert alive_at_each_step(monkeypatch, privacy=MASKED, coordinator=coordinator) == {("model", 1), ("v", 1)}


def test_a_peer_that_saves_more_slowly_than_the_quorum_holds_no_more(monkeypatch):
    save = HeldFiles._save

    async def slowly(self, *arguments):
        if self not in order:
            order.append(self)
        if order.index(self) == 3:
            await asyncio.sleep(0.1)
        return await save(self, *arguments)

    order = []
    monkeypatch.setattr(held, "HUGE_BYTES", 0)
    monkeypatch.setattr(HeldFiles, "_save", slowly)
    assert alive_at_each_step(monkeypatch, privacy=MASKED) == {("model", 1), ("v", 1)}


def test_a_peer_that_masks_before_it_has_saved_the_commit_holds_no_old_sum_or_mean(monkeypatch):
    found, enlisted = [], HoldingTrainer.made_update

    async def slowly(self, vote):
        if self._learner.seat == 3:
            await asyncio.sleep(0.02)

    async def noted(self, node, round, *arguments):
        peer = self.elected
        if peer.rounds < round:
            found.append((peer._slicer._whole, [each.mean for each in peer.replica._held.values() if each.mean]))
        return await enlisted(self, node, round, *arguments)

    monkeypatch.setattr(TrainingPeer, "_keep_vote", slowly)
    monkeypatch.setattr(HoldingTrainer, "made_update", noted)
    peers("fedavgm", privacy=MASKED).run()
    assert found and all(each == (None, []) for each in found)


def test_a_plain_step_finds_its_own_update_besides(monkeypatch):
    assert alive_at_each_step(monkeypatch) == {("model", 1), ("v", 1), ("update", 0)}


@pytest.mark.parametrize(("coordinator", "most"), [("elect", 2 * 4), ("fixed", 2)])
def test_a_model_is_hashed_when_it_is_made_and_before_it_is_trained(monkeypatch, coordinator, most):
    """Simulated clients of a fixed server share its message."""
    passes, chunks_hash = Counter(), vectors.chunks_hash

    def counted(chunks, nbytes=0):
        digest = chunks_hash(chunks, nbytes)
        passes[digest] += 1
        return digest

    monkeypatch.setattr(vectors, "chunks_hash", counted)
    with_journals(peers("fedavgm", privacy=MASKED, coordinator=coordinator)).run()
    assert max(passes.values()) == most


def test_a_peer_that_asks_for_a_freed_mean_fetches_the_state_instead(monkeypatch):
    refusals = []
    replay = TrainingPeer.replay

    async def late(self, base, step, peer):
        if peer.node.seat == 3:
            await asyncio.sleep(0.5)  # the others commit the round meanwhile
            refusals.append(step.round)
            await self.replica.fetch(step.mean, peer)
            pytest.fail("the leader has kept the mean of a committed round")
        return await replay(self, base, step, peer)

    honest = peers("fedavgm", privacy=MASKED).run()
    monkeypatch.setattr(TrainingPeer, "replay", late)
    run = peers("fedavgm", privacy=MASKED)
    run.run()
    assert refusals == [0, 1, 2]
    assert {run.model(seat) for seat in range(4)} == {honest.model(0)}
    assert not run.troubles


@pytest.mark.smoke
@pytest.mark.parametrize("is_fetched", [False, True])
async def test_a_state_outlasts_the_next_commit_only_if_a_peer_has_begun_to_fetch_it(is_fetched):
    consensus = SimpleNamespace(committed=None, endorsed=None, asker=lambda peer: asyncio.sleep(0))
    states = Replica(None, TorchArrays(), SimpleNamespace(consensus=consensus, hash_in=str))

    async def commit(value):
        snapshot = await states.snapshot({"params": torch.full((2,), value), "v": torch.full((2,), -value)})
        states.add(snapshot)
        consensus.committed = snapshot.manifest.hash
        states.settle()
        return snapshot.manifest.tensors

    first = await commit(1.0)
    if is_fetched:
        await states.give(Fetch(first["params"]), SimpleNamespace(id="late"))
    await commit(2.0)
    if is_fetched:
        await states.give(Fetch(first["v"]), SimpleNamespace(id="late"))
        await commit(3.0)
    with pytest.raises(RequestOutdated):
        await states.give(Fetch(first["v"]), SimpleNamespace(id="late"))


def test_a_held_sum_is_freed_before_the_next_training(monkeypatch):
    holding, train = [], Training.train

    async def trained(self, learner, received, round):
        holding.append(run.role(learner.seat, HoldingTrainer)._closed is not None)
        return await train(self, learner, received, round)

    monkeypatch.setattr(Training, "train", trained)
    run = peers(privacy=MASKED)
    run.run()
    assert holding == [False] * 12


@pytest.mark.parametrize(("quick_seconds", "times"), [(-1, 12), (1e9, 4)])
def test_idle_memory_is_released_before_a_first_or_a_long_training(monkeypatch, quick_seconds, times):
    releases = []
    monkeypatch.setattr(client, "release_idle", lambda: releases.append(None))
    monkeypatch.setattr(client, "_QUICK_SECONDS", quick_seconds)
    peers().run()
    assert len(releases) == times
