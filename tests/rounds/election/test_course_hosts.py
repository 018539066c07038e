"""The peers of a masked course count the hosts that they know, and an honest leader gives them what they need."""

import asyncio
from dataclasses import replace
from random import Random
from types import SimpleNamespace

import pytest

from p2pfl.compute.inline import Inline
from p2pfl.consensus.host_list import HostList
from p2pfl.course.hosting.joining import listed_seats
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.errors import AggregationAborted, NoUpdates, PolicyError
from p2pfl.journal.journal import Journal
from p2pfl.link.memory.network import MemoryTransport
from p2pfl.node.events import RoundEnded
from p2pfl.node.settings import NodeSettings
from p2pfl.rounds.election.finishing import SumTakenOver
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.secure.cohort_hosts import HostSeats
from p2pfl.rounds.secure.masked_server import ModelShifted, SecureAggregation
from p2pfl.rounds.secure.messages import Enlist
from p2pfl.rounds.secure.scores_server import MaskedScores, MetricsMissing
from p2pfl.rounds.server.clients import Clients
from p2pfl.rounds.server.cohorts import Cohort
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.register import id_of
from p2pfl.sim.world import World
from p2pfl.sums.known_hosts import UNREACHED_SECONDS, HostsUnverified, KnownHosts
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.threshold_shares import Interpolator
from tests.rounds.election.peers import Peers
from tests.rounds.election.test_finishing import dies_while_revealing
from tests.rounds.election.test_privacy import prepared
from tests.sweeps import full

pytestmark = pytest.mark.slow
KINDS = ["secagg", "secagg+consistency", "threshold", "additive"]
STRICT = SiteMinimums(forbids_fallback=True)


def course(n, privacy="secagg", floors=None, **settings):
    """`floors`: by seat."""
    setup = prepared("masks", n, privacy=privacy, **settings)
    disks = {seat: SimulatedDisk(Random(seat)) for seat in range(n)}

    def roles(seat, compute):
        return setup.roles(seat, compute, journal=Journal(disks[seat], "run"), floors=(floors or {}).get(seat))

    network, device = NetworkSpec(latency_ms=10), DeviceSpec(100.0)
    return Peers(World(n, roles, Inline(), network, device, mortal=True, disks=disks, settings=NodeSettings()))


def list_hosts(monkeypatch, seats, gone=()):
    """Give each peer the addresses of these seats."""
    run = TrainingPeer.run

    async def with_list(peer, node):
        hosts = HostList(node, map(id_of, seats))
        hosts.found_at(node.id)
        if peer.hosts is not None:
            peer.hosts.use_list(hosts, gone)
        await run(peer, node)

    monkeypatch.setattr(TrainingPeer, "run", with_list)


def pick(monkeypatch, seats):
    """Let the leader ask these seats, whomever it has drawn."""
    call = Clients._call
    monkeypatch.setattr(Clients, "_call", lambda clients, node, drawn: call(clients, node, seats))


def lose_before_masking(monkeypatch, run, count):
    """Kill the last members of the first sum, after they have shared their seeds."""
    ask, lost = SecureAggregation._ask, []

    async def fatal(leader, node, round, requests, *rest):
        if not lost and any(isinstance(each, Mask) for each in requests.values()):
            lost.extend([*requests][-count:])
            for peer in lost:
                run.world.kill(peer.seat, for_good=True)
        await ask(leader, node, round, requests, *rest)

    monkeypatch.setattr(SecureAggregation, "_ask", fatal)
    return run


@pytest.fixture
def sums(monkeypatch):
    """The seats and the threshold of each sum that a leader has read."""
    collected, found = SecureAggregation._collected, []

    def noting(leader, state, *rest):
        roster = state.aggregator.roster
        found.append((sorted(state.seats[each] for each in roster.chosen(state.survivors)), roster.plan.threshold))
        return collected(leader, state, *rest)

    monkeypatch.setattr(SecureAggregation, "_collected", noting)
    return found


@pytest.mark.parametrize("privacy", KINDS)
def test_the_leader_raises_the_threshold_for_an_unlisted_member(monkeypatch, sums, privacy):
    list_hosts(monkeypatch, range(3))
    assert not course(4, privacy).run().troubles
    assert sums == [([0, 1, 2, 3], 4)]


@pytest.mark.parametrize("privacy", KINDS[:3])
def test_peers_refuse_the_usual_threshold_for_five_of_eight(monkeypatch, few_retries, privacy):
    pick(monkeypatch, range(5))
    monkeypatch.setattr(HostSeats, "threshold", lambda *_: 0)
    with pytest.raises(NoUpdates):
        course(8, privacy).run()


@pytest.mark.parametrize("privacy", KINDS)
def test_a_second_node_of_the_leader_hides_nobody(monkeypatch, few_retries, sums, privacy):
    list_hosts(monkeypatch, range(3))
    pick(monkeypatch, [0, 1, 3])
    run = course(4, privacy)
    with pytest.raises(NoUpdates):
        run.run()
    assert run.told(AggregationLeft, 1) and not sums


