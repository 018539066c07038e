"""Gossip by sums: what nodes learn is what plain gossip teaches them, and nobody gets to see a model."""

import asyncio
import logging
from dataclasses import replace
from random import Random

import numpy as np
import pytest
import torch
from torch import Tensor

from p2pfl.algorithms.gossip.dpsgd import DPSGD
from p2pfl.attacks.wiretap import Wiretap
from p2pfl.errors import AggregationAborted, ConfigError, CourseError, RemoteProtocolError
from p2pfl.journal.journal import Journal
from p2pfl.node.events import AggregationFailed, CourseEnded, RoundEnded
from p2pfl.node.peer import Peer
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.client_events import CaughtUp
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.gossip.catch_up import Pulled
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.rounds.gossip.synchronous import Model
from p2pfl.rounds.secure.messages import Keys
from p2pfl.rounds.secure.neighbourhood import GiveMasked, JoinSum, SummingMixer
from p2pfl.rounds.secure_settings import HoodSpec
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.network import NetworkSpec
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Masked
from p2pfl.sums.protocols.neighbourhood import LeftOutSeats
from p2pfl.topology.families import build
from tests.rounds.kit import At, Played, Roles
from tests.sweeps import full

pytestmark = pytest.mark.slow
TORUS = build("torus", 9)
FINE = HoodSpec(bits=24, clip=1.0)
EACH = HoodSpec(bits=24, clip=1.0, window=1)  # each round by itself: sums of some neighbours are allowed
LOST = 4  # a seat


def summed(topology: object = TORUS, spec: HoodSpec = FINE, **settings: object) -> Played:
    chosen = {"rounds": 3, "privacy": "secagg-hood", "secagg": spec} | settings
    return Played(DPSGD, DpsgdSettings(**chosen), topology)


def recast(played: Played, kind: type[SummingMixer], *seats: int) -> Played:
    """Another role in these seats."""

    def other(seat: int, roles: Roles) -> Roles:
        (role,) = roles
        if seat in seats:
            role.__class__ = kind
        return roles

    return replace(played, recast=other, events=[])


@pytest.mark.parametrize(
    ("topology", "settings"),
    [
        (TORUS, {}),
        (build("watts-strogatz", 9, degree=6, seed=1), {"order": "combine"}),  # where weights differ
        (build("full", 5), {"private": ("1.bias",)}),
    ],
)
def test_it_is_gossip_but_for_rounding(topology: object, settings: dict[str, object]) -> None:
    played = summed(topology, **settings).play()
    plain = replace(played, settings=replace(played.settings, privacy="plain"), events=[]).play()
    for found, wanted in zip(played.params, plain.params, strict=True):
        assert torch.allclose(found, wanted, rtol=0, atol=2e-6)
    assert played.metric("clipped") == [0.0] * 3
    for seat in range(played.topology.n):
        ends = [[event.participants for event in each.told(RoundEnded, seat)] for each in (played, plain)]
        assert ends[0] == ends[1] and not played.missing


def test_nobody_gets_to_see_a_model() -> None:
    """What comes to one node: of models, words that look random, and of these as many as it has neighbours."""
    played = summed()
    tap = played.world.memory.watch = Wiretap(played.world.peer_id(0), Model, Pulled, Masked)
    played.play()
    assert {type(heard.message) for heard in tap.heard} <= {Masked, Pulled}
    assert all(heard.message.params is None for heard in tap.heard if isinstance(heard.message, Pulled))
    masked = [heard.message.words["words"] for heard in tap.heard if isinstance(heard.message, Masked)]
    assert len(masked) == 3 * 4
    for buffer in masked:
        words = np.frombuffer(buffer, dtype="<u4")
        assert (words >> 27 == 0).mean() < 0.1  # of what is not masked, all would be: 24 bits, of four


class Gone(SummingMixer):
    """Is lost in the second round, once it is on the lists."""

    @GiveMasked.handler
    async def give(self, ask: GiveMasked, peer: Peer) -> Masked:
        if self._pledged[peer.seat].round == 1:
            raise CourseError("it is gone")
        return await super().give(ask, peer)


class Absent(SummingMixer):
    """Is in no sum of the second round."""

    @JoinSum.handler
    async def join(self, ask: JoinSum, peer: Peer) -> Keys:
        return Keys(b"", "") if ask.round == 1 else await super().join(ask, peer)


def missed(played: Played) -> set[int]:
    """Whose sum of the second round came to nothing."""
    failed = {seat for _, seat, event in played.events if isinstance(event, AggregationFailed) and event.round == 2}
    alone = {
        seat
        for _, seat, event in played.events
        if isinstance(event, RoundEnded) and event.round == 2 and event.participants == 1
    }
    assert failed == alone and len(played.told(AggregationFailed)) == len(failed)
    return failed


