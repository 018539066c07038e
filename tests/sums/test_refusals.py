"""A member refuses sums that its pledges or its policy forbid, and messages and totals that cannot be right."""

import errno
from types import SimpleNamespace

import msgspec
import numpy as np
import pytest

from p2pfl.errors import AggregationAborted, JournalError, RemoteProtocolError
from p2pfl.sums.exact.messages import PosedQuestion, bulk
from p2pfl.sums.masked.member import SessionOutdated, SumMember
from p2pfl.sums.masked.pledges import MaskedFor, Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord
from p2pfl.sums.vectors import tensors_of, words_of
from tests.sums.session import terms
from tests.sums.trees.sums import LARGE, masked_sum


async def test_a_value_whose_sum_was_revealed_enters_no_other():
    pledges = Pledges(None, SiteMinimums())
    pledges.begin("value")
    await pledges.reveal("value", "session")
    with pytest.raises(AggregationAborted):
        pledges.begin("value")
    pledges.begin("another value")


async def test_of_two_runs_with_one_value_only_the_first_reveals(tmp_path):
    first, second = (Pledges(None, SiteMinimums(record=SumRecord(tmp_path / "sums", run))) for run in "ab")
    first.begin("value")
    second.begin("value")
    await first.reveal("value", "one session")
    with pytest.raises(AggregationAborted):
        await second.reveal("value", "another session")
    assert not second.revealed_session


def test_a_minority_gets_no_value_that_the_others_may_have_unmasked():
    pledges = Pledges(None, SiteMinimums())
    pledges.note_masked("needed", MaskedFor(0, is_dispensable=False), outlives_process=False)
    pledges.note_masked("dispensable", MaskedFor(0, is_dispensable=True), outlives_process=False)
    pledges.enter_minority("needed")
    with pytest.raises(AggregationAborted, match="may have unmasked"):
        pledges.enter_minority("dispensable")
    assert pledges.is_used("dispensable") and not pledges.is_used("needed")


async def test_a_record_that_cannot_be_flushed_is_named(tmp_path, monkeypatch):
    def fail(path):
        raise OSError(errno.EIO, "the disk fails")

    record = SumRecord(tmp_path / "the.sums", "run")
    monkeypatch.setattr("p2pfl.sums.sum_record.sync", fail)
    with pytest.raises(JournalError, match=r"the\.sums"):
        await record.flush()


def test_a_site_that_needs_masks_joins_no_plain_sum_and_none_with_too_few_rows():
    minimums = SiteMinimums(needs_masks=True, min_rows=10)
    minimums.admit("abc", rows=10)
    with pytest.raises(AggregationAborted, match="only to a masked sum"):
        minimums.admit("abc", masked=False)
    with pytest.raises(AggregationAborted, match="min_rows"):
        minimums.admit("abc", rows=9)


def test_a_member_serves_only_the_leader_of_its_present_session():
    member = SumMember(Pledges(None, SiteMinimums()))
    client = SimpleNamespace(session=SimpleNamespace(nonce="session"))
    member._pledge = pledge = SimpleNamespace(client=client, leader="leader")
    assert member._still(member._asked(SimpleNamespace(id="leader"), "session")) is client
    with pytest.raises(SessionOutdated, match="another node"):
        member._asked(SimpleNamespace(id="other"), "session")
    member._pledge = None
    with pytest.raises(SessionOutdated, match="has left"):
        member._still(pledge)


async def test_a_member_measures_nothing_for_a_sum_with_a_public_scale():
    class PublicScale(SumMember):
        _finds_ranges = False

    with pytest.raises(AggregationAborted, match="scale is public"):
        await PublicScale(Pledges(None, SiteMinimums())).measure_extents(None, None)


def test_a_vector_must_have_the_agreed_size():
    ring = terms(3).ring
    with pytest.raises(RemoteProtocolError, match="the agreed tensors"):
        words_of(tensors_of(np.zeros(3, ring.dtype)), ring, 4)


@pytest.mark.parametrize(
    ("tensors", "said"),
    [
        (tensors_of(np.zeros(3, np.uint32)), "other tensors"),
        (bulk(b"\xc1"), "malformed"),
        (bulk(msgspec.msgpack.encode(PosedQuestion(b"", known=-1))), "negative length"),
    ],
    ids=["tensors", "bytes", "history"],
)
def test_a_malformed_question_for_an_exact_sum_is_refused(tensors, said):
    with pytest.raises(RemoteProtocolError, match=said):
        PosedQuestion.of(tensors)


def last_raised_by(amount):
    def spoil(total):
        total[-1:] += np.uint32(amount)
        return total

    return spoil


def without_weight(total):
    total[masked_sum([1.0] * 3, [1.0] * 3).encoding._weight_words] = 0
    return total


@pytest.mark.parametrize(
    ("size", "spoil", "said"),
    [(1, without_weight, "the weights of the sum"), (LARGE, last_raised_by(2**31), "the sum exceeds its range")],
    ids=["weight", "entry"],
)
def test_a_total_beyond_its_range_is_refused(size, spoil, said):
    trees = [np.full(size, value, np.float32) for value in (1, 2, 3)]
    with pytest.raises(RemoteProtocolError, match=said):
        masked_sum(trees, [1.0] * 3, np.zeros(size, np.float32), spoil=spoil)


def test_a_total_of_equal_values_must_divide_by_their_number():
    trees = [np.ones(3, np.float32)] * 3
    with pytest.raises(RemoteProtocolError, match="not equal everywhere"):
        masked_sum(trees, [1.0] * 3, spoil=last_raised_by(1))
