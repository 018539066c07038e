"""Each pair of features works, leaves the traces of both and learns, or is refused when the course is read."""

from functools import cache
from itertools import combinations

import pytest
import torch

import p2pfl
from tests.matrix.features import FEATURES, refusal, tables
from tests.sweeps import sweep

pytestmark = pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")
PAIRS = [pair for pair in combinations(FEATURES, 2) if tables(*pair)]


@cache
def run(*names):
    events = set()
    return p2pfl.simulate(tables(*names), told=lambda _, seat, event: events.add(type(event).__name__)), events


def has_trace(name, other):
    """Whether a feature changes the course that has only the other one."""
    (both, events), (without, earlier) = run(*sorted((name, other))), run(other)
    match FEATURES[name].trace:
        case "model":
            return not torch.allclose(both.params, without.params, atol=1e-3)
        case "personal":
            return bool(both.own)
        case "traffic":
            return both.bytes != without.bytes
        case "metrics":
            return "client_accuracy" in both.rounds[-1].metrics
        case "rounds":
            return len(both.rounds) < len(without.rounds)
        case kinds:
            return not (events - earlier).isdisjoint(kinds.split())


@pytest.mark.parametrize("pair", sweep(PAIRS, PAIRS[::12]), ids=" + ".join)
def test_a_pair_works_or_is_refused(pair):
    """The manual's grid says which of the two, and tests/test_docs.py fails if that changes."""
    if message := refusal(*pair):
        settings = {setting for name in pair for setting in FEATURES[name].settings}
        assert any(each in message for each in (*settings, "[compress]", "course.robust"))
        return
    outcome, _ = run(*sorted(pair))
    assert outcome.rounds[-1].metrics["accuracy"] > 0.4  # guessing gives 0.1
    for name, other in (pair, pair[::-1]):
        assert tables(name, other) == tables(other) or has_trace(name, other), f"{name} is ignored"


@pytest.mark.parametrize("name", sweep(FEATURES, ["distributed noise"]))
def test_a_trace_is_no_chance(name):
    again, (first, _) = p2pfl.simulate(tables(name)), run(name)
    assert torch.allclose(again.params, first.params, atol=1e-4) and again.bytes == first.bytes
