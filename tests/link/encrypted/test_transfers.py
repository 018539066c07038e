"""What was under way goes on upon the next link: any cuts at any byte, at both ends, with exact memory."""

import asyncio
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, precondition, rule

from p2pfl.errors import LinkError, LinkTruncated
from p2pfl.link.base import LinkLimits
from p2pfl.link.encrypted.transfers import KEPT_PER_PEER, KEPT_SECONDS, KEPT_WHOLE, Transfers
from p2pfl.wire.frame import FrameReader, Have, PartsOffered
from p2pfl.wire.packet import Packet
from p2pfl.wire.transfer import LARGE_PACKET, PartOffer, Prefix, ReceivedPart
from p2pfl.wire.writer import FrameWriter

PEER = "peer"


@dataclass(eq=False)
class Timer:
    timers: list[Timer]
    seconds: float
    call: Callable[[], object]

    def cancel(self) -> None:
        self.timers.remove(self)


@dataclass
class Clock:
    """Timers that run when they are told to."""

    timers: list[Timer] = field(default_factory=list)

    def later(self, seconds: float, call: Callable[[], object]) -> Timer:
        self.timers.append(Timer(self.timers, seconds, call))
        return self.timers[-1]

    def run(self) -> None:
        for timer in list(self.timers):
            timer.call()
            if timer in self.timers:
                timer.cancel()


@dataclass(eq=False)
class Carrying:
    """A link on which some packets are on their way in."""

    remote: str = PEER
    parts: list[ReceivedPart] = field(default_factory=list)
    transfers: Transfers | None = None
    error: LinkError | None = None
    is_transferring: bool = False
    channel_id: bytes = b""

    def offers(self) -> list[PartOffer]:
        return [each.offer() for each in self.parts]

    def recall_offers(self, broken: bytes) -> None:
        pass

    def carries(self, prefix: Prefix) -> bool:
        return any(each.offered == prefix for each in self.parts)

    def abort(self, error: LinkError) -> None:
        self.error = error
        assert self.transfers is not None
        self.transfers.ended(self, self.parts, is_broken=True)


def part(received: int, *sizes: int) -> ReceivedPart:
    return ReceivedPart(tuple(memoryview(bytearray(size)) for size in sizes or (100,)), received)


def after_a_break(*parts: ReceivedPart, clock: Clock | None = None) -> Transfers:
    transfers = Transfers((clock or Clock()).later)
    transfers.ended(Carrying(), parts, is_broken=True)
    return transfers


def offered(transfers: Transfers, peer: str = PEER) -> list[int]:
    return [offer.prefix.length for offer in transfers.offers(peer)]


def test_what_came_is_given_once() -> None:
    kept = part(40)
    transfers, link = after_a_break(kept), Carrying()
    assert transfers.reserved == 100
    (offer,) = transfers.offers(PEER)
    assert transfers.take(link, Prefix(bytes(32), 40), (100,)) is None
    taken = transfers.take(link, offer.prefix, (100,))
    assert (taken.buffers, taken.received) == (kept.buffers, 40)
    assert transfers.take(link, offer.prefix, (100,)) is None
    assert transfers.reserved == 0


def test_only_the_same_peer_and_the_same_sizes_get_it() -> None:
    transfers = after_a_break(part(40, 50, 50))
    (offer,) = transfers.offers(PEER)
    assert offered(transfers, "somebody else") == []
    assert transfers.take(Carrying("somebody else"), offer.prefix, (50, 50)) is None
    assert transfers.take(Carrying(), offer.prefix, (100,)) is None
    assert transfers.reserved == 100


def test_it_is_kept_until_the_line_has_been_calm_for_two_minutes() -> None:
    clock, link = Clock(), Carrying(is_transferring=True)
    transfers = after_a_break(part(40), clock=clock)
    first = clock.timers[0]
    transfers.ended(Carrying(), [part(41)], is_broken=True)
    assert [(timer.seconds, timer is first) for timer in clock.timers] == [(KEPT_SECONDS, False)]
    transfers.opened(link)
    clock.run()
    assert offered(transfers) == [40, 41]
    link.is_transferring = False
    clock.run()
    assert (transfers.reserved, transfers.is_rough(PEER), clock.timers) == (0, False, [])


