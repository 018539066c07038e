"""A peer over all its links: duplicates, restarts, goodbyes, and what is counted."""

import asyncio
import random
from typing import Any

import pytest

from p2pfl.errors import LinkClosed, LinkError, LinkRefused, LinkTruncated, MessageError, RemoteError
from p2pfl.link.base import Link
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.events import PeerJoined, PeerLost, PeerMisbehaved, PeerRefused
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, tell_all
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.sim.loop import run_virtual
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message, Request
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.node.kit import QUIET, SETTLED, Echo, Gated, Lift, Log, Note, Ping, Stranger, linked, make, steps, until
from tests.sweeps import full


def open_links(network: MemoryNetwork) -> int:
    return sum(map(len, network.links.values())) // 2


async def test_ask_and_tell() -> None:
    near, far = Echo(), Echo()
    async with linked((near,), (far,)) as (a, b):
        assert (await a.peer("b").ask(Ping(1))).n == 2
        assert (await b.peer("a").ask(Ping(2))).n == 3
        await a.peer("b").tell(Note(1))
        await b.peer("a").tell(Note(2))
        await steps()
        assert (near.notes, far.notes) == ([2], [1])


class Yes(Message):
    weight: float


class No(Message):
    reason: str


class Vote(Request[Yes | No]):
    round: int


class Voter:
    @Vote.handler
    async def vote(self, ask: Vote, peer: Peer) -> Yes | No:
        return Yes(0.5) if ask.round % 2 else No("it is even")


async def test_a_request_with_one_of_several_replies() -> None:
    async with linked(far=(Voter(),)) as (a, b):
        found: list[object] = []
        for round in (1, 2):
            match await a.peer("b").ask(Vote(round)):
                case Yes(weight):
                    found.append(weight)
                case No(reason):
                    found.append(reason)
        assert found == [0.5, "it is even"]
        async with a.ask_all([a.peer("b")], Vote(1)) as replies:
            assert [reply async for _, reply in replies] == [Yes(0.5)]
        assert b.peer("a").statistics().messages_received


async def test_another_reply_than_those_is_refused() -> None:
    network = MemoryNetwork()
    async with make(network, "a", settings=QUIET) as a:
        other = await Stranger.dial(network, "s", "a")
        await until(lambda: a.peer("s").connected)
        asking = asyncio.create_task(a.peer("s").ask(Vote(1)))
        await until(lambda: other.heads("ask"))
        other.send("reply", other.heads("ask")[0][1], "Pong", {"n": 2})
        with pytest.raises(RemoteError, match="'Pong' arrived, but Yes or No was expected"):
            await asking


async def test_requests_are_asked_and_statements_are_told() -> None:
    """Whether the peer is linked or not, the sentence says what to write instead."""
    async with linked(far=(Echo(),)) as (a, b):
        for peer in (a.peer("b"), a.peer("nobody")):
            with pytest.raises(MessageError, match=r"Ping is a request.*; write await peer\.ask\(Ping\(\.\.\.\)\)"):
                await peer.tell(Ping(1))  # type: ignore[arg-type]  # the mistake that is tested
            with pytest.raises(MessageError, match=r"Note is a statement.*; write await peer\.tell\(Note\(\.\.\.\)\)"):
                await peer.ask(Note(1))  # type: ignore[arg-type]  # the mistake that is tested
        with pytest.raises(MessageError, match="Ping is a request"):
            await a.tell_all(a.peers, Ping(1))  # type: ignore[arg-type]  # the mistake that is tested
        with pytest.raises(MessageError, match="Note is a statement"):
            a.ask_all(a.peers, Note(1))  # type: ignore[arg-type]  # the mistake that is tested
        assert b.violations == 0


async def test_what_cannot_be_sent_is_said_at_once() -> None:
    async with linked(far=(Echo(),)) as (a, _):
        with pytest.raises(MessageError, match=r"Ping.n"):
            await a.peer("b").ask(Ping(1 << 70))
        with pytest.raises(MessageError, match=r"Note.n"):
            await a.peer("b").tell(Note(1 << 70))
        assert a.peer("b").connection().session.idle


