"""One packet on its way: it can be told from others, held back, and gone on with at any byte."""

from blake3 import blake3
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.wire.packet import Packet
from p2pfl.wire.transfer import (
    LARGE_PACKET,
    IncomingPacket,
    OutgoingPacket,
    PartOffer,
    Prefix,
    ReceivedPart,
    prefixes_of,
)

NAME = Prefix(bytes(32), 1)
sizes = st.lists(st.integers(0, 5), min_size=1, max_size=6).filter(any)


def buffers_of(sizes: list[int]) -> tuple[memoryview, ...]:
    payload = memoryview(bytes(range(100)))
    return tuple(payload[sum(sizes[:n]) : sum(sizes[: n + 1])] for n in range(len(sizes)))


def all_of(outgoing: OutgoingPacket, room: int) -> bytes:
    record: list[bytes | memoryview] = []
    while outgoing.ready:
        outgoing.fill(record, room)
    assert all(record), "no empty pieces"
    return b"".join(record)


@given(st.binary(max_size=8), sizes, st.integers(1, 9))
def test_payload_leaves_in_order_in_pieces_of_any_size(head: bytes, sizes: list[int], room: int) -> None:
    outgoing = OutgoingPacket(Packet(head, buffers_of(sizes)))
    assert all_of(outgoing, room) == head + bytes(range(sum(sizes)))
    assert outgoing.left == 0


@given(st.binary(max_size=8), sizes, st.integers(1, 9), st.data())
def test_held_back_the_head_leaves_and_then_what_is_missing(
    head: bytes, sizes: list[int], room: int, data: st.DataObject
) -> None:
    outgoing = OutgoingPacket(Packet(head, buffers_of(sizes)))
    outgoing.hold()
    assert all_of(outgoing, room) == head
    received = data.draw(st.integers(0, sum(sizes) - 1))
    outgoing.go_on(received)
    assert outgoing.left == sum(sizes) - received
    assert all_of(outgoing, room) == bytes(range(received, sum(sizes)))


@given(st.binary(max_size=8), sizes, st.integers(1, 9), st.data())
def test_any_part_is_gone_on_with(head: bytes, sizes: list[int], room: int, data: st.DataObject) -> None:
    received = data.draw(st.integers(0, sum(sizes) - 1))
    payload = bytes(range(sum(sizes)))
    kept = ReceivedPart(tuple(memoryview(bytearray(buffer)) for buffer in buffers_of(sizes)), received)
    flat = [(buffer, at) for buffer in kept.buffers for at in range(buffer.nbytes)]
    for buffer, at in flat[received:]:
        buffer[at] = 255  # it has not arrived
    incoming = IncomingPacket(3, len(head), tuple(sizes), NAME, asked=True)
    for at in range(0, len(head), room):
        incoming.write(memoryview(head)[at : at + room], lambda incoming: None)
        assert incoming.ready == max(0, len(head) - at - room)
    assert not incoming.admitted
    incoming.begin(kept)
    assert (incoming.left, incoming.ready) == (sum(sizes) - received,) * 2
    for at in range(received, len(payload), room):
        incoming.write(memoryview(payload)[at : at + room], lambda incoming: None)
    packet = incoming.packet()
    assert (packet.head, b"".join(packet.buffers)) == (head, payload)
    assert [buffer.nbytes for buffer in packet.buffers] == sizes
    assert incoming.received == len(head) + len(payload) - received, "progress is what came on this link"
    assert incoming.reserved == len(head) + len(payload)


def test_what_a_packet_leaves_behind() -> None:
    incoming = IncomingPacket(0, 2, (LARGE_PACKET,))
    for payload, left in ((b"h", None), (b"h", None), (bytes(70), 70), (bytes(30), 100)):
        incoming.write(memoryview(payload), lambda incoming: None)
        partial = incoming.partial
        assert (partial and partial.received) == left
    assert partial is not None
    assert partial.sizes == (LARGE_PACKET,)
    small = IncomingPacket(0, 0, (LARGE_PACKET - 1,))
    small.write(memoryview(bytes(100)), lambda incoming: None)
    assert small.partial is None


@given(sizes, st.lists(st.integers(1, 40)))
def test_prefixes_are_hashes_of_the_joined_buffers(sizes: list[int], lengths: list[int]) -> None:
    def hashed(length: int) -> Prefix:
        return Prefix(blake3(bytes(range(length)), derive_key_context="p2pfl transfer").digest(), length)

    expected = [hashed(length) for length in sorted(set(lengths)) if length <= sum(sizes)]
    assert list(prefixes_of(buffers_of(sizes), lengths)) == expected


def test_a_part_offers_all_that_has_arrived() -> None:
    part = ReceivedPart(buffers_of([4, 6]), 3)
    for received in (3, 7):
        part.received = received
        assert part.offer() == PartOffer(10, *prefixes_of(buffers_of([10]), [received]))
        assert not part.offer().is_whole


def test_a_whole_packet_is_kept_as_it_arrived() -> None:
    memory = bytearray(range(10))
    part = ReceivedPart.of_whole(Packet(b"head", (memoryview(memory),)), None)
    memory[0] = 99
    assert part.offer() == PartOffer(10, *prefixes_of(buffers_of([10]), [9]))
    assert part.is_whole
    assert part.offer().is_whole
