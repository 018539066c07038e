from collections import Counter

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.errors import RemoteProtocolError
from p2pfl.rounds.gossip.activity_view import ActivityView, SharedView, sampled

MOST = 9
deeds = st.lists(st.tuples(st.sampled_from(["note", "join", "leave"]), st.integers(0, MOST)), max_size=12)


def view(own, done=()) -> ActivityView:
    """The view of a node that has done this."""
    found = ActivityView(4, own)
    for name, round in done:
        found.leave(own) if name == "leave" else getattr(found, name)(own, round)
    return found


@pytest.mark.slow
@given(deeds, deeds)
def test_views_merge_in_any_order_and_however_often(a, b):
    one, other, told = view(3), view(3), [(view(0, a).seen, 0), (view(1, b).seen, 1)]
    for seen, teller in told:
        one.merge(seen, teller, MOST)
    for seen, teller in (*reversed(told), *told):
        other.merge(seen, teller, MOST)
    assert one.seen == other.seen
    assert one.round == max(seen.rounds[teller] for seen, teller in told)


def test_only_a_node_itself_says_that_it_has_left():
    there, liar = ActivityView(3, own=0), ActivityView(3, own=2)
    liar.leave(1)
    assert not there.merge(liar.seen, 2, MOST)
    assert there.active(0, 0) == [0, 1, 2]
    left = ActivityView(3, own=1)
    left.leave(1)
    there.merge(left.seen, 1, MOST)
    assert there.active(0, 0) == [0, 2]


def test_a_node_that_has_forgotten_that_it_had_left_says_that_it_is_there():
    others, back = ActivityView(3, own=0), ActivityView(3, own=1)
    others.merge(SharedView((0, 0, 0), (1, 2, 1)), 1, MOST)
    assert back.merge(others.seen, 0, MOST) and not back.merge(others.seen, 0, MOST)
    others.merge(back.seen, 1, MOST)
    assert others.active(0, 0) == [0, 1, 2]


def test_no_false_number_keeps_a_node_from_leaving():
    there, others = ActivityView(3, own=1), ActivityView(3, own=0)
    there.merge(SharedView((0, 0, 0), (1, 1 << 20, 1)), 2, MOST)
    there.leave(1)
    others.merge(there.seen, 1, MOST)
    assert others.active(0, 0) == [0, 2]


def test_who_has_left_is_away_until_it_joins_again_whatever_was_heard_before():
    there = ActivityView(3, own=1)
    before = there.seen
    there.note(1, 4)
    there.leave(1)
    there.leave(1)
    there.merge(before, 0, MOST)
    assert there.active(5, 0) == [0, 2] and there.seen.presence == (1, 2, 1)
    there.join(1, 5)
    assert there.active(5, 0) == [0, 1, 2] and there.seen == SharedView((0, 5, 0), (1, 3, 1))


def test_who_did_nothing_for_long_is_not_active():
    there = ActivityView(3, own=0)
    there.note(1, 4)
    there.note(1, 2)
    assert there.active(6, 2) == [1] and there.active(7, 2) == [] and there.active(7, 0) == [0, 1, 2]


@pytest.mark.parametrize(
    "seen",
    [
        SharedView((0, 0), (1, 1)),
        SharedView((0, 0, 0), (1, 1)),
        SharedView((0, 10, 0), (1, 1, 1)),
        SharedView((0, 0, 0), (1, -1, 1)),
        SharedView((0, 0, 0), (1, 2 << 20, 1)),
    ],
)
def test_what_is_no_view_of_these_seats_is_refused(seen):
    with pytest.raises(RemoteProtocolError, match="3 seats and 10 rounds"):
        ActivityView(3, own=0).merge(seen, 1, MOST)


@pytest.mark.slow
def test_everybody_is_sampled_about_as_often():
    """Binomial: of 1000 rounds with a tenth of all, each is in 100, with a deviation of 9.5."""
    load = Counter(seat for round in range(1000) for seat in sampled(range(100), round)[:10])
    assert sum(load.values()) == 10_000 and len(load) == 100
    assert min(load.values()) >= 70 and max(load.values()) <= 130
    assert sum((count - 100) ** 2 for count in load.values()) / 100 == pytest.approx(90, rel=0.35)


def test_who_goes_moves_nobody_else():
    assert [seat for seat in sampled(range(9), 3) if seat != 4] == list(sampled([0, 1, 2, 3, 5, 6, 7, 8], 3))
