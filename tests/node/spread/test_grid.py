"""The ways of the pieces reach everybody, and burden nobody much more than the others."""

import pytest

from p2pfl.errors import ImpossibleValue
from p2pfl.node.spread.grid import SpreadGrid, check_runs, numbers_in, runs_of


@pytest.mark.parametrize("count", [1, 2, 3, 16, 17, 31, 127])
def test_each_piece_reaches_each_seat_in_three_hops_and_nobody_sends_much(count):
    seats = list(range(3, 3 + 2 * count, 2))
    grid = SpreadGrid(seats, b"a hash")
    for piece, head in enumerate(grid.heads):
        assert grid.sources(head)[piece] is None
        second = grid.targets(head)
        third = [(seat, target) for seat in second if grid.column(seat) == piece for target in grid.targets(seat)]
        hops = [*((head, seat) for seat in second), *third]
        assert sorted([head, *(target for _, target in hops)]) == seats
        assert all(grid.sources(target)[piece] == source for source, target in hops)
    assert max(len(grid.targets(seat)) for seat in seats) <= 2 * grid.width


def test_the_heads_change_with_the_request():
    assert len({SpreadGrid(range(100), bytes([number])).heads[0] for number in range(5)}) == 5


def test_seats_without_gaps_are_one_run():
    assert runs_of([9, 2, 3, 1, 7]) == [(1, 4), (7, 8), (9, 10)]
    assert numbers_in(runs_of([9, 2, 3, 1, 7])) == [1, 2, 3, 7, 9]
    check_runs(runs_of([9, 2, 3, 1, 7]))


@pytest.mark.parametrize("runs", [[(3, 3)], [(4, 2)], [(-1, 2)], [(0, 4), (2, 6)], [(0, 1 << 40)]])
def test_runs_that_no_group_has_are_refused(runs):
    with pytest.raises(ImpossibleValue):
        check_runs(runs)