def test_who_is_lost_in_the_middle_costs_its_neighbours_one_sum() -> None:
    played = recast(summed(), Gone, LOST).play()
    assert missed(played) == set(TORUS.neighbors(LOST))


def test_who_is_lost_before_is_left_out_and_its_weight_stays_with_the_receiver() -> None:
    played = recast(summed(spec=EACH), Absent, LOST).play()
    assert not missed(played)
    assert set(played.missing) == {(2, f"seat {LOST}")}
    for seat in range(9):
        _, second, _ = played.told(RoundEnded, seat)
        assert second.participants == (4 if seat in TORUS.neighbors(LOST) else 5)


@pytest.mark.parametrize("spec", [HoodSpec(), full(HoodSpec(colluders=2, window=1)), full(HoodSpec(window=2))])
def test_sums_that_are_put_together_are_those_that_were_looked_at(spec: HoodSpec) -> None:
    """Two that differ in one node would tell its model."""
    played = recast(summed(build("full", 6), spec), Absent, LOST).play()
    assert missed(played) == set(range(6)) - {LOST}
    assert not played.told(AggregationLeft)  # nobody was even asked


@pytest.mark.smoke
def test_three_others_are_the_least() -> None:
    played = recast(summed(build("full", 4)), Absent, LOST - 1).play()
    assert missed(played) == {0, 1, 2}


class Away(SummingMixer):
    """Neither adds to a sum nor asks for one in these rounds."""

    rounds = range(2, 100)

    @JoinSum.handler
    async def join(self, ask: JoinSum, peer: Peer) -> Keys:
        return Keys(b"", "") if ask.round in self.rounds else await super().join(ask, peer)

    async def _enlist(self, node, collector) -> tuple[int, ...]:
        if collector.session.round in self.rounds:
            return tuple(self._neighbors)
        return await super()._enlist(node, collector)


class Returns(Away):
    rounds = range(2, 6)


def test_the_others_go_on_after_a_window_without_sums_and_so_does_a_node_that_returns() -> None:
    played = recast(summed(build("full", 5), HoodSpec(window=2), rounds=10), Returns, LOST).play()
    for seat in range(4):
        assert [each.participants for each in played.told(RoundEnded, seat)] == [5, 5, 1, 1, 4, 4, 1, 1, 5, 5]
    (ended,) = played.told(CourseEnded, LOST)
    assert ended.idle == 6 and "no sum" in ended.reason


@pytest.mark.parametrize(
    ("topology", "spec"),
    [(build("full", 4), HoodSpec(window=2)), (build("full", 5), HoodSpec(colluders=3, window=1)), (TORUS, FINE)],
)
def test_nodes_that_can_never_sum_safely_stop_with_the_cure(topology: object, spec: HoodSpec) -> None:
    played = recast(summed(topology, spec, rounds=16, rejoin_seconds=0.0), Away, 3)
    with pytest.raises(CourseError, match=r"without seat 3 .* topology\.family"):
        played.play()


def test_a_restart_does_not_shorten_the_pause() -> None:
    played = recast(summed(build("full", 5), HoodSpec(window=2), rounds=5), Away, LOST).play()
    resumed = role(topology=build("full", 5))
    resumed.resume(played.world.seats[0].roles[0].state())
    assert resumed._left_out == LeftOutSeats((LOST,), first=4, last=4)
    for absent, round in (((), 6), ((LOST,), 3)):
        with pytest.raises(AggregationAborted):
            resumed._left_out.adding(absent, round, 2)


class Diverged(SummingMixer):
    async def _mixture(self, node, round: int, shared: Tensor):
        return await super()._mixture(node, round, shared if round != 1 else shared * float("nan"))


def test_a_model_that_is_not_finite_is_in_no_sum() -> None:
    played = recast(summed(), Diverged, LOST).play()
    assert set(played.missing) == {(2, f"seat {LOST}"), (3, f"seat {LOST}")}
    assert all(bool(params.isfinite().all()) for seat, params in enumerate(played.params) if seat != LOST)


class Curious(SummingMixer):
    """Asks for a second sum in each round, of one neighbour less: the difference would be the model of that one."""

    refused = 0

    async def _enlist(self, node, collector) -> tuple[int, ...]:
        missing = await super()._enlist(node, collector)
        again = JoinSum("another", collector.session.round)
        async with node.ask_all([node.at(seat) for seat in TORUS.neighbors(0)], again) as replies:
            async for _, keys in replies:
                Curious.refused += not keys.keys
        return missing


def test_a_model_is_in_one_sum_of_each_neighbour() -> None:
    Curious.refused = 0
    played = recast(summed(), Curious, 0).play()
    assert Curious.refused == 3 * 4 and not played.told(AggregationFailed)