@pytest.mark.parametrize("privacy", KINDS[1:3])
def test_peers_with_one_address_warn_once_and_go_on(monkeypatch, sums, privacy):
    list_hosts(monkeypatch, [0])
    run = course(5, privacy, rounds=2).run()
    assert [len(run.told(HostsUnverified, seat)) for seat in range(5)] == [1] * 5
    assert sums == [([0, 1, 2, 3, 4], 4)] * 2


def test_a_peer_that_falls_back_insists_on_its_hosts_among_the_dealers(monkeypatch, few_retries):
    deal, ids = Interpolator.deal, frozenset({id_of(1), id_of(4)})

    async def two_hosts(*_):
        return KnownHosts(ids, 2, remaining=ids)

    monkeypatch.setattr(TrainingPeer, "known_hosts", two_hosts)
    monkeypatch.setattr(Interpolator, "deal", lambda adder, peer, sealed: peer == id_of(4) or deal(adder, peer, sealed))
    with pytest.raises(NoUpdates):
        course(5, "threshold").run()


def test_a_policy_of_secure_sums_asks_for_a_list_at_once(monkeypatch):
    list_hosts(monkeypatch, [0])
    with pytest.raises(PolicyError) as refusal:
        course(4, floors={1: STRICT}).run()
    assert refusal.value.rules == ("require",)


def test_a_listed_seat_without_data_is_not_waited_for(monkeypatch, few_retries):
    list_hosts(monkeypatch, range(3))
    assert course(4, server_trains=False).run().told(HostsUnverified, 1)


def test_a_lost_host_is_waited_for_ten_minutes_before_unlisted_ones_take_its_place(monkeypatch):
    monkeypatch.setattr("p2pfl.rounds.server.attempts._SIMULATED_RETRIES", 40)
    list_hosts(monkeypatch, range(3))
    run = course(4, rounds=2)

    def kill(seat, event):
        if isinstance(event, RoundEnded) and event.round == 1:
            asyncio.get_running_loop().call_soon(lambda: run.world.kill(2, for_good=True))

    run.on_event = kill
    warned = [seconds for seconds, _, event in run.run().events if isinstance(event, HostsUnverified)]
    assert min(warned) > UNREACHED_SECONDS
    assert [each.participants for each in run.told(RoundEnded)] == [4, 3]


@pytest.mark.parametrize(("gone", "threshold"), [(None, 4), (["old"], 3)])
def test_an_allow_list_counts_without_the_hosts_that_are_gone(monkeypatch, sums, gone, threshold):
    allowed = frozenset({*map(id_of, range(4)), "old host"})
    monkeypatch.setattr(MemoryTransport, "allowed_ids", lambda _: allowed, raising=False)
    if gone:
        list_hosts(monkeypatch, [], gone)
    pick(monkeypatch, range(4))
    course(6).run()
    assert sums == [([0, 1, 2, 3], threshold)]


@pytest.mark.parametrize(
    ("n", "settings"),
    [
        (5, {"server_trains": False}),
        full(8, {"fraction": 0.5}),
        full(9, {"server_trains": False, "unseen": 0.5, "evaluate": "clients"}),
        (12, {"robust": {"rule": "median", "groups": 3}}),
    ],
)
def test_a_cohort_of_four_keeps_its_threshold(sums, n, settings):
    assert not course(n, rounds=2, **settings).run().troubles
    assert {(len(seats), threshold) for seats, threshold in sums} == {(4, 3)}


def test_a_sum_of_hosts_outside_the_cohort_needs_all_their_shares(monkeypatch, sums):
    course(8, fraction=0.5).run()
    others = sorted(set(range(8)).difference(sums[0][0]))
    pick(monkeypatch, others)
    course(8, fraction=0.5).run()
    assert sums[1] == (others, 4)


def test_a_retry_keeps_the_rest_of_its_cohort(monkeypatch, sums):
    course(12, fraction=0.25).run()
    lose_before_masking(monkeypatch, course(12, fraction=0.25), 1).run()
    (cohort, _), (retried, threshold) = sums
    assert set(cohort[:2]) <= set(retried) and threshold == 3


def test_a_course_that_samples_goes_on_with_a_short_list(monkeypatch, few_retries):
    list_hosts(monkeypatch, range(3))
    run = course(8, fraction=0.4, rounds=3).run()
    assert run.told(HostsUnverified) and not run.told(AggregationLeft)


