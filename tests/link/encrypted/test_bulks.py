"""Bulk records: they arrive whole or not at all, keep to the limits, and give way on a slow link."""

import asyncio
import random
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from functools import partial

import pytest

from p2pfl.crypto.aead import AEGIS256, aes_available
from p2pfl.errors import LinkTruncated, RemoteProtocolError
from p2pfl.link.base import LinkLimits
from p2pfl.link.encrypted.channel import MAX_RECORDS, SealedBulk, SecureChannel
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.link.encrypted.transfers import Transfers
from p2pfl.wire.frame import BULK, CHUNK, MAX_BULK, MAX_RECORD, MIN_BULK, FrameReader
from p2pfl.wire.packet import Packet
from p2pfl.wire.writer import FrameWriter
from tests.link.encrypted.test_sealed import PipeEnd, channels, pipe
from tests.link.kit import Inbox, pattern, same

pytestmark = pytest.mark.skipif(not aes_available(), reason="this processor has no AES instructions")

HEADER = CHUNK.pack(BULK, 0)
RECORD = 2 + 41 + 16  # bytes of a DATA_BULK on the wire


def test_aegis_gives_the_published_vector() -> None:
    """Test vector 1 of AEGIS-256 in draft-irtf-cfrg-aegis-aead, with its tag of 256 bits."""
    key = bytes.fromhex("1001").ljust(32, b"\0")
    sealed = AEGIS256.seal(key, 0x020010, b"", bytes(16))
    assert sealed[:16].hex() == "754fc3d8c973246dcc6d741412a4b236"
    assert sealed[16:].hex() == "1181a1d18091082bf0266f66297d167d2e68b845f61a3b0527d31fc7b7b89f13"
    assert AEGIS256.open(key, 0x020010, b"", sealed) == bytes(16)


def messages_of(channel: SecureChannel, packets: list[Packet], room: int = MIN_BULK) -> list[bytes]:
    writer = FrameWriter()
    for packet in packets:
        writer.append(packet)
    return [
        bytes(channel.seal_with_bulk([record], 0) if record[0][0] == BULK else channel.seal_message([record]))
        for record in iter(partial(writer.next_record, room), None)
    ]


async def delivered(channel: SecureChannel, messages: list[bytes]) -> Inbox:
    _, end = pipe()
    end.inbox.extend(messages)
    end.end(1006)
    link, inbox = SealedLink(end, channel, LinkLimits()), Inbox()
    link.start(inbox)
    await inbox.closed()
    await link.wait_ended()
    return inbox


def flipped(message: bytes, at: int) -> bytes:
    changed = bytearray(message)
    changed[at] ^= 1
    return bytes(changed)


@pytest.mark.parametrize("seed", range(12))
async def test_buffers_of_any_sizes_arrive(seed: int) -> None:
    draw = random.Random(seed)
    sizes = [0, 1, MIN_BULK - 1, MIN_BULK, MIN_BULK + 1, 2 * MIN_BULK, 400_000]
    sent = [
        Packet(bytes(head), tuple(pattern(size, draw.randrange(99)) for size in draw.choices(sizes, k=5)))
        for head in (0, 9, 250_000)
    ]
    near, far = channels()
    inbox = await delivered(far, messages_of(near, sent, draw.choice([MIN_BULK, 150_000, MAX_BULK])))
    assert all(same(*both) for both in zip(sent, sorted(inbox.packets, key=lambda each: each.head), strict=True))


FAULTS: dict[str, Callable[[bytes, bytes, bytes], list[bytes]]] = {
    "none": lambda first, a, b: [first, a, b],
    "changed key": lambda first, a, b: [first, a, flipped(b, 20)],
    "changed mark": lambda first, a, b: [first, a, flipped(b, RECORD)],
    "changed payload": lambda first, a, b: [first, a, flipped(b, 999)],
    "changed tag": lambda first, a, b: [first, a, flipped(b, -1)],
    "dropped": lambda first, a, b: [first, b],
    "dropped payload": lambda first, a, b: [first, a[:RECORD], b],
    "repeated": lambda first, a, b: [first, a, a, b],
    "repeated payload": lambda first, a, b: [first, a, b[:RECORD] + a[RECORD:]],
    "reordered": lambda first, a, b: [first, b, a],
    "reordered payloads": lambda first, a, b: [first, a[:RECORD] + b[RECORD:], b[:RECORD] + a[RECORD:]],
    "truncated": lambda first, a, b: [first, a, b[:-1]],
    "truncated to the mark": lambda first, a, b: [first, a, b[: RECORD + 2]],
    "extended": lambda first, a, b: [first, a, b + b"\0"],
    "behind another record": lambda first, a, b: [first + a[RECORD:], a, b],
}


