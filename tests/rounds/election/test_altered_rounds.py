"""A leader that alters the model, the members or the number of a round is refused and replaced."""

import asyncio
from dataclasses import replace
from functools import cache
from random import Random

import pytest

from p2pfl.consensus import replica
from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.objections import LeaderRefused, StateDiffers
from p2pfl.consensus.replica import Replica
from p2pfl.crypto.masks import agree, mask_key
from p2pfl.errors import AggregationAborted
from p2pfl.journal.journal import Journal
from p2pfl.node.events import AggregationFailed, RoundEnded
from p2pfl.rounds.election.term_leader import TermLeader
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.secure.masked_client import PledgedUpdate
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.slicer import Slicer
from tests.rounds.election.peers import peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
WAYS = {"plain": ("plain", 1 << 30), "sliced": ("plain", 1), "masked": ("secagg", 1 << 30), "both": ("secagg", 1)}


def course_by(way, monkeypatch):
    privacy, sliced_from = WAYS[way]
    monkeypatch.setattr(slicing, "SLICED_FROM", sliced_from)
    return lambda n, **more: peers(n=n, privacy=privacy, **{"rounds": 2, "evaluate": "none", **more})


@pytest.fixture
def course(monkeypatch, way):
    return course_by(way, monkeypatch)


@cache
def honest_run(way, n):
    """The same course without a fault. Call it before anything is patched."""
    with pytest.MonkeyPatch.context() as patch:
        return course_by(way, patch)(n).run()


def cheat(monkeypatch, change, *, asks_witnesses=True):
    """Let seat 0 change its second round. `change` returns the collected updates, and may replace the leader's step."""
    propose = TrainingPeer._propose
    collect = replica.collect_witnesses

    async def faulty(self, leader, node, collected, metrics):
        if node.seat == 0 and leader.rounds == 2:
            collected = change(leader, collected)
        return await propose(self, leader, node, collected, metrics)

    async def forged(node, consensus, testimony, nbytes):
        if node.seat or not testimony.round:
            return await collect(node, consensus, testimony, nbytes)
        return dict.fromkeys(testimony.members, node.transport.signer.sign(testimony.statement))

    monkeypatch.setattr(TrainingPeer, "_propose", faulty)
    if not asks_witnesses:
        monkeypatch.setattr(replica, "collect_witnesses", forged)


def change_step(leader, **changes):
    leader.step = lambda *arguments: replace(TermLeader.step(leader, *arguments), **changes)


def mean(leader, collected):
    """The state does follow from the false mean."""
    leader.params = leader.params * 2
    return replace(collected, mean=collected.mean * 2)


def no_recipe(leader, collected):
    change_step(leader, recipe=None)
    return mean(leader, collected)


def other_sum(leader, collected):
    recipe = leader._aggregation.recipe
    change_step(
        leader, recipe=replace(recipe, nonce="00", slices=tuple(replace(each, hash="00") for each in recipe.slices))
    )
    return mean(leader, collected)


def no_step(leader, collected):
    leader.params = leader.params * 2
    return replace(collected, mean=None)


def no_updates(leader, collected):
    leader._updates -= collected.count
    return replace(no_step(leader, collected), contributions=())


def other_base(leader, collected):
    change_step(leader, base="00")
    return mean(leader, collected)


def count(leader, collected):
    change_step(leader, count=collected.count + 1)
    return collected


def updates(leader, collected):
    leader._updates += 1
    return collected


def members(leader, collected):
    first, *others = collected.contributions
    return replace(collected, contributions=(replace(first, peer="stranger"), *others))


def round(leader, collected):
    change_step(leader, round=1)
    leader._round += 1
    return collected


def best(leader, collected):
    leader.state = lambda: {**TermLeader.state(leader), "best": leader.params * 2, "since_best": 0}
    return collected


def assert_replaced(run, honest, n):
    assert [event.seat for event in run.told(LeaderElected, 2)] == [0, 1] and len(run.told(LeaderRefused, 0)) == 1
    assert [event.round for event in run.told(RoundEnded)] == [1, 2]
    (model,) = {run.model(seat) for seat in range(n)}
    assert model == honest.model(0)


EVERYWHERE = [no_step, no_updates, other_base, count, updates, round]
FROM_A_SUM = [mean, no_recipe, other_sum, members]
CASES = [
    *(("plain", change) for change in (*EVERYWHERE, best)),
    *((way, change) for way in ("sliced", "masked") for change in (*EVERYWHERE, *FROM_A_SUM)),
    *(("both", change) for change in FROM_A_SUM),
    *(full("both", change) for change in EVERYWHERE),
]