@pytest.mark.pairings
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize(("privacy", "fraction"), [("secagg", 1.0), ("threshold", 1.0), ("secagg", 0.67)])
def test_an_update_that_others_could_unmask_enters_no_minority(monkeypatch, sums, privacy, fraction, restarts):
    """The leader collects all masked updates, and then asks three peers again. One may be outside the cohort."""
    run, check, attempt = course(6, privacy, fraction=fraction), SecureAggregation._check_size, Clients.redraw
    first = []

    def drop_first(leader, state, *rest):
        if not first:
            first.extend(sorted(set(state.seats.values()) - {0}))
            raise AggregationAborted("the leader drops this sum")
        check(leader, state, *rest)

    async def three(clients, node, *rest, but):
        monkeypatch.setattr(Clients, "redraw", attempt)
        seats = [*set(range(1, 6)).difference(first), *first][:3]
        pick(monkeypatch, seats)
        for seat in seats * restarts:
            run.world.kill(seat)
            await run.world.restart(seat)
            await asyncio.sleep(10)
        return await clients._call(node, seats)

    monkeypatch.setattr(SecureAggregation, "_check_size", drop_first)
    monkeypatch.setattr(Clients, "redraw", three)
    assert run.run().told(ModelShifted)
    assert [len(seats) for seats, _ in sums] == [3]


def test_a_model_serves_only_one_round_and_so_only_one_cohort(monkeypatch):
    attempt, check = SecureAggregation._attempt, SecureAggregation._check_size

    def drop(leader, state, *rest):
        monkeypatch.setattr(SecureAggregation, "_check_size", check)
        raise AggregationAborted("the leader drops this sum")

    def in_next_round(leader, node, cohort, request):
        monkeypatch.setattr(SecureAggregation, "_attempt", attempt)
        return attempt(leader, node, cohort, replace(request, round=1))

    monkeypatch.setattr(SecureAggregation, "_check_size", drop)
    monkeypatch.setattr(SecureAggregation, "_attempt", in_next_round)
    assert course(4, rounds=2).run().told(ModelShifted)


def test_three_of_five_go_on_from_a_shifted_model(monkeypatch, sums):
    assert lose_before_masking(monkeypatch, course(5), 2).run().told(ModelShifted)
    assert sums == [([0, 1, 2], 3)]


def test_the_next_leader_finishes_a_sum_with_a_raised_threshold(monkeypatch, sums):
    list_hosts(monkeypatch, range(3))
    assert dies_while_revealing(monkeypatch, course(4, rounds=2), reached=1).run().told(SumTakenOver)
    assert sums == [([0, 1, 2, 3], 4)] * 2


def test_a_death_brings_no_update_into_a_sum_below_its_min_cohort(monkeypatch, sums):
    lose_before_masking(monkeypatch, course(7, floors={1: SiteMinimums(min_cohort=7)}), 1).run()
    assert [seats for seats, _ in sums] == [[0, 2, 3, 4, 5]]


def test_a_peer_that_trains_from_other_weights_is_in_no_sum_with_the_rest(monkeypatch, few_retries, sums):
    ask = SecureAggregation._ask

    async def two_models(leader, node, round, requests, *rest):
        if isinstance(request := requests.get(node.at(1)), Enlist):
            requests = {**requests, node.at(1): replace(request, params=leader._shifted(round).params)}
        await ask(leader, node, round, requests, *rest)

    def unchecked(keeper, peer, advert):
        keeper._adverts[peer] = advert

    monkeypatch.setattr(SecureAggregation, "_ask", two_models)
    monkeypatch.setattr("p2pfl.sums.protocols.enlisting.ListKeeper.enlist", unchecked)
    run = course(3)
    with pytest.raises(NoUpdates):
        run.run()
    assert run.told(AggregationLeft, 1) and run.told(AggregationLeft, 2) and not sums


@pytest.mark.smoke
def test_metrics_need_three_known_hosts_too(monkeypatch):
    summed = MaskedScores._summed

    def with_second_node(scores, node, cohort, request):
        return summed(scores, node, Cohort((node.at(1), node.at(3)), own=True), request)

    list_hosts(monkeypatch, range(3))
    monkeypatch.setattr(MaskedScores, "_summed", with_second_node)
    assert course(4, evaluate="clients").run().told(MetricsMissing)


def test_a_peer_that_only_evaluates_warns_too(monkeypatch):
    list_hosts(monkeypatch, [0])
    assert len(course(7, server_trains=False, evaluate="clients", unseen=0.5).run().told(HostsUnverified)) == 6


def test_the_addresses_of_an_invitation_are_no_list_of_hosts(monkeypatch):
    invitation = SimpleNamespace(addresses=("a:1", "b:1", "c:1"))
    monkeypatch.setattr(listed_seats, "network_secret", lambda file: (None, invitation))
    node, own = SimpleNamespace(roles=(), transport=None), ("a:1", "d:1", "e:1")
    assert not listed_seats.users_host_list(node, ProcessOptions(peers=invitation.addresses)).addresses
    assert listed_seats.users_host_list(node, ProcessOptions(peers=own)).addresses == own
