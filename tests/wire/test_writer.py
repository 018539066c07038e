import pytest

from p2pfl.errors import RemoteProtocolError
from p2pfl.wire.frame import ABORT, ASK, FIRST, LAST, MAX_RECORD, NEXT, Have, NotTaken
from p2pfl.wire.packet import Packet
from p2pfl.wire.writer import FrameWriter
from tests.wire.test_frame import pattern, records_of


def test_who_has_enough_under_way_asks_before_it_sends_more() -> None:
    writer = FrameWriter(unasked_bytes=200_000)
    sent = [Packet(b"", (pattern(size),)) for size in (150_000, 60_000, 300_000, 50_000)]
    for packet in sent:
        writer.append(packet)
    kinds = [record[0] for record in records_of(writer)]
    assert kinds == [FIRST, ASK, ASK, FIRST, NEXT, LAST]
    assert writer.queued == 360_000
    writer.go_on(Have(1, 0))
    with pytest.raises(RemoteProtocolError, match="packet 1, which does not wait"):
        writer.go_on(Have(1, 0))
    assert writer.give_up(NotTaken(2, 200_000, agreeable=True)) is sent[2]
    assert [record[0] for record in records_of(writer)] == [ABORT, LAST]
    writer.append(Packet(b"", (pattern(200_000),)))
    assert records_of(writer)[0][0] == FIRST, "nothing is under way any more"
    with pytest.raises(RemoteProtocolError):
        writer.give_up(NotTaken(2, 200_000, agreeable=True))


def test_control_goes_before_bulk_and_bulk_takes_turns() -> None:
    writer = FrameWriter()
    bulk = [Packet(b"%d" % n, (pattern(3 * MAX_RECORD, n),)) for n in range(2)]
    for packet in bulk:
        writer.append(packet)
    head = b"".join(writer.next_record() or ())
    writer.append(Packet(b"control"))
    assert b"".join(writer.next_record() or ()).endswith(b"control")
    streams = [head[1:5]] + [record[1:5] for record in records_of(writer)]
    assert streams[0::2] == [streams[0]] * len(streams[0::2])
    assert streams[1::2] == [streams[1]] * len(streams[1::2])
    assert streams[0] != streams[1]
