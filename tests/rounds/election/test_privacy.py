"""The things that peers of an elected course learn, and those that a cheating leader can and cannot get."""

import msgspec
import pytest

from p2pfl.attacks.wiretap import Wiretap
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.disclosures import barred
from p2pfl.errors import NoUpdates
from p2pfl.node.events import RoundEnded
from p2pfl.node.settings import NodeSettings
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.election.training_peer import TrainingPeer
from p2pfl.rounds.server.client_sampling import ClientRecord
from p2pfl.rounds.server.clients import Clients
from p2pfl.sim.devices import DeviceSpec
from p2pfl.sim.network import NetworkSpec
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sim.world import World
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.member import AggregationLeft
from p2pfl.sums.masked.messages import Share
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.messages import PlainSlice
from p2pfl.wire.codec import unpack
from p2pfl.wire.message import Message, reveals_of
from p2pfl.wire.reveals import Reveals
from tests.package_classes import package_classes
from tests.rounds.election.peers import Peers

pytestmark = pytest.mark.slow
SUMS = {"privacy": "secagg+consistency"}
PROTECTIONS = {
    "plain": ({}, {}),
    "masks": (SUMS, {}),
    "shares": ({"privacy": "threshold"}, {}),
    "ldp": ({}, {"mode": "ldp", "epsilon": 8.0}),
    "DP-SGD": ({}, {"mode": "ldp", "unit": "example", "epsilon": 8.0}),
    "ddp": (SUMS, {"mode": "ddp", "epsilon": 8.0}),
    "ddp for examples": (SUMS, {"mode": "ddp", "unit": "example", "epsilon": 8.0}),
}


def prepared(protection, n=4, **settings):
    sums, noise = PROTECTIONS[protection]
    course = {"name": "fedavg", "rounds": 1, "coordinator": "elect", "server_trains": True, **sums, **settings}
    small = {"data": {"subsample": 0.1}, "model": {"name": "logistic"}, "partition": {"scheme": "lognormal"}}
    return prepare(from_mapping({"course": course, "privacy": noise, "topology": {"n": n}, **small}))


def peers(setup, policies=None):
    """`policies`: by seat."""

    def roles(seat, compute):
        return setup.roles(seat, compute, floors=(policies or {}).get(seat, Policy()).floors)

    return Peers(World(setup.topology.n, roles, Inline(), NetworkSpec(), DeviceSpec(100.0), settings=NodeSettings()))


def updates(run):
    return [each.participants for each in run.run().told(RoundEnded)]


def committed(run):
    """The certificate and the state of the last round, at a peer that has never led."""
    candidate = run.role(1, TrainingPeer)
    return candidate.consensus.committed, candidate.replica[candidate.consensus.committed.state].state


@pytest.mark.parametrize("by_slices", [False, True])
@pytest.mark.parametrize("protection", PROTECTIONS)
def test_peers_send_only_the_kinds_that_the_terms_list(protection, by_slices, monkeypatch):
    if by_slices:
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    setup, tags = prepared(protection), set()
    run = peers(setup)
    run.world.memory.watch = lambda link, packet: tags.add(unpack(packet)[2].tag)
    assert updates(run) == [4]
    # vertical trees have a message with the tag Split, too
    kinds = (kind for kind in package_classes() if issubclass(kind, Message) and "vertical" not in kind.__module__)
    sent = {reveals_of(kind) for kind in kinds if getattr(kind, "tag", None) in tags}
    assert sent.isdisjoint(barred(Policy(require="secure-sum"), terms_of(setup.config)))
    assert (Reveals.UPDATE in sent) == (setup.config.course.privacy == "plain")
    assert ("AddSlice" in tags) == (by_slices and protection != "shares")


def test_without_masks_a_peer_that_never_leads_gets_slices_of_all_updates(monkeypatch):
    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    run = peers(prepared("plain"))
    run.world.memory.watch = tap = Wiretap(run.world.peer_id(1), PlainSlice)
    run.run()
    assert len({heard.sender for heard in tap.heard}) == 3


@pytest.mark.parametrize("protection", PROTECTIONS)
def test_the_state_and_the_certificate_count_single_sites_only_where_the_terms_say_so(protection):
    setup = prepared(protection)
    certificate, state = committed(peers(setup).run())
    rows = [shard.stated for shard in setup.shards.values()]
    assert len(set(rows)) > 1
    assert [each.weight for each in certificate.contributions] == (
        rows if protection in ("plain", "DP-SGD") else [1] * 4
    )
    usual = {"params", "round", "updates", "ended", "central.clip"}
    assert {name.partition(".")[0] for name in state.keys() - usual} <= {"totals"}
    assert not set(rows) & {value for name, value in state.items() if name not in usual}


def test_all_peers_get_what_a_sampler_has_seen():
    setup = prepared("plain", sampler="oort")
    _, state = committed(peers(setup).run())
    seen = msgspec.json.decode(state["sampler.seen"], type=dict[int, ClientRecord])
    assert {seat: each.num_examples for seat, each in seen.items() if each.loss} == {
        seat: len(shard) for seat, shard in setup.shards.items()
    }


@pytest.mark.parametrize("seat", [0, 1])
@pytest.mark.usefixtures("few_retries")
def test_a_policy_counts_one_peer_fewer_in_a_session_also_at_the_leader(seat):
    policies = {seat: Policy(require="secure-sum")}
    assert updates(peers(prepared("masks", 4), policies)) == [4]
    with pytest.raises(NoUpdates):
        peers(prepared("masks", 3), policies).run()


@pytest.mark.usefixtures("few_retries")
def test_a_leader_that_cheats_can_choose_a_sum_of_three_unless_a_policy_or_the_noise_forbids_it(monkeypatch):
    call = Clients._call
    monkeypatch.setattr(Clients, "_call", lambda self, node, drawn: call(self, node, sorted(drawn)[:3]))
    assert updates(peers(prepared("masks", 6))) == [3]
    for run in (peers(prepared("masks", 6), {1: Policy(min_cohort=3)}), peers(prepared("ddp", 6))):
        with pytest.raises(NoUpdates):
            run.run()


@pytest.mark.smoke
def test_a_leader_cannot_invent_a_member(monkeypatch):
    async def share(state):
        invented = Client(state.aggregator.session, SimulatedSigner("seat0000099"), SiteMinimums()).advert
        adverts = [(each.peer, each.keys, each.signature) for each in (*state.aggregator.close_list(), invented)]
        await state.ask(dict.fromkeys(state.peers.values(), Share(state.nonce, adverts)), None)

    monkeypatch.setattr(MaskedSum, "_share", share)
    run = peers(prepared("masks", 5, fraction=0.8))
    with pytest.raises(NoUpdates):
        run.run()
    alarms = run.told(AggregationLeft)
    assert len(alarms) >= 4 and all("not admitted" in each.reason for each in alarms)