def test_a_goodbye_is_no_break() -> None:
    transfers = Transfers(Clock().later)
    transfers.ended(Carrying(), [], is_broken=False)
    assert not transfers.is_rough(PEER)


async def test_on_the_clock_of_the_loop_by_default() -> None:
    transfers = Transfers()
    transfers.ended(Carrying(), [part(40)], is_broken=True)
    assert repr(transfers) == "<Transfers 1 kept, 100 B>"
    await asyncio.sleep(KEPT_SECONDS + 1)
    assert transfers.reserved == 0


def test_a_peer_has_so_many_of_each_kind_kept_and_loses_its_own_oldest() -> None:
    transfers = after_a_break(*(part(1 + number) for number in range(KEPT_PER_PEER + 2)))
    transfers.ended(Carrying("other"), [part(1)], is_broken=True)
    for size in range(200, 202 + KEPT_WHOLE):
        transfers.keep(PEER, part(size - 1, size))
    assert offered(transfers) == [*range(3, KEPT_PER_PEER + 3), *range(201, 201 + KEPT_WHOLE)]
    assert offered(transfers, "other") == [1]


def test_the_oldest_make_way() -> None:
    transfers = after_a_break(part(1), part(2), part(3))
    transfers.make_way(250)
    assert (transfers.reserved, offered(transfers)) == (200, [2, 3])
    transfers.make_way(-1)
    assert transfers.reserved == 0


def test_a_link_whose_end_was_not_noticed_ends_when_its_packet_goes_on_elsewhere() -> None:
    transfers = Transfers(Clock().later)
    old = Carrying(parts=[part(10)], transfers=transfers)
    bystanders = [Carrying(parts=[part(11)]), Carrying("other", [part(10)])]
    for link in (old, *bystanders):
        transfers.opened(link)
        link.offers()
    offer, _ = transfers.offers(PEER)
    old.parts[0].received = 30
    new = Carrying(parts=old.parts)
    transfers.opened(new)
    assert transfers.take(new, offer.prefix, (100,)).received == 10, "the sender has compared no further bytes"
    assert isinstance(old.error, LinkTruncated)
    assert [link.error for link in (*bystanders, new)] == [None] * 3


# -- two nodes, whose links break at any byte --------------------------------------------------------------------------


class End:
    """One end of a link, as SealedLink puts it together, over a list of records."""

    is_transferring = False
    channel_id = b""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.remote = PEER
        self.ended = False
        self.arriving: list[bytes] = []  # records that the other end has sent
        self.writer = FrameWriter(16)
        self.writer.offer(list(node.transfers.offers(PEER)))
        self.writer.await_offers()
        self.reader = FrameReader(
            LinkLimits(), lambda head, sizes: True, node.spare, lambda *sent: node.transfers.take(self, *sent)
        )
        node.links.append(self)
        node.transfers.opened(self)

    @property
    def reserved(self) -> int:
        return 0 if self.ended else self.reader.reserved

    def offers(self) -> list[PartOffer]:
        return list(self.reader.offers())

    def recall_offers(self, broken: bytes) -> None:
        pass

    def carries(self, prefix: Prefix) -> bool:
        return self.reader.holds(prefix)

    def abort(self, error: LinkError) -> None:
        assert not self.ended
        self.ended = True
        self.node.links.remove(self)
        self.node.transfers.ended(self, self.reader.partials(), is_broken=True)

    def feed(self, record: bytes) -> None:
        match self.reader.feed(record):
            case Packet() as packet:
                self.node.arrived.append(packet)
            case None:
                pass
            case PartsOffered(offers):
                self.writer.take_offers(offers)
            case Have() as have:
                self.writer.go_on(have)
            case told:
                self.writer.answer(told)


