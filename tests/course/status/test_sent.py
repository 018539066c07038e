"""The summary of what has left a host."""

from pathlib import Path

import msgspec

from p2pfl.course.status.sent import SentRecord
from p2pfl.host.monitoring.status import PrivacyAnswer
from p2pfl.journal.sent import SENT, SentItem
from p2pfl.wire.reveals import Reveals


def answer_to(folder: Path, *sent: tuple[Reveals, str]) -> PrivacyAnswer:
    items = (SentItem(time=at, round=7, what=kind.value, to=[to], bytes=1) for at, (kind, to) in enumerate(sent))
    (folder / SENT).write_bytes(msgspec.json.Encoder().encode_lines(items))
    record = SentRecord()
    record.recall(folder)
    return record.answer(may_show_rows=False)


def test_a_site_that_returns_is_one_recipient(tmp_path):
    returning = [(Reveals.COURSE, "zjenoacyda"), (Reveals.FIRST_MODEL, "zjenoacyda")]
    assert answer_to(tmp_path, *returning, (Reveals.COMMON_MODEL, "seat 1")).detail.startswith("To seat 1, ")


def test_the_kinds_are_a_list_with_commas(tmp_path):
    kinds = (Reveals.DESCRIPTION, Reveals.FIRST_MODEL, Reveals.MASKED_UPDATE, Reveals.MASKED_SUMS)
    answer = answer_to(tmp_path, *((kind, "seat 0") for kind in kinds)).answer
    assert answer == "1 description, 1 first model, 1 masked update and masked sums"


def test_the_size_says_that_it_counts_repetitions(tmp_path):
    detail = answer_to(tmp_path, *[(Reveals.OWN_MODEL, "seat 0")] * 3).detail
    assert detail.startswith("To seat 0, 3 ") and "repeated attempt" in detail
