"""The ranges of a sum cover all members, and show no more of one member than powers of two."""

import numpy as np
import pytest

from p2pfl.errors import AggregationAborted, RemoteProtocolError
from p2pfl.sums.encoding import unpacked_ranges
from p2pfl.sums.protocols.ranges import blur, masked_extents, total_ranges
from tests.sums.session import play


def shared(n=6, **terms):
    session = play(n, **terms)
    session.run("share")
    return session, list(session.clients.values())


def extents_of(seat):
    return np.array([100.0 * (seat + 1), 0.0, 3.0 * 4**seat, 1e-30])


def measured(clients, members):
    return [clients[seat].measure(members, extents_of(seat)) for seat in members]


@pytest.mark.parametrize("members", [[0, 1, 2, 3, 4, 5], [0, 1, 2, 4, 5]])
def test_the_ranges_are_between_the_totals_and_twice_as_much(members):
    ranges = unpacked_ranges(total_ranges(measured(shared()[1], members), 4))
    totals = sum(map(extents_of, members))
    assert (ranges >= totals).all() and ranges[0] < 1.01 * totals[0] and ranges[1] == 0 and ranges[2] < 2.02 * totals[2]


@pytest.mark.slow
def test_neighbours_in_a_sparse_graph_are_enough():
    session, clients = shared(120, dropouts=0.05)
    assert session.server.roster.plan.degree < 119
    summands = [client.measure(range(120), np.array([1.0, 3.0])) for client in clients]
    assert unpacked_ranges(total_ranges(summands, 2)).tolist() == [120, 480]


def test_a_sum_without_one_of_its_members_is_noise():
    with pytest.raises(RemoteProtocolError, match="do not cancel"):
        total_ranges(measured(shared()[1], range(6))[1:], 4)


def test_summands_for_different_members_do_not_cancel():
    _, clients = shared()
    mixed = [*measured(clients, range(6))[:1], *measured(clients, range(1, 6))]
    with pytest.raises(RemoteProtocolError, match="do not cancel"):
        total_ranges(mixed, 4)


def test_a_summand_shows_only_the_power_of_two():
    client = shared()[1][0]
    small, large, larger = (client.measure(range(6), np.array([5.0, each])) for each in (4.1, 7.9, 8.1))
    assert small == large != larger


def test_a_member_blurs_only_once_under_the_same_masks():
    client = shared()[1][0]
    first, second = (client.measure(range(6), extents_of(0), blur(seed, 4)) for seed in (b"one", b"other"))
    assert first == second


def test_the_last_bits_of_a_blurred_summand_do_not_show_its_size():
    """The leader has the total with all bits, and it would end with the zeros of the smallest summand."""
    summand = masked_extents(np.full(50, 3.0), "me", {}, b"", blur(b"seed", 50))
    assert 10 < sum(byte % 2 for byte in summand[::24]) < 40


@pytest.mark.parametrize("members", [[0, 1], [0, 1, 2], [1, 2, 3, 4, 5]])
def test_a_member_does_not_measure_among_too_few_or_outside(members):
    with pytest.raises(AggregationAborted, match="too few"):
        shared()[1][0].measure(members, extents_of(0))


@pytest.mark.parametrize("extent", [np.inf, np.nan, 1e31])
def test_a_diverged_update_is_not_added(extent):
    with pytest.raises(AggregationAborted, match="diverged"):
        masked_extents(np.array([1.0, extent]), "me", {}, b"")


def test_masks_do_not_cancel_if_one_client_was_told_other_ranges():
    """Otherwise a server could round the updates of all other clients to zero."""
    for told_first, cancels in ((b"same", True), (b"finer", False)):
        session, clients = shared()
        session.server.roster.ranges = b"same"
        session.ranges = dict.fromkeys(session.clients, b"same") | {clients[0].me: told_first}
        session.mask()
        session.confirm()
        assert np.array_equal(session.reveal(), session.clear()) == cancels