async def test_a_peer_that_is_not_linked() -> None:
    async with make(MemoryNetwork(), "a") as node:
        peer = node.peer("nobody")
        assert not peer.connected
        assert node.peer("nobody") is peer
        await peer.gone()
        for sending in (peer.ask(Ping(1)), peer.tell(Note(1))):
            with pytest.raises(LinkClosed, match="nobody is not linked"):
                await sending
        assert await tell_all([peer], encode(Note(1))) == [peer]


async def test_asks_of_a_link_that_is_cut_are_told_why() -> None:
    network, far = MemoryNetwork(), Gated()
    async with linked(far=(far,), network=network) as (a, _):
        asking = asyncio.create_task(a.peer("b").ask(Ping(1)))
        await steps()
        network.cut("a", "b")
        with pytest.raises(LinkTruncated, match="was cut"):
            await asking
        assert not a.peer("b").connected
        with pytest.raises(LinkClosed, match="b is not linked: the link was cut"):
            await a.peer("b").ask(Ping(1))
        await steps()
        assert far.cancelled == [1]


async def test_a_peer_that_stops_is_asked_no_more_and_still_answers() -> None:
    far = Gated()
    async with linked(far=(far,)) as (a, b):
        log = Log(a)
        asking = asyncio.create_task(a.peer("b").ask(Ping(1)))
        await steps()
        stopping = asyncio.create_task(b.stop())
        await steps()
        assert not a.peer("b").connected
        assert [event.reason for event in log.of(PeerLost)] == ["it said goodbye: the node stops"]
        async with asyncio.timeout(0.1):
            await a.peer("b").gone()
        with pytest.raises(LinkClosed, match="said goodbye"):
            await a.peer("b").ask(Ping(2))
        far.gate.set()
        assert (await asking).n == 2
        await stopping
        assert len(log.of(PeerLost)) == 1


async def test_a_closed_link_is_noticed_at_once() -> None:
    async with linked() as (a, b):
        log, start = Log(a), asyncio.get_running_loop().time()
        await b.stop()
        assert log.times(PeerLost) == [start]


async def test_statistics_go_on_over_links() -> None:
    network = MemoryNetwork()
    async with linked(far=(Echo(),), network=network, settings=QUIET) as (a, b):
        before = a.peer("b").statistics()
        await a.peer("b").ask(Ping(1))
        after = a.peer("b").statistics()
        assert after.messages_sent - before.messages_sent == 1
        assert after.messages_received - before.messages_received == 1
        assert after.bytes_sent - before.bytes_sent > 20
        assert after.bytes_received - before.bytes_received > 20
        assert after.rtt_seconds is None
        mirror = b.peer("a").statistics()
        assert (mirror.messages_received, mirror.bytes_received) == (after.messages_sent, after.bytes_sent)
        network.cut("a", "b")
        await steps()
        assert a.peer("b").statistics() == after
        await until(lambda: a.peer("b").connected)
        await a.peer("b").ask(Ping(1))
        assert a.peer("b").statistics().messages_sent > after.messages_sent


async def test_repr_is_one_line() -> None:
    async with linked() as (a, b):
        assert repr(a.peer("b")) == "<Peer b linked>"
        await b.members.announce(seat=3)
        await steps()
        assert repr(a.peer("b")) == "<Peer b seat 3 linked>"
    assert repr(a.peer("b")) == "<Peer b seat 3 not linked>"
    assert repr(a.peer("0123456789abcdef")) == "<Peer 0123456789 not linked>"


async def test_a_name_is_said_with_the_id() -> None:
    network = MemoryNetwork()
    hub = Node(transport=network.transport("0123456789abcdef"), listen="hub", name="Hub")
    async with hub, make(network, "a", peers=["hub"]) as a:
        await until(lambda: a.peers and a.peers[0].name == "Hub")
        assert a.peers[0].label == "Hub (0123456789)"