@pytest.mark.parametrize("fault", FAULTS)
async def test_a_fault_on_the_way_delivers_nothing_and_is_not_blamed_on_the_peer(fault: str) -> None:
    near, far = channels()
    packet = Packet(b"", (pattern(MAX_RECORD - 27 + 2 * MIN_BULK),))  # the first record, and just two bulks
    inbox = await delivered(far, FAULTS[fault](*messages_of(near, [packet])))
    assert len(inbox.packets) == (fault == "none")
    assert type(inbox.errors[0]) is LinkTruncated
    assert isinstance(inbox.errors[0].__cause__, RemoteProtocolError) == (fault != "none")


def test_a_changed_bulk_leaves_no_plaintext_and_ends_the_channel() -> None:
    near, far = channels()
    [bulk] = far.open_message(flipped(bytes(near.seal_with_bulk([[HEADER, b"x" * 999]], 0)), -1))
    out = bytearray(999)
    with pytest.raises(RemoteProtocolError):
        far.open_bulk(bulk, memoryview(out))
    assert not any(out)
    with pytest.raises(RemoteProtocolError, match="follows"):
        list(far.open_message(near.seal_message([[b"next"]])))


def test_no_key_is_used_twice() -> None:
    keys = set()
    for ends in (channels(), channels()):
        for near, far in [ends, ends[::-1]] * 25:
            message = bytes(near.seal_with_bulk([[HEADER, b"same"]], 0))
            [bulk] = far.open_message(message)
            assert isinstance(bulk, SealedBulk) and bulk.key not in message
            far.open_bulk(bulk, memoryview(bytearray(4)))
            keys |= {bytes(bulk.key), near._sending.k}
    assert len(keys) == 200


async def test_bulks_that_were_not_agreed_are_refused() -> None:
    near, far = channels()
    far.has_bulks = False
    assert not (await delivered(far, messages_of(near, [Packet(b"", (pattern(300_000),))]))).packets


@pytest.mark.parametrize(
    ("head", "sizes", "bulk"),
    [
        (0, [400_000], MIN_BULK - 1),
        (0, [2 * MAX_BULK], MAX_BULK + 1),
        (0, [200_000, 200_000], 200_000),
        (250_000, [400_000], MIN_BULK),
        (0, [3 * MAX_BULK], MIN_BULK),
        (0, [1], MIN_BULK),
    ],
    ids=["short", "long", "across buffers", "in the head", "without permission", "after its packet"],
)
def test_a_bulk_needs_a_place_that_was_admitted(head: int, sizes: list[int], bulk: int) -> None:
    writer = FrameWriter(unasked_bytes=2 * MAX_BULK)
    writer.append(Packet(bytes(head), tuple(map(pattern, sizes))))
    reader = FrameReader(LinkLimits(), lambda head, sizes: True, lambda wanted: 2 * MAX_BULK)
    reader.feed(b"".join(writer.next_record()))
    with pytest.raises(RemoteProtocolError):
        reader.feed_bulk(HEADER, bulk, lambda out: pytest.fail("it was decrypted"))


class Line(PipeEnd):
    """Carries `rate` bytes a second, once it has carried `at_once` bytes. It changes bulk number `spoiled`."""

    headroom = 3
    shows_parts = True

    def __init__(self, rate: float = 1e9, at_once: int = 0, spoiled: int = 0) -> None:
        super().__init__()
        self.rate, self.at_once, self.spoiled = rate, at_once, spoiled
        self.bulks: list[int] = []

    async def send(self, message: bytes) -> None:
        self.at_once -= len(message)
        if self.at_once < 0:
            for tenth in range(10):
                self.other.arriving = 1 + len(message) * tenth // 10 if self.shows_parts else 0
                await asyncio.sleep(len(message) / 10 / self.rate)
        self.other.arriving = 0
        self.other.put(bytes(message))

    async def send_in_place(self, buffer: memoryview) -> None:
        message = bytes(buffer[self.headroom :])
        self.bulks.append(len(message))
        await self.send(flipped(message, -999) if len(self.bulks) == self.spoiled else message)


class ProxiedLine(Line):
    """The receiver sees only whole messages."""

    shows_parts = False


@asynccontextmanager
async def linked(
    line: Line, transfers: tuple[Transfers | None, ...] = (None, None), *, padding: int = 0, has_bulks: bool = True
) -> AsyncIterator[tuple[SealedLink, Inbox]]:
    line.other = Line()
    line.other.other = line
    links = []
    for end, channel, kept in zip((line, line.other), channels(), transfers, strict=True):
        channel.has_bulks = has_bulks
        links.append(SealedLink(end, channel, LinkLimits(padding=padding), transfers=kept))
        links[-1].start(inbox := Inbox())
    try:
        yield links[0], inbox
    finally:
        for link in links:
            link.abort(LinkTruncated("the test is over"))
            await link.wait_ended()