@pytest.mark.parametrize(("way", "change"), CASES)
def test_a_leader_of_three_that_alters_its_round_is_replaced(monkeypatch, course, way, change):
    honest = honest_run(way, 3)
    cheat(monkeypatch, change)
    assert_replaced(course(3).run(), honest, 3)


@pytest.mark.pairings
@pytest.mark.parametrize("way", ["sliced", "masked", "both"])
@pytest.mark.parametrize("change", [mean, members])
def test_a_leader_of_five_that_asks_no_witness_is_replaced(monkeypatch, course, way, change):
    honest = honest_run(way, 5)
    cheat(monkeypatch, change, asks_witnesses=False)
    assert_replaced(course(5).run(), honest, 5)


@pytest.mark.parametrize("way", ["masked"])
def test_peers_outside_of_a_sum_sign_only_what_its_members_have_signed(monkeypatch, course):
    honest = course(7, fraction=0.43).run()
    assert not honest.troubles and {event.participants for event in honest.told(RoundEnded)} == {3}
    cheat(monkeypatch, mean, asks_witnesses=False)
    assert_replaced(course(7, fraction=0.43).run(), honest, 7)


@pytest.mark.parametrize("way", ["masked"])
@pytest.mark.parametrize("forgery", [None, "seed", "mask"])
def test_the_masks_of_a_lost_member_follow_from_the_key_that_it_has_signed(monkeypatch, course, forgery):
    async def lost(update, ranges):
        if update.node.seat == 4 and update.session.round == 1:
            raise AggregationAborted("it is lost")
        return await encoding(update, ranges)

    def forged(leader, collected):
        recipe = leader._aggregation.recipe
        roster = leader._clients.own._pledge.client.roster
        owner = run.world.peer_id(4)
        shared = [(agree(mask_key(0), roster[peer].parts[1]), peer > owner) for peer in roster.neighbours(owner)]
        assert len(recipe.lost_seeds) == 1
        if forgery:
            seeds = (bytes(32),) if forgery == "seed" else recipe.lost_seeds
            change_step(leader, recipe=replace(recipe, masks=(*recipe.masks[:4], *shared), lost_seeds=seeds))
        return collected

    encoding = PledgedUpdate.encoding
    monkeypatch.setattr(PledgedUpdate, "encoding", lost)
    cheat(monkeypatch, forged)
    run = course(5)
    run.run()
    assert [event.participants for event in run.told(RoundEnded)] == [5, 4]
    assert {event.names for event in run.told(StateDiffers)} == ({"the masks"} if forgery else set())


@pytest.mark.parametrize("way", ["sliced"])
def test_peers_get_the_slice_of_a_lost_owner_from_the_leader(monkeypatch, course):
    async def only_to_the_leader(slicer, node, wanted, cuts):
        is_withheld = wanted.addends and wanted.seat == 3 and node.seat
        return None if is_withheld else await fetch(slicer, node, wanted, cuts)

    fetch = Slicer._fetch
    honest = course(4).run()
    monkeypatch.setattr(Slicer, "_fetch", only_to_the_leader)
    run = course(4).run()
    assert not run.troubles and run.model(1) == honest.model(1)


@pytest.mark.smoke
@pytest.mark.parametrize("way", WAYS)
def test_a_round_that_only_its_leader_has_endorsed_outlives_a_restart_of_all(monkeypatch, course, way):
    async def hang(self, certificate, peer):
        if certificate.round == 1 and not is_cut.is_set():
            is_cut.set()
            await asyncio.Event().wait()
        await judge(self, certificate, peer)

    async def power_cut():
        await is_cut.wait()
        for seat in range(3):
            run.world.kill(seat)
        for seat in range(3):
            await run.world.restart(seat)

    is_cut = asyncio.Event()
    judge = Replica._judge
    honest = honest_run(way, 3)
    monkeypatch.setattr(Replica, "_judge", hang)
    run = course(3)
    disks = [SimulatedDisk(Random(seat)) for seat in range(3)]
    roles = run.world.make_roles
    run.world.make_roles = lambda seat, compute: roles(seat, compute, journal=Journal(disks[seat], "run"))
    run.run(power_cut())
    assert not run.told(StateDiffers) and not run.told(LeaderRefused)
    assert {run.model(seat) for seat in range(3)} == {honest.model(0)}


@pytest.mark.parametrize("way", ["masked"])
def test_a_sum_without_witnesses_is_given_up_once(monkeypatch, course):
    monkeypatch.setattr(TrainingPeer, "holds_sum", property(lambda peer: bool(run.told(AggregationFailed))))
    run = course(3, rounds=1)
    run.run()
    assert len(run.told(AggregationFailed)) == len(run.told(ModelShifted)) == len(run.told(RoundEnded)) == 1
    assert not run.told(LeaderRefused)