async def test_who_is_behind_keeps_nobody_else_waiting() -> None:
    network = MemoryNetwork()
    slow, quick = Gated(), Echo()
    async with (
        make(network, "slow", slow),
        make(network, "quick", quick),
        make(network, "a", peers=["slow", "quick"]) as a,
    ):
        await until(lambda: len(a.peers) == 2)
        telling = asyncio.create_task(_tell_often(a, 40))
        await steps(200)
        assert not telling.done()
        assert 25 < len(quick.notes) < 40  # so many as the window of the slow one took, and one more
        assert len(slow.begun) < 40
        network.cut("a", "slow")
        await telling
        await steps()
        assert quick.notes == list(range(40))


async def _tell_often(node: Node, count: int) -> None:
    for n in range(count):
        await node.tell_all([node.peer("slow"), node.peer("quick")], Note(n))


async def test_who_has_said_goodbye_is_heard_until_its_link_closes() -> None:
    network = MemoryNetwork(delay=lambda *_: 0.1)
    async with make(network, "b", Gated()) as b, make(network, "a", peers=["b"]) as a:
        await until(lambda: bool(a.peers))
        peer = a.peer("b")
        await peer.tell(Note(1))  # keeps b's handler, and so its link, for a while
        await asyncio.sleep(0.3)
        stopping = asyncio.create_task(b.stop())
        await asyncio.sleep(0.3)
        assert not peer.connected
        assert peer.audible
        await stopping
        await asyncio.sleep(0.3)
        assert not peer.audible


# -- bans --------------------------------------------------------------------------------------------------------------


@pytest.mark.slow
async def test_who_is_banned_has_no_link_and_gets_none_for_a_day() -> None:
    network = MemoryNetwork()
    async with linked((Echo(),), (Echo(),), network=network) as (a, b):
        log, peer = Log(a), a.peer("b")
        a.accept(await _dialled(network, a, b))  # all of its links end
        await steps()
        peer.ban("it lies")
        await steps()
        assert not peer.audible and not b.peer("a").audible and open_links(network) == 0
        assert [(event.peer, event.reason) for event in log.of(PeerMisbehaved)] == [("b", "it lies")]
        assert [event.reason for event in log.of(PeerLost)] == ["it lies"]
        assert a.statistics().violations == 1, "that its links end so is no further one"
        assert peer.lost_at is None, "nobody waits for it"
        assert peer.quarantine_seconds == a.settings.quarantine_most_seconds
        with pytest.raises(LinkRefused, match="links are blocked for another 86400 s"):
            peer.check_quarantine()
        b.dialler.want_address("a")
        await asyncio.sleep(86_000)
        assert not peer.connected and log.of(PeerRefused)
        assert not log.of(PeerJoined)
        await asyncio.sleep(1_000)
        assert peer.connected


async def test_a_ban_does_not_outlive_the_process() -> None:
    network = MemoryNetwork()
    async with make(network, "b", Echo()):
        async with make(network, "a", Echo(), peers=["b"]) as a:
            await until(lambda: a.peer("b").connected)
            a.peer("b").ban("it lies")
            await asyncio.sleep(SETTLED)
            assert not a.peer("b").connected
        async with make(network, "a", Echo(), peers=["b"]) as a:
            await until(lambda: a.peer("b").connected)


async def test_a_peer_can_be_banned_that_is_not_linked() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Echo()) as a:
        a.peer("b").ban("it lies elsewhere")
        async with make(network, "b", Echo(), peers=["a"]):
            await asyncio.sleep(SETTLED)
            assert not a.peer("b").connected


# -- duplicates --------------------------------------------------------------------------------------------------------


