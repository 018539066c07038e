"""The record of sums belongs to the data, not to a run."""

import time
from pathlib import Path

import pytest

from p2pfl.errors import AggregationAborted, JournalError, SessionsExceeded
from p2pfl.sums.sum_record import SumRecord


def test_sums_of_all_runs_count_for_an_hour(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    file, now = tmp_path / "new" / "sums", time.time()
    for run in "ab":
        SumRecord(file, run, "me").begin(2)
    with pytest.raises(AggregationAborted, match="sessions_per_hour"):
        SumRecord(file, "c", "me with another key").begin(2)
    monkeypatch.setattr(time, "time", lambda: now + 3700)
    SumRecord(file, "c", "me").begin(2)
    assert file.stat().st_mode & 0o077 == 0


def test_a_model_is_used_once_but_other_nodes_of_the_run_have_other_data(tmp_path: Path) -> None:
    own, other, later = (SumRecord(tmp_path / "sums", *each) for each in (("a", "me"), ("a", "you"), ("b", "me")))
    assert own.use("model") and not own.use("model")
    assert not other.is_used("model") and other.use("model")
    assert later.is_used("model") and not later.use("model") and not later.is_used("another")


def test_a_cut_line_is_dropped_and_damage_stops_all_sums(tmp_path: Path) -> None:
    file = tmp_path / "sums"
    SumRecord(file, "a", "me").use("first")
    file.write_bytes(file.read_bytes() + b'{"run":"a","no')
    SumRecord(file, "b", "me").use("second")
    assert all(map(SumRecord(file, "c", "me").is_used, ("first", "second")))
    file.write_bytes(b"x" + file.read_bytes())
    with pytest.raises(JournalError, match="sums"):
        SumRecord(file, "d", "me")


@pytest.mark.parametrize("limit", [0, 30])
def test_a_short_record_has_the_last_sums_and_the_unended_ones_and_keeps_its_limit(tmp_path, monkeypatch, limit):
    monkeypatch.setattr("p2pfl.sums.sum_record._SHORT_LINES", 10)
    path = tmp_path / "courses.sums"
    record = SumRecord(path, "run", is_short=True)
    assert record.use("unended")
    for number in range(30):
        record.begin(limit, durable=False)
        assert record.use(str(number), "session", durable=False)
        restarted = SumRecord(path, "run", is_short=True)
        assert all(restarted.is_used(str(each)) for each in range(max(0, number - 4), number + 1))
    assert record.is_used("unended") and restarted.is_used("unended")
    if limit:
        with pytest.raises(SessionsExceeded):
            restarted.begin(limit)
    else:
        assert sum(len(file.read_bytes().splitlines()) for file in tmp_path.iterdir()) <= 22
