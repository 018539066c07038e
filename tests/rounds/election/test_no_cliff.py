"""Among peers on slow links, a round with less to send is never much slower, whichever way its sum takes."""

import pytest

from p2pfl.node.events import RoundEnded
from p2pfl.sim.network import NetworkSpec
from p2pfl.sums.sliced.slicing import is_worth_slicing
from tests.rounds.election.peers import peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
WAYS = {
    "masked": ({"privacy": "secagg+consistency"}, {}),
    "plain": ({}, {}),
    "8 bits": ({}, {"compress": {"up": {"values": "uniform", "bits": 8}}}),
    "top-k": ({}, {"compress": {"up": {"select": "top-k", "fraction": 0.01}}}),
}


def seconds(n, hidden, latency_ms, course, tables):
    network = NetworkSpec(latency_ms=latency_ms, uplink_mbps=10, downlink_mbps=10, coordinator_mbps=10)
    tables = {"model": {"name": "mlp", "hidden": [hidden]}, "train": {"steps": 1}, **tables}
    run = peers("fedavg", n, tables, network, rounds=2, evaluate="none", **course).run()
    before, last = (at for at, _, event in run.events if isinstance(event, RoundEnded))
    return last - before


def first_sliced(n):
    """The narrowest hidden layer whose model is added by slices."""
    return next(hidden for hidden in range(1, 4000) if is_worth_slicing(n, 4 * (75 * hidden + 10)))


@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize(("n", "latency_ms"), [(4, 25), full(3, 1), full(8, 1), full(8, 100), full(16, 25)])
def test_a_model_just_below_the_size_for_slices_is_hardly_slower(way, n, latency_ms):
    below, above = (seconds(n, first_sliced(n) + more, latency_ms, *WAYS[way]) for more in (-2, 1))
    assert below < above + 0.15


def test_updates_that_go_to_every_peer_are_no_slower_than_larger_ones_in_slices():
    exchanged, sliced = (
        seconds(4, 1000, 1, {}, {"compress": {"up": {"select": "top-k", "fraction": fraction}}})
        for fraction in (0.35, 0.5)
    )
    assert exchanged < 1.04 * sliced