async def meet_head_on(seed: int) -> None:
    """Two nodes dial each other, maybe at once, and ask each other all the time meanwhile; some asks take long."""
    rng = random.Random(seed)
    network = MemoryNetwork(delay=lambda *_: rng.choice((0.0, rng.random() * rng.choice((0.01, 1.0)))))

    class Worker(Echo):
        @Ping.handler
        async def ping(self, ask: Ping, peer: Any) -> Any:
            await asyncio.sleep(rng.choice((0.0, rng.random(), rng.random() * 30)))
            return await super().ping(ask, peer)

    roles = Worker(), Worker()
    async with make(network, "a", roles[0], settings=QUIET) as a, make(network, "b", roles[1], settings=QUIET) as b:
        logs = Log(a), Log(b)
        pairs = (a, "b"), (b, "a")
        asks: list[asyncio.Task[Any]] = []
        tells = 0

        async def dial(node: Node, address: str, after: float) -> None:
            await asyncio.sleep(after)
            node.dialler.want_address(address)

        async def chat(node: Node, other: str) -> None:
            nonlocal tells
            for n in range(8):
                await asyncio.sleep(rng.random() * 0.5)
                if node.peer(other).connected:
                    asks.append(asyncio.create_task(node.peer(other).ask(Ping(n))))
                    await node.peer(other).tell(Note(n))
                    tells += 1

        async with asyncio.TaskGroup() as group:
            group.create_task(dial(a, "b", rng.random() * rng.choice((0, 0.1))))
            group.create_task(dial(b, "a", rng.random() * rng.choice((0, 0.1))))
            for node, other in pairs:
                group.create_task(chat(node, other))
        for ask in asks:
            await ask
        await asyncio.sleep(SETTLED)
        assert asks
        assert open_links(network) == 1
        assert len(roles[0].notes) + len(roles[1].notes) == tells
        for node, other in pairs:
            assert len(node.peer(other).connections) == 1
            assert node.peer(other).connected
        for log in logs:
            assert len(log.of(PeerJoined)) == 1
            assert not log.of(PeerLost)
        assert a.peer("b").connection().link.channel_id == b.peer("a").connection().link.channel_id


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [60, full(1000)])
def test_two_nodes_dial_each_other_at_once(seeds: int) -> None:
    async def main() -> None:
        for seed in range(seeds):
            try:
                await meet_head_on(seed)
            except BaseException as error:
                error.add_note(f"seed {seed}")
                raise

    run_virtual(main())


async def test_of_two_links_that_are_dialled_at_once_the_smaller_id_keeps_its_own() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Gated(), peers=["b"]) as a, make(network, "b", Gated(), peers=["a"]) as b:
        await until(lambda: len(a.peer("b").connections) == 2 and len(b.peer("a").connections) == 2)
        await steps()
        assert a.peer("b").connection().link.initiator
        assert not b.peer("a").connection().link.initiator
        await asyncio.sleep(7)
        assert open_links(network) == 1


async def test_a_retired_link_stays_until_its_asks_are_answered() -> None:
    network = MemoryNetwork()
    far = Gated()
    async with make(network, "a", far) as a, make(network, "b", peers=["a"]) as b:
        await until(lambda: b.peer("a").connected)
        asking = asyncio.create_task(b.peer("a").ask(Ping(1)))
        await steps()
        assert far.running == 1
        a.accept(await _dialled(network, a, b))
        await steps()
        assert len(b.peer("a").connections) == 2
        await asyncio.sleep(100)
        assert len(b.peer("a").connections) == 2
        far.gate.set()
        assert (await asking).n == 2
        await asyncio.sleep(7)
        assert len(b.peer("a").connections) == 1


async def test_a_retired_link_stays_while_a_transfer_holds_up_the_goodbye_of_the_peer() -> None:
    network = MemoryNetwork(bandwidth_mbps=1)
    far = Gated()
    far.gate.set()
    size = 3_000_000  # 24 seconds on this line
    params = Tensors((TensorSpec("w", "u8", (size,)),), (memoryview(bytes(size)),))
    async with make(network, "a", far, settings=QUIET) as a, make(network, "b", peers=["a"], settings=QUIET) as b:
        await until(lambda: b.peer("a").connected)
        await asyncio.sleep(1)
        asking = asyncio.create_task(b.peer("a").ask(Lift(1, params)))
        await asyncio.sleep(1)
        a.peer("b").connection().retire()
        assert (await asking).n == 2


