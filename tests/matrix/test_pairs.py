"""Each pair of features works, leaves the traces of both and learns, or is refused when the course is read.

Each pair also runs on top of the course of `init --peers`, where it must deliver a good model although a peer dies.
"""

from functools import cache
from itertools import combinations

import pytest
import torch

import p2pfl
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.node.events import PeerLost
from tests.matrix.features import FEATURES, refusal, tables
from tests.matrix.peers import DEATH_SECONDS, OF_PEERS, peer_tables
from tests.sweeps import sweep

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]
PAIRS = [pair for pair in combinations(FEATURES, 2) if tables(*pair)]
PEER_PAIRS = [pair for pair in PAIRS if set(pair) <= set(OF_PEERS)]
BUFFERED_ROUNDS = 27
"""Of four updates each, as many as the others get in twelve rounds. Earlier, Adam still swings on stale updates."""
USUAL_AMONG_PEERS = [
    ("elected leader", "masked sums"),  # the course as it is written
    ("`scaffold`", "compression"),
    ("server optimizer", "compression"),
    ("clients' metrics", "early stopping"),
    ("`dpsgd`", "robust rule"),
]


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
    """The manual's grid says which of the two, and tests/manual/test_docs.py fails if that changes."""
    if message := refusal(*pair):
        settings = {setting for name in pair for setting in FEATURES[name].settings}
        assert any(each in message for each in (*settings, "[compress]", "course.robust"))
        return
    outcome, _ = run(*sorted(pair))
    if "`fedbuff`" in pair:
        outcome = p2pfl.simulate(tables(*pair, **{"course.rounds": BUFFERED_ROUNDS}))
    assert outcome.rounds[-1].metrics["accuracy"] > 0.4  # guessing gives 0.1
    for name, other in (pair, pair[::-1]):
        assert tables(name, other) == tables(other) or has_trace(name, other), f"{name} is ignored"


@pytest.mark.parametrize("pair", sweep(PEER_PAIRS, USUAL_AMONG_PEERS), ids=" + ".join)
def test_among_peers_a_pair_outlasts_a_death_or_is_refused(pair, tmp_path):
    try:
        config = from_mapping(peer_tables(*pair, folder=tmp_path))
    except ConfigError:
        assert is_refused_among_peers(pair)
        return
    setup = prepare(config)
    events = []
    outcome = p2pfl.simulate(setup, told=lambda seconds, seat, event: events.append((seconds, event)))
    assert DEATH_SECONDS in [seconds for seconds, event in events if isinstance(event, PeerLost)]
    assert outcome.rounds[2].virtual_seconds > DEATH_SECONDS, "the run must outlast the death"
    assert all(each.participants for each in outcome.rounds)
    least = 0.5 if set(pair) & {"DP-SGD", "early stopping"} else 0.75  # guessing gives 0.1
    assert accuracy(outcome.module(), setup.dataset, setup.dataset.test_indices) > least
    if outcome.own:  # in gossip, and with personal models
        assert accuracy(outcome.module(seat=1), setup.dataset, setup.shards[1].indices) > least


@torch.no_grad()
def accuracy(module, dataset, rows):
    return (module(dataset.x[rows]).argmax(1) == dataset.y[rows]).float().mean().item()


def is_refused_among_peers(pair):
    """Whether the manual's grid has a "no" for two of these features and those of peers."""
    if "open course" in pair and set(pair) & {"robust rule", "clients' metrics", "`ditto`"}:  # it has such metrics
        return True  # only with masked sums as well: sums of changing sets of peers would show single ones
    names = {*pair, "elected leader", "masked sums"}
    return any(refusal(*two) for two in combinations(names, 2) if tables(*two))


@pytest.mark.parametrize("name", sweep(FEATURES, ["distributed noise"]))
def test_a_trace_is_no_chance(name):
    again, (first, _) = p2pfl.simulate(tables(name)), run(name)
    assert torch.allclose(again.params, first.params, atol=1e-4) and again.bytes == first.bytes