@pytest.mark.parametrize(("padding", "has_bulks", "is_sent"), [(0, True, True), (256, True, False), (0, False, False)])
async def test_bulks_are_sent_only_if_agreed_and_without_padding(padding: int, has_bulks: bool, is_sent: bool) -> None:
    async with linked(line := Line(), padding=padding, has_bulks=has_bulks) as (near, inbox):
        near.send(packet := Packet(b"", (pattern(2_000_000),)))
        assert same((await inbox.received(1))[0], packet)
    assert bool(line.bulks) == is_sent


async def test_a_bulk_behind_the_most_records_stays_below_one_mib() -> None:
    async with linked(line := Line()) as (near, inbox):
        near.send(Packet(b"speeds the link up", (pattern(10_000_000),)))
        await inbox.received(1)
        for _ in range(MAX_RECORDS - 2):
            near.send(Packet(b"small", (pattern(1),)))
        near.send(Packet(b"model", (pattern(2_000_000),)))  # its first record, and a bulk
        await inbox.received(MAX_RECORDS)
    assert (1 << 20) - 200 < max(line.bulks) < 1 << 20


@pytest.mark.slow
@pytest.mark.parametrize(("rate", "seconds"), [(30_000, 9), (300_000, 0.9), (1_000_000, 0.5)])
async def test_a_vote_does_not_wait_long_behind_a_model_on_a_slow_link(rate: int, seconds: float) -> None:
    """It waits for the message under way, and for the rest of its own."""
    async with linked(line := Line(rate)) as (near, inbox):
        near.send(Packet(b"model", (pattern(10_000_000),)))
        for count in range(1, 19):
            near.send(Packet(b"vote"))
            await asyncio.sleep(seconds)
            assert [packet.head for packet in inbox.packets] == [b"vote"] * count
    assert bool(line.bulks) == (rate > 500_000)


@pytest.mark.slow
async def test_a_vote_does_not_share_its_message_with_a_bulk() -> None:
    async with linked(Line(1e6)) as (near, inbox):
        near.send(Packet(b"model", (pattern(10_000_000),)))
        await asyncio.sleep(8)
        near.send(Packet(b"vote"))
        await asyncio.sleep(0.25)  # for the bulk under way
        assert [packet.head for packet in inbox.packets] == [b"vote"]


@pytest.mark.slow
async def test_a_packet_of_small_tensors_gets_its_share_beside_bulks() -> None:
    """A quarter of the line takes 4 s, and the wait for a turn 2 s. One ordinary record in each turn took 22 s."""
    async with linked(Line(2e6)) as (near, inbox):
        for model in [pattern(20_000_000)] * 3:
            near.send(Packet(b"model", (model,)))
        await asyncio.sleep(5)
        near.send(Packet(b"small", (pattern(100_000),) * 20))
        await asyncio.sleep(7)
        assert [packet.head for packet in inbox.packets] == [b"small"]


@pytest.mark.slow
@pytest.mark.parametrize("kind", [Line, ProxiedLine])
@pytest.mark.parametrize(("rate", "is_enough"), [(17_000, True), (5_000, False)])
async def test_a_bulk_may_trickle_in_at_the_lowest_allowed_rate(rate: int, is_enough: bool, kind: type[Line]) -> None:
    async with linked(line := kind(rate, at_once=10_000_000)) as (near, inbox):
        near.send(Packet(b"model", (pattern(12_000_000),)))
        await asyncio.sleep(200)
        assert line.bulks[-1] > 0.99 * MAX_BULK
        assert len(inbox.packets) == is_enough
        assert [type(error) for error in inbox.errors] == ([] if is_enough else [RemoteProtocolError])


@pytest.mark.parametrize("has_bulks", [True, False])
async def test_the_next_link_continues_a_transfer_before_its_changed_bulk(has_bulks: bool) -> None:
    transfers = Transfers(), Transfers()
    packet = Packet(b"model", (pattern(3_000_000), pattern(500_000, 1)))
    async with linked(Line(spoiled=3), transfers) as (near, inbox):
        near.send(packet)
        await inbox.closed()
    async with linked(Line(), transfers, has_bulks=has_bulks) as (near, inbox):
        near.send(packet)
        assert same((await inbox.received(1))[0], packet)
        assert near.statistics.bytes_sent < 2_300_000