async def _dialled(network: MemoryNetwork, near: Node, far: Node) -> Link:
    """A link between two nodes, of which the far one has taken its end."""
    door = await network.transport(far.id).listen(f"side door of {far.id}", far.accept)
    link = await near.transport.dial(f"side door of {far.id}")
    await door.close()
    return link


async def test_who_waits_for_room_on_a_retired_link_goes_over_to_the_other() -> None:
    network = MemoryNetwork()
    far = Gated()
    async with make(network, "a", far) as a, make(network, "b", peers=["a"]) as b:
        await until(lambda: b.peer("a").connected)
        asks = [asyncio.create_task(b.peer("a").ask(Ping(n))) for n in range(70)]
        await steps()
        assert far.begun == list(range(64))
        a.accept(await _dialled(network, a, b))
        await steps()
        assert far.begun == list(range(70))
        far.gate.set()
        assert [(await ask).n for ask in asks] == list(range(1, 71))


async def test_two_addresses_of_one_peer_end_in_one_link() -> None:
    network = MemoryNetwork()
    async with make(network, "hub", Echo(), listen=["x", "y"]) as hub, make(network, "a", peers=["x", "y"]) as a:
        log = Log(a)
        await asyncio.sleep(SETTLED)
        assert open_links(network) == 1
        assert len(log.of(PeerJoined)) == 1
        assert not log.of(PeerLost)
        assert (await a.peer("hub").ask(Ping(1))).n == 2
        network.cut("a", "hub")
        await asyncio.sleep(SETTLED)
        assert open_links(network) == 1
        assert hub.peer("a").connected


@pytest.mark.parametrize("swapped", [False, True])
async def test_links_that_become_known_in_different_orders(swapped: bool) -> None:
    """Each end retires the one that the other keeps; then both settle on one, and no ask is lost."""
    network = MemoryNetwork()
    near, far = Gated(), Gated()
    async with make(network, "a", near) as a, make(network, "b", far) as b:
        logs = Log(a), Log(b)
        ends: list[Link] = []
        door = await network.transport("b").listen("side", ends.append)
        links = [await a.transport.dial("side") for _ in range(2)]
        await steps(2)
        for link in links:
            a.accept(link)
        for link in reversed(ends) if swapped else ends:
            b.accept(link)
        asks = [asyncio.create_task(peer.ask(Ping(1))) for peer in (a.peer("b"), b.peer("a"))]
        await steps()
        near.gate.set()
        far.gate.set()
        assert [(await ask).n for ask in asks] == [2, 2]
        await asyncio.sleep(7)
        assert open_links(network) == 1
        assert a.peer("b").connection().link.channel_id == b.peer("a").connection().link.channel_id
        assert [len(log.of(PeerJoined)) for log in logs] == [1, 1]
        assert not any(log.of(PeerLost) for log in logs)
        await door.close()


async def test_a_duplicate_takes_the_place_of_a_link_that_is_cut() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Echo(), settings=QUIET) as a, make(network, "b", Echo(), settings=QUIET) as b:
        logs = Log(a), Log(b)
        b.accept(await _dialled(network, b, a))
        await steps()
        a.accept(await _dialled(network, a, b))
        await steps()
        a.peer("b").connection().link.abort(LinkTruncated("the better one breaks"))
        await steps()
        assert (await a.peer("b").ask(Ping(1))).n == 2
        assert (await b.peer("a").ask(Ping(1))).n == 2
        await asyncio.sleep(SETTLED)
        assert open_links(network) == 1
        assert not any(log.of(PeerLost) for log in logs)


