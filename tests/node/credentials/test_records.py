"""Signed records, and grants of seats: nobody speaks for another node, or takes a seat that it was not given."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace

import pytest
from aiohttp import web

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner, verify_signed
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.link.trust import Open
from p2pfl.link.web.websocket import WebSocketTransport
from p2pfl.node.credentials.records import Grant, Member, Roster
from p2pfl.node.membership import Membership
from p2pfl.node.node import Node
from p2pfl.node.own_addresses import TryAddresses
from p2pfl.wire.codec import decode, encode, pack, unpack
from tests.node.kit import QUIET, steps, until

HUB, ANN, BOB, EVE = (IdentitySigner(Identity.from_seed(bytes([number]) * 32)) for number in range(1, 5))


def seated(who: IdentitySigner, seat: int, number: int = 1, by: IdentitySigner = HUB, run: str = "run") -> Member:
    """The record of a node that was given its seat."""
    grant = Grant.signed(by, number, run=run, seat=seat, holder=who.peer_id)
    return Member(who.peer_id, seat=seat, version=1, run=run, grant=grant).signed(who)


async def table(own: IdentitySigner = BOB) -> Membership:
    """Of a node that has seat 2 of a run."""
    members = Membership(Member(own.peer_id))
    members.authenticate(own)
    grant = Grant.signed(HUB, 1, run="run", seat=2, holder=own.peer_id)
    await members.announce(seat=2, run="run", grant=grant)
    return members


def test_a_signed_record_crosses_the_wire() -> None:
    roster = Roster([seated(ANN, 1)])
    received = decode(Roster, unpack(pack("tell", 1, encode(roster)))[2])
    assert received == roster
    assert received.members[0].is_genuine(verify_signed)


@pytest.mark.parametrize(
    "change",
    [
        {"name": "x"},
        {"addresses": ("x",)},
        {"seat": 0},
        {"version": 9},
        {"run": "x"},
        {"id": EVE.peer_id},
        {"grant": None},
    ],
    ids=lambda change: next(iter(change)),
)
def test_a_changed_record_is_not_genuine(change: dict[str, object]) -> None:
    assert not replace(seated(ANN, 1), **change).is_genuine(verify_signed)  # type: ignore[arg-type]  # by name


async def test_a_third_node_changes_no_record_and_takes_no_seat() -> None:
    members, hub = await table(), seated(HUB, 0)
    assert members.learn([hub], HUB.peer_id) == [hub]
    lies = [
        replace(hub, addresses=("eve",), version=5),  # as Eve would have the record of another
        replace(hub, seat=None, grant=None, version=5).signed(EVE),
        Member(EVE.peer_id, seat=0, version=5, run="run").signed(EVE),  # she claims the seat herself
        seated(EVE, 0, 9, by=EVE),  # and gives it to herself
        replace(seated(EVE, 0), grant=hub.grant).signed(EVE),  # by the grant of another
        replace(seated(EVE, 3), seat=0).signed(EVE),  # by the grant of another seat
        seated(EVE, 0, 9, run="another"),
    ]
    for lie in lies:
        members.learn([lie], EVE.peer_id)
        assert members.at(0) == hub
        assert members.seat_of(EVE.peer_id) is None


async def test_of_two_grants_of_one_seat_the_newer_counts_in_any_order() -> None:
    before, after = seated(ANN, 1, 5), seated(EVE, 1, 6)
    for order in ([before, after], [after, before]):
        members = await table()
        members.learn(order)
        assert members.at(1) == after
    members.learn([seated(EVE, 2, 7)])
    members.learn([replace(seated(EVE, 2, 7), version=2).signed(EVE)])
    assert members.seat_of(BOB.peer_id) is None, "our own seat was given to another, too"


async def test_a_run_has_one_table_before_and_after_its_seats_are_known() -> None:
    """A node hears of others before it has its own seat, and by then a claim counts."""
    members, squatter, hub = Membership(Member(BOB.peer_id)), Member(EVE.peer_id, seat=0, version=1), seated(HUB, 0)
    members.authenticate(BOB)
    members.learn([squatter.signed(EVE), hub])
    assert members.seat_of(EVE.peer_id) == 0
    await members.announce(seat=2, run="run", grant=Grant.signed(HUB, 1, run="run", seat=2, holder=BOB.peer_id))
    assert members.at(0) == hub


async def test_a_false_record_is_a_violation_of_the_node_that_told_it() -> None:
    network = MemoryNetwork()

    def node(signer: IdentitySigner, peers: tuple[str, ...] = ()) -> Node:
        transport = network.transport(signer.peer_id, signer=signer)
        return Node(transport=transport, listen=signer.peer_id, peers=peers, settings=QUIET)

    async with node(HUB) as hub, node(ANN, (HUB.peer_id,)) as ann, node(EVE, (HUB.peer_id,)) as eve:
        await until(lambda: len(hub.peers) == 2)
        await until(lambda: eve.members.get(ANN.peer_id) is not None)
        known = hub.members.get(ANN.peer_id)
        assert known == ann.members.own
        await eve.peer(HUB.peer_id).tell(Roster([replace(known, addresses=("eve",), version=known.version + 1)]))
        await steps()
        assert hub.members.get(ANN.peer_id) == known
        assert hub.violations == 1
        assert ann.violations == eve.violations == 0


@pytest.mark.slow
@pytest.mark.sockets
async def test_loopback_addresses_are_for_nodes_on_this_machine() -> None:
    """Ann knows Bob through the hub only. All run here, so she may dial him at 127.0.0.1."""

    def node(seat: int, *peers: str) -> Node:
        transport = WebSocketTransport(Identity.generate(), trust=Open())
        return Node(transport=transport, listen="127.0.0.1:0", peers=peers, seat=seat, settings=QUIET)

    async with node(0) as hub, node(1, *hub.addresses) as ann, node(2, *hub.addresses) as bob:
        async with asyncio.timeout(30):
            [peer] = await ann.meet([2])
        assert peer.id == bob.id
        assert ann.members.is_near(bob.id)
        known = ann.members.get(bob.id)
        assert known is not None
        assert ann.relay.places(known) == list(bob.addresses)


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize("elsewhere", ["nobody", "bob", "hub"])
async def test_a_relayed_peer_stays_on_this_machine_if_a_relay_here_says_so(elsewhere: str) -> None:
    """Peers that join have no port yet, so their first links are relayed."""

    def node(listen: tuple[str, ...] = (), peers: tuple[str, ...] = ()) -> Node:
        transport = WebSocketTransport(Identity.generate(), trust=Open(insecure_open=True))
        return Node(transport=transport, listen=listen, peers=peers, settings=QUIET)

    async with node(("127.0.0.1:0",)) as hub, node((), hub.addresses) as ann, node((), hub.addresses) as bob:
        async with asyncio.timeout(30):
            await until(lambda: ann.members.is_near(bob.id) and bob.members.is_near(ann.id))
            if elsewhere != "nobody":
                moved = hub.peer(bob.id) if elsewhere == "bob" else ann.peer(hub.id)
                moved.connection().link.here = False  # type: ignore[attr-defined]  # a SealedLink
            assert not await ann.dialler.reach(bob.id)
            await ann.peer(bob.id).ask(TryAddresses([]))  # by its answer, both have been greeted
        assert ann.peer(bob.id).connection().link.relay
        assert ann.members.is_near(bob.id) == (elsewhere == "nobody")
        assert bob.members.is_near(ann.id) == (elsewhere != "bob")


async def test_a_peer_on_another_machine_says_nothing_of_this_one() -> None:
    """What a node here says is passed on here; what one elsewhere says is not."""
    members, told = await table(), list[set[str]]()
    members.bind(lambda: None, lambda ids, source: told.append(set(ids)))
    roster = Roster([seated(HUB, 0), seated(EVE, 3)], [EVE.peer_id])
    for here in (False, True):
        peer = SimpleNamespace(id=HUB.peer_id, here=here)
        members.heard(roster, peer)  # type: ignore[arg-type]  # no more of a peer is looked at
        assert [members.is_near(who.peer_id) for who in (HUB, EVE)] == [here, here]
    assert told == [{HUB.peer_id, EVE.peer_id}] * 2, "the second time since it is news where they run"
    members.heard(roster, peer)  # type: ignore[arg-type]  # the same
    assert len(told) == 2


@pytest.mark.sockets
async def test_a_peer_chooses_no_page_that_others_ask_for() -> None:
    asked: asyncio.Queue[str] = asyncio.Queue()

    async def page(request: web.BaseRequest) -> web.Response:
        asked.put_nowait(request.path)
        return web.Response()

    server = web.Server(page)
    site = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    port = site.sockets[0].getsockname()[1]

    def node(seat: int, *peers: str, listen: str = "127.0.0.1:0") -> Node:
        return Node(listen=listen, peers=peers, seat=seat, settings=QUIET)

    async with node(0) as hub, node(1, *hub.addresses) as ann, node(2, *hub.addresses) as eve:
        await eve.linked()
        await eve.members.announce(addresses=(f"ws://127.0.0.1:{port}/delete/everything",))
        async with asyncio.timeout(30):
            while (known := ann.members.at(2)) is None or known.addresses != eve.addresses:
                await ann.change()
            ann.want([2])
            assert await asked.get() == "/p2pfl/v1"
    site.close()
    await server.shutdown()