async def test_a_node_that_has_given_its_model_gives_it_to_no_second_sum_after_a_restart() -> None:
    disk, journals = SimulatedDisk(Random(0)), []

    def durable(seat: int, roles: Roles) -> Roles:
        if seat == LOST:
            journals.append(Journal(disk, "run"))
            roles[0]._durable = RoundStore(journals[0])
        return roles

    await asyncio.to_thread(replace(summed(), recast=durable).play)
    assert Journal(disk, "run").kept("sums") == {str(seat): 2 for seat in TORUS.neighbors(LOST)}
    played = summed()
    place = SeatContext(LOST, TORUS, played.learner(LOST), played.settings, journal=Journal(disk, "run"))
    (mixer,) = DPSGD.play(place)
    mixer._shown[2] = mixer.params
    assert not (await mixer.join(JoinSum("again", 2), At(TORUS.neighbors(LOST)[0]))).keys


class Choosy(SummingMixer):
    """Passes on a list without one who is on it."""

    async def _add_up(self, node, collector, *summed):
        collector.close_list()
        collector._adverts.popitem()
        return await super()._add_up(node, collector, *summed)


def test_a_list_that_lacks_somebody_is_refused_where_sums_are_put_together(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.CRITICAL)
    played = recast(summed(build("full", 6), HoodSpec(colluders=2)), Choosy, 0).play()
    refused = played.told(AggregationLeft)
    assert refused and all("the list lacks some neighbours of the receiver" in event.reason for event in refused)
    assert {event.round for event in played.told(AggregationFailed, 0)} == {1, 2, 3}
    assert not any(played.told(AggregationFailed, seat) for seat in range(1, 6))


def role(**settings: object) -> SummingMixer:
    played = summed(**settings)
    (found,) = DPSGD.play(SeatContext(0, played.topology, played.learner(0), played.settings))
    assert isinstance(found, SummingMixer)
    return found


async def test_who_has_no_say_has_no_part() -> None:
    mixer = role()
    for ask, seat, sentence in (
        (JoinSum("", 3), 1, "round 4 was requested; the course has 3"),
        (JoinSum("", -1), 1, "round 0 was requested"),
        (JoinSum("", 0), 4, "may not send this"),
    ):
        with pytest.raises(RemoteProtocolError, match=sentence):
            await mixer.join(ask, At(seat))


@pytest.mark.smoke
def test_who_comes_late_is_told_the_round_and_no_model() -> None:
    mixer = role()
    mixer.resume({"params": torch.ones_like(mixer.params), "round": 2})
    assert torch.equal(mixer._public(), mixer._learner.model.initial)


def test_who_was_cut_off_goes_on_where_its_neighbours_are_and_links_that_break_stall_nobody() -> None:
    slow = {"devices": DeviceSpec(examples_per_second=24), "network": NetworkSpec(loss_every_seconds=60.0)}
    played = replace(summed(rounds=40), **slow)
    world = played.world

    async def weather() -> None:
        await asyncio.sleep(5)
        world.memory.take_offline(world.peer_id(LOST))
        world.seats[LOST].device.examples_per_second /= 15
        await asyncio.sleep(20)
        world.seats[LOST].device.examples_per_second *= 15
        world.memory.bring_online(world.peer_id(LOST))

    played.play(weather())
    (caught,) = played.told(CaughtUp, LOST)
    assert caught.round > caught.behind + 3
    assert len(played.told(CourseEnded)) == 9
    last = torch.stack(played.params)
    assert float((last - last.mean(0)).norm(dim=1).max()) < 0.5 * float(last.mean(0).norm())  # it is one of them again


@pytest.mark.parametrize(
    ("settings", "sentence"),
    [
        ({"topology": build("ring", 8)}, "node 0 has 2 neighbours in round 0"),
        ({"topology": build("one-peer-exponential", 8)}, "node 0 has 1 neighbours in round 0"),
        ({"topology": build("full", 5), "spec": HoodSpec(colluders=4)}, "node 4 is exposed to 0 and 1 and 2 and 3 by"),
        ({"privacy": "secagg"}, "course.privacy is 'secagg'; it must be one of plain, secagg-hood"),
    ],
)
def test_what_would_tell_a_model_is_refused(settings: dict[str, object], sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        role(**settings)


@pytest.mark.parametrize(("family", "n"), [("torus", 16), ("hypercube", 16), ("regular", 10)])
def test_a_graph_whose_sums_tell_a_model_after_five_rounds_is_refused_unless_asked_for(family: str, n: int) -> None:
    topology = build(family, n, **({"degree": 4} if family == "regular" else {}))
    with pytest.raises(ConfigError, match=r"is exposed to \d+ by the sums of rounds 0 to 4; choose a topology with"):
        role(topology=topology, rounds=20)
    assert role(topology=topology, rounds=20, spec=EACH)


@pytest.mark.parametrize("name", ["colluders", "window"])
def test_mistakes_name_the_field(name: str) -> None:
    with pytest.raises(ConfigError, match=rf"course\.secagg\.{name} is 0; it must be at least 1"):
        HoodSpec(**{name: 0})