@pytest.mark.parametrize("closer", ["a", "b"])
async def test_a_cut_while_the_duplicate_closes_is_no_goodbye(closer: str) -> None:
    network = MemoryNetwork()
    far = Gated()
    async with make(network, "a", far, peers=["b"]) as a, make(network, "b", peers=["a"]) as b:
        logs, peers = (Log(a), Log(b)), {"a": a.peer("b"), "b": b.peer("a")}
        await until(lambda: all(len(peer.connections) == 2 for peer in peers.values()))
        asking = asyncio.create_task(ask_across_links(peers["b"], Ping(1)))
        await until(lambda: far.running == 1)
        (duplicate,) = (each for each in peers[closer].connections if each is not peers[closer].active)
        peers[closer].connection().link.cut()
        await duplicate.link.close()
        await steps()
        assert [[event.fault for event in log.of(PeerLost)] for log in logs] == [["truncated"]] * 2
        assert not any(peer.has_left for peer in peers.values())
        far.gate.set()
        assert (await asking).n == 2


@pytest.mark.parametrize("way", ["stop", "dismissal", "dismissal without a cut"])
async def test_a_goodbye_on_a_former_duplicate_is_one(way: str) -> None:
    network = MemoryNetwork()
    far = Gated()
    async with make(network, "a", settings=QUIET) as a:
        log = Log(a)
        async with make(network, "b", far, settings=QUIET) as b:
            b.accept(await _dialled(network, b, a))
            a.accept(await _dialled(network, a, b))
            await steps()
            if way != "dismissal without a cut":
                a.peer("b").connection().link.cut()
                await asyncio.sleep(SETTLED if way == "dismissal" else 1)
            asking = asyncio.create_task(a.peer("b").ask(Ping(1)))
            await until(lambda: far.running == 1)
            if way != "stop":
                await b.dismiss([b.peer("a")])
        with pytest.raises((LinkClosed, RemoteError)):
            await asking
        assert a.peer("b").has_left
        assert [event.fault for event in log.of(PeerLost)] == ["goodbye"]


async def test_a_peer_cannot_have_links_without_end() -> None:
    network = MemoryNetwork()
    async with make(network, "a", Gated()) as node:
        strangers = []
        for _ in range(20):
            strangers.append(await Stranger.dial(network, "s", "a"))
            strangers[-1].send("ask", 1, "Ping", {"n": 1})
            await steps()
        assert len(node.peer("s").connections) <= 4
        assert open_links(network) <= 4
        await asyncio.sleep(SETTLED)
        assert len(node.peer("s").connections) <= 1


# -- restarts ----------------------------------------------------------------------------------------------------------


async def test_the_same_peer_can_come_back() -> None:
    network = MemoryNetwork()
    async with make(network, "a", peers=["b"]) as a:
        log = Log(a)
        for _ in range(3):
            async with make(network, "b", Echo()):
                await until(lambda: a.peer("b").connected)
                assert (await a.peer("b").ask(Ping(1))).n == 2
        assert [type(event) for _, event in log.events if isinstance(event, (PeerJoined, PeerLost))] == [
            PeerJoined,
            PeerLost,
        ] * 3


async def test_a_peer_that_comes_back_before_its_end_was_noticed_is_used_at_once() -> None:
    network = MemoryNetwork()
    async with make(network, "hub", Echo()) as hub:
        log = Log(hub)
        before = await Stranger.dial(network, "s", "hub")
        await until(lambda: hub.peer("s").connected)
        asking = asyncio.create_task(hub.peer("s").ask(Ping(1)))
        await until(lambda: before.heads("ask"))

        after = await Stranger.dial(network, "s", "hub")  # the first one's process is dead, and nobody has told
        await steps()
        again = asyncio.create_task(hub.peer("s").ask(Ping(2)))
        await until(lambda: after.heads("ask"))
        after.send("reply", after.heads("ask")[0][1], "Pong", {"n": 3})
        assert (await again).n == 3
        with pytest.raises(LinkError):
            async with asyncio.timeout(10):
                await asking
        assert len(log.of(PeerJoined)) == 1
        assert not log.of(PeerLost)