MEMORY = 64 << 20
UNIT = bytes(range(249))


class Node:
    def __init__(self) -> None:
        self.clock = Clock()
        self.transfers = Transfers(self.clock.later)
        self.links: list[End] = []
        self.arrived: list[Packet] = []
        self.sending: dict[bytes, Packet] = {}  # by what their heads end with, until they have arrived
        self.sent: Counter[bytes] = Counter()  # bytes of buffers that left, by packet
        self.lost: Counter[bytes] = Counter()  # of those, what a link took with it

    def spare(self, wanted: int) -> float:
        free = MEMORY - sum(link.reserved for link in self.links)
        self.transfers.make_way(free - wanted)
        return free - self.transfers.reserved


def payload(record: list[bytes | memoryview], packets: dict[bytes, Packet]) -> tuple[bytes, int] | None:
    """Of which packet a record carries buffers, and how many bytes of them."""
    views = [piece for piece in record if isinstance(piece, memoryview)]
    for key, packet in packets.items():
        memory = [buffer.obj for buffer in packet.buffers]
        if size := sum(view.nbytes for view in views if any(view.obj is known for known in memory)):
            return key, size
    return None


class Links(RuleBasedStateMachine):
    """Two nodes send packets to each other over a link that breaks; what was not delivered is sent again."""

    def __init__(self) -> None:
        super().__init__()
        self.nodes = Node(), Node()
        self.made = 0  # packets
        self.generation = 0  # of links
        self.received: tuple[dict[bytes, bytes], dict[bytes, bytes]] = {}, {}
        self.link()

    def link(self) -> None:
        self.generation += 1
        self.ends = End(self.nodes[0]), End(self.nodes[1])
        self.flight: tuple[list[tuple[bytes, int]], list[tuple[bytes, int]]] = [], []  # owner and bytes of each record
        for end in self.ends:
            for key, packet in list(end.node.sending.items()):
                made_anew = tuple(memoryview(bytes(buffer)) for buffer in packet.buffers)
                end.node.sending[key] = again = Packet(b"again %d, " % self.generation + key, made_anew)
                end.writer.append(again)

    @rule(
        side=st.integers(0, 1),
        sizes=st.sampled_from(
            [
                (1_300_001,),
                (LARGE_PACKET, 0, 70_000),
                (0, 400_000, 700_001),
                (1, LARGE_PACKET - 1),
                (70_000,),
                (0,),
                (),
            ]
        ),
        head=st.sampled_from([0, 30, 70_000]),
    )
    def send(self, side: int, sizes: tuple[int, ...], head: int) -> None:
        node = self.nodes[side]
        if len(node.sending) >= 8:
            return
        self.made += 1
        key = b"%d" % self.made + bytes(head)
        buffers = tuple(memoryview((bytes([self.made % 256, n]) + UNIT) * 5300)[:size] for n, size in enumerate(sizes))
        node.sending[key] = packet = Packet(b"first, " + key, buffers)
        self.ends[side].writer.append(packet)

    @rule(side=st.integers(0, 1), which=st.integers(0, 15))
    def withdraw(self, side: int, which: int) -> None:
        node = self.nodes[side]
        for key, packet in list(node.sending.items())[which : which + 1]:
            if self.ends[side].writer.withdraw(packet):
                del node.sending[key]

    @rule(side=st.integers(0, 1), count=st.integers(1, 30))
    def leave(self, side: int, count: int) -> None:
        """Records leave an end, and are in flight."""
        end, node = self.ends[side], self.nodes[side]
        for _ in range(count):
            record = end.writer.next_record()
            if record is None:
                return
            key, size = payload(record, node.sending) or (b"", 0)
            node.sent[key] += size
            self.flight[side].append((key, size))
            self.ends[1 - side].arriving.append(b"".join(record))

    @rule(side=st.integers(0, 1), count=st.integers(1, 30))
    def arrive(self, side: int, count: int) -> None:
        """Records from an end come in at the other."""
        other = self.ends[1 - side]
        for _ in range(min(count, len(other.arriving))):
            other.feed(other.arriving.pop(0))
            self.flight[side].pop(0)
        self.check(1 - side)

    def check(self, side: int) -> None:
        """What has arrived at an end is what was sent, and is sent no more."""
        arrived, sender = self.nodes[side].arrived, self.nodes[1 - side]
        while arrived:
            packet = arrived.pop()
            key = packet.head.partition(b", ")[2]
            sent = sender.sending.pop(key)
            assert packet.head == sent.head
            assert [bytes(buffer) for buffer in packet.buffers] == [bytes(buffer) for buffer in sent.buffers]
            size = sum(buffer.nbytes for buffer in sent.buffers)
            if size >= LARGE_PACKET:
                assert sender.sent[key] == size + sender.lost[key], "only what was lost is sent twice"

    @rule(leave=st.tuples(*[st.integers(1, 30)] * 2), arrive=st.tuples(*[st.integers(1, 30)] * 2))
    def flow(self, leave: tuple[int, int], arrive: tuple[int, int]) -> None:
        for side in (0, 1):
            self.leave(side, leave[side])
            self.arrive(side, arrive[side])

    @precondition(lambda self: any(end.reader.reserved for end in self.ends) or any(self.flight))
    @rule(reached=st.tuples(st.floats(0, 1), st.floats(0, 1)), notice=st.sampled_from(["both", "0 late", "1 late"]))
    def cut(self, reached: tuple[float, float], notice: str) -> None:
        """The link breaks; of the bytes in flight some still come in. One end may notice when the other is back."""
        for side in (0, 1):
            other = self.ends[1 - side]
            left = int(reached[side] * sum(len(record) + 2 for record in other.arriving))
            while other.arriving and (left := left - len(other.arriving[0]) - 2) >= 0:
                self.arrive(side, 1)
            for key, size in self.flight[side]:
                self.nodes[side].lost[key] += size
        for side, end in enumerate(self.ends):
            if notice != f"{side} late" or end.node.sending:  # who sends again has noticed
                end.abort(LinkTruncated("cut"))
        self.link()

    @invariant()
    def memory_is_counted(self) -> None:
        for node in self.nodes:
            kept = sum(sum(part.sizes) for line in node.transfers._rough.values() for part in line.parts)
            assert node.transfers.reserved == kept
            assert node.spare(0) == MEMORY - kept - sum(link.reader.reserved for link in node.links)
            assert len(node.clock.timers) == len(node.transfers._rough)
        for end in self.ends:
            assert end.writer.queued >= 0

    def teardown(self) -> None:
        """All arrives in the end, and nothing is kept."""
        self.flow((50, 50), (50, 50))  # a packet that was withdrawn still has its abort to send
        while any(node.sending for node in self.nodes) or any(self.flight):
            for side in (0, 1):
                self.leave(side, 50)
                self.arrive(side, 50)
        for node, end in zip(self.nodes, self.ends, strict=True):
            for late in [link for link in node.links if link is not end]:
                late.abort(LinkTruncated("silence"))
            assert not node.sending
            assert (end.writer.queued, end.reader.reserved) == (0, 0)
            node.clock.run()  # what was withdrawn while a link broke
            assert (node.transfers.reserved, node.spare(0)) == (0, MEMORY)


def test_a_packet_that_is_withdrawn_on_its_way_frees_its_memory() -> None:
    links = Links()
    links.send(side=0, sizes=(1_300_001,), head=0)
    links.flow((1, 1), (1, 1))  # the offers
    links.flow((1, 1), (1, 1))
    links.withdraw(side=0, which=0)
    assert links.ends[1].reader.reserved > 1_300_000
    links.teardown()


TestLinks = pytest.mark.slow(Links.TestCase)
TestLinks.settings = settings(max_examples=60, stateful_step_count=30, deadline=None)
