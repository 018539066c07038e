"""A stall is forgotten, and rare work that comes again is not."""

import msgspec
import pytest

from p2pfl.node.waits.lateness import CallPace, MemberPace, allowed_seconds
from p2pfl.node.waits.pace import PaceSummary

with_restarts = pytest.mark.parametrize("life", [10_000, 12], ids=["one process", "frequent restarts"])


def limits(long, rounds, life):
    """The limit before each round. `long`: the times other than 10 s, by round. `life`: the rounds of a process."""
    pace, saved, found = MemberPace(), PaceSummary(), []
    for round in range(rounds):
        if round % life == 0:
            pace = msgspec.json.decode(msgspec.json.encode(saved), type=PaceSummary).pace
        found.append(allowed_seconds(pace.summary, "train", 10))
        pace = pace.after("train", long.get(round, 10))
        saved = saved.updated(pace, "")
    return found


@with_restarts
def test_one_stall_fades(life):
    found = limits({6: 1800}, 36, life)
    assert (found[6], found[7], found[-1]) == (100, 18_000, 120)


@with_restarts
@pytest.mark.parametrize(("every", "late"), [(10, [10]), (50, [50, 100])])
def test_regular_long_work_is_waited_for_until_it_stays_away(every, late, life):
    long = {every * number: 1800 + number for number in range(1, 20)}
    found = limits(long, 23 * every, life)
    assert [round for round, seconds in long.items() if seconds > found[round]] == late
    assert found[-1] == 120


def test_a_stall_neither_hides_regular_work_nor_lives_on_through_it():
    assert limits({6: 200_000, 50: 900, 100: 900}, 150, 10_000)[-1] == 1800


@pytest.mark.parametrize("call", ["train", "of an earlier loop"])
def test_a_stall_that_an_earlier_release_has_stored_fades(call):
    pace = MemberPace({call: CallPace(9, (1800,), 1800)})
    for _ in range(65):
        pace = pace.after("train", 10)
    assert allowed_seconds(pace, "train", 10) == (120 if call == "train" else 100)