async def test_a_stopping_peer_that_comes_back_on_a_new_link() -> None:
    """Its old link still answers what was asked, for a while, while the new one is in use."""
    network = MemoryNetwork()
    async with make(network, "hub") as hub:
        log = Log(hub)
        before = await Stranger.dial(network, "s", "hub")
        await until(lambda: hub.peer("s").connected)
        asking = asyncio.create_task(hub.peer("s").ask(Ping(1)))
        await until(lambda: before.heads("ask"))
        before.send("bye", 0, "", {"reason": "restart"})
        await steps()
        assert not hub.peer("s").connected
        await Stranger.dial(network, "s", "hub")
        await steps()
        assert hub.peer("s").connected
        before.send("reply", before.heads("ask")[0][1], "Pong", {"n": 2})
        assert (await asking).n == 2
        await before.link.close()
        await steps()
        assert hub.peer("s").connected
        assert [type(event) for _, event in log.events if isinstance(event, (PeerJoined, PeerLost))] == [
            PeerJoined,
            PeerLost,
            PeerJoined,
        ]


@pytest.mark.parametrize("before", [True, False])
@pytest.mark.parametrize("end", [LinkRefused, LinkTruncated])
async def test_who_has_stopped_and_refuses_one_more_link_is_not_waited_for(end: type[LinkError], before: bool) -> None:
    """It was cut off once; and as it stops a link is under way to it, which comes before its goodbye or after it.

    Its process may end before the refusal is out.
    """
    network = MemoryNetwork()
    async with make(network, "hub", settings=QUIET) as hub:
        lost = await Stranger.dial(network, "s", "hub")
        await steps()
        lost.link.abort(LinkTruncated("cut"))
        await steps()
        assert hub.peer("s").lost_at is not None
        first = await Stranger.dial(network, "s", "hub")
        last = await Stranger.dial(network, "s", "hub") if before else None
        await steps()
        first.send("bye", 0, fields={"reason": "the node stops"})
        await steps()
        last = last or await Stranger.dial(network, "s", "hub")
        await steps()
        last.link.abort(end("the node has stopped"))
        await steps()
        assert not hub.peer("s").connected
        assert hub.peer("s").lost_at is None


# -- half-open links ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first_dialler", ["a", "b"])
async def test_a_request_on_a_half_open_link_is_sent_again_when_the_peer_is_back(first_dialler: str) -> None:
    """If a has dialled the old link, it prefers that one. Otherwise it takes the new one."""
    network = MemoryNetwork(delay=lambda *_: 0.01)
    async with make(network, "a") as a:
        async with make(network, "b") as b:
            b.announce_pauses()
            dialler, address = {"a": (a, "b"), "b": (b, "a")}[first_dialler]
            await dialler.dialler.race([address], None)
            await asyncio.sleep(1)
            network.kill("b", silently=True)
        log = Log(a)
        asking = a.ask_all([a.peer("b")], Ping(1), rejoin_seconds=30)
        async with asking as replies, make(network, "b", Echo(), peers=["a"]), asyncio.timeout(3):
            assert [pong.n async for _, pong in replies] == [2]
            assert not log.of(PeerLost)


async def test_a_link_is_not_taken_for_half_open_while_the_peer_is_only_busy() -> None:
    network = MemoryNetwork(delay=lambda *_: 0.01)
    async with linked(far=(Echo(),), network=network) as (a, b):
        old = a.peer("b").active
        await b.dialler.race(["a"], None)
        await until(lambda: len(a.peer("b").connections) == 2)
        network.partition("a", "b")
        asking = asyncio.create_task(a.peer("b").ask(Ping(1)))
        await asyncio.sleep(3)
        network.heal("a", "b")
        assert (await asking).n == 2
        assert a.peer("b").active is old
