"""The news of who is missing in a pooled result; tests/script/course_backend/test_events.py has whole runs."""

from types import SimpleNamespace

from p2pfl.peer_protocol.calls.incomplete import MissingCallers, SeatsMissing
from p2pfl.peer_protocol.status.absences import AbsenceWatch
from p2pfl.peer_protocol.status.notices import ResultIncomplete


def test_a_site_is_named_once_for_each_absence():
    told = []
    watch = AbsenceWatch(SimpleNamespace(emit=told.append))
    for missing in ("a", "a", "ab", "", "a"):
        watch.note("group.sum", list(missing))
    assert told == [ResultIncomplete("group.sum", (name,)) for name in "aba"]


def test_only_the_leaders_news_of_that_very_result_counts():
    consensus = SimpleNamespace(seats={"a": 0, "b": 1, "c": 2, "d": 3}, leadership=SimpleNamespace(seat=0))
    callers = MissingCallers(None, consensus)
    result = SimpleNamespace(version=5, seats=(0, 1, 2))
    callers.hear(SeatsMissing(5, (3,)), SimpleNamespace(id="b"))
    assert callers.missing_in(result) == set()
    callers.hear(SeatsMissing(4, (3,)), SimpleNamespace(id="a"))
    assert callers.missing_in(result) == set()
    callers.hear(SeatsMissing(5, (2, 3)), SimpleNamespace(id="a"))
    assert callers.missing_in(result) == {"d"}
