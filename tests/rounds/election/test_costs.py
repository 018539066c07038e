"""The bytes and the virtual time of a round among peers, beside those of a star; see benchmarks/among_peers.py."""

import pytest

from p2pfl.sums.sliced import slicer
from tests.benchmarks.among_peers import cost
from tests.benchmarks.large_groups import load
from tests.sweeps import full

pytestmark = pytest.mark.slow
SMALLER = 20  # than the benchmark's model, on links that are so many times slower


@pytest.mark.parametrize("privacy", ["plain", "secagg"])
def test_eight_peers_need_a_quarter_of_the_time_of_a_star(privacy: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(slicer, "_TURN_SECONDS", slicer._TURN_SECONDS * SMALLER)  # small messages are slower too
    among, star = (cost(each, privacy, 8, 10_000_000 // SMALLER, 100 / SMALLER) for each in ("elect", "fixed"))
    assert among.models <= 2.3 and star.models == pytest.approx(7, rel=0.01)
    assert among.seconds <= 0.25 * star.seconds


@pytest.mark.parametrize("privacy", [full("plain"), "secagg"])
def test_the_busiest_of_32_peers_sends_about_two_models(privacy: str) -> None:
    # Keys, checksums and the held sum do not shrink with the model. Here they are 0.4 of this small one.
    assert cost("elect", privacy, 32, 1_000_000).models <= 2.4


@pytest.mark.parametrize("peers", [32, full(128)])
def test_no_peer_of_a_large_group_sends_three_times_the_median(peers: int) -> None:
    assert load(peers).skew <= 3
