"""The reader of a course's totals cannot take them apart: those of models, of ranges and of metrics."""

from fractions import Fraction

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.learn.training.train import FitResult
from p2pfl.rounds.learner import Learner
from p2pfl.rounds.messages import Rating
from p2pfl.rounds.secure.masked_client import PledgedUpdate
from p2pfl.rounds.secure.scores import HiddenRating, _covered, mean_rating
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.sums.encoding import unpacked_ranges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols import enlisting
from p2pfl.sums.protocols.ranges import masked_extents, total_ranges
from p2pfl.sums.trees.updates import UpdateEncoding
from tests.sums.trees.test_update_covers import ROWS, fine_tuned, share_read
from tests.sums.trees.updates import weighted_total

pytestmark = pytest.mark.slow
SIZE = 8000
FEDAVG = {"name": "fedavg", "server_trains": True, "privacy": "secagg"}
GOSSIP = {"name": "dpsgd", "privacy": "secagg-hood", "secagg": {"window": 1}}


class Tensors(nn.Module):
    def __init__(self, first, count):
        super().__init__()
        self.parts = nn.ParameterList(torch.tensor(part) for part in np.split(first, count))
        self.unused = nn.Parameter(torch.tensor([0.1, 0.2]))

    def forward(self, x):
        return x * self.parts[0][0]


def play(monkeypatch, first, trained, course, *, tensors=1, more=None, **topology):
    """Simulate one round, in which each seat's training gives its row of `trained`."""

    async def fit(learner, params, round, drift=None):
        own = torch.cat([params[:2], torch.tensor(trained[learner.seat], dtype=torch.float32)])
        return FitResult(own, ROWS[learner.seat % len(ROWS)], 1.0, 1)

    monkeypatch.setattr(Learner, "fit", fit)
    tables = {
        "course": {"rounds": 1, **course},
        "topology": {"n": len(trained), **topology},
        "partition": {"scheme": "own"},
        "data": {"standardise": False},
        **(more or {}),
    }
    data = dict.fromkeys(range(len(trained)), 2 * (torch.eye(2), torch.arange(2)))
    return p2pfl.simulate(tables, model=Tensors(first, tensors), data=data)


@pytest.fixture
def totals(monkeypatch):
    """The weighted totals that nodes have unmasked, without the two unused entries."""
    found, mean = [], UpdateEncoding.mean

    def keep(encoding, total, members, *rest):
        found.append(weighted_total(encoding, total, *rest)[2:])
        return mean(encoding, total, members, *rest)

    monkeypatch.setattr(UpdateEncoding, "mean", keep)
    return found


@pytest.mark.parametrize(
    ("members", "bits", "privacy"),
    [(3, 24, "secagg"), (5, 24, "secagg"), (3, 8, "secagg"), (5, 11, "additive"), (3, 24, "threshold")],
)
def test_a_hub_that_trains_does_not_read_the_models_of_the_others(members, bits, privacy, totals, monkeypatch):
    first, units, moves = fine_tuned(members, bits, SIZE)
    moves[0] = 0  # so the hub has nothing to subtract
    play(monkeypatch, first, first + moves * units, FEDAVG | {"privacy": privacy})
    (total,) = totals
    assert share_read(total / units, moves[1:]) < 0.3
    assert abs(total / units - ROWS[:members] @ moves).max() <= members * 2 * sum(ROWS[:members])  # a unit each


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("course", "more", "start", "factor"),
    [
        ({"name": "fednova"}, {}, 0, 1),
        ({"name": "qfedavg", "q": 0.0}, {}, 0, 0.125),
        ({"name": "scaffold"}, {}, SIZE + 2, -0.125),
        ({}, {"compress": {"up": {"select": "random-k", "fraction": 0.5}}}, None, 1),
    ],
    ids=["fednova", "qfedavg", "scaffold", "selection"],
)
def test_changes_that_are_sent_scaled_or_in_part_are_covered_too(course, more, start, factor, totals, monkeypatch):
    first = np.linspace(1.1, 1.9, SIZE, dtype=np.float32)
    moves = np.random.default_rng(0).integers(-4, 5, (3, SIZE)) * [[0], [1], [1]]
    play(monkeypatch, first, first + moves * 2.0**-23, FEDAVG | course, more={"train": {"lr": 0.125}} | more)
    total = totals[0][start or 0 :][: SIZE // 3] * factor * 2.0**23
    possible = np.add.outer(ROWS[1] * np.arange(-4, 5), ROWS[2] * np.arange(-4, 5)).ravel()
    distances = np.abs(total[:, np.newaxis] - possible).min(axis=1)
    assert np.mean(distances < 1) < 0.05 and np.std(total) == pytest.approx(np.std(possible), rel=0.2)


@pytest.mark.smoke
@pytest.mark.parametrize("private", [(), ("unused",)])
def test_neighbours_with_unequal_weights_cover_their_models(private, totals, monkeypatch):
    """The weights are 1 / (degree + 1). So without noise, 2520 times a total is a whole number of last places."""
    first, units, moves = fine_tuned(9, 8, 400)
    moves[:, -10:] = 0
    play(monkeypatch, first, first + moves * units, GOSSIP | {"private": private}, family="watts-strogatz", degree=6)
    scaled = np.array([2520 * total[-300:] / units[-300:] for total in totals])
    apart = abs(scaled - np.rint(scaled))
    assert np.median(apart, axis=1).max() > 0.2
    assert np.ptp([total[-10:] / first[-10:] for total in totals], axis=1).max() < 1e-5, (
        "entries that still have their first value get no noise"
    )


# -- ranges ------------------------------------------------------------------------------------------------------------


@pytest.fixture
def summands(monkeypatch):
    """Each member's part in each total of ranges, without masks."""
    found = []

    def keep(extents, me, secrets, scope, *rest):
        found.append(masked_extents(extents, me, {}, scope, *rest))
        return masked_extents(extents, me, secrets, scope, *rest)

    monkeypatch.setattr(enlisting, "masked_extents", keep)
    return found


def with_tensors_of_any_size(monkeypatch, members, course, **topology):
    trained = np.repeat(2 ** np.random.default_rng(0).uniform(-6, 0, (members, 100)), 2, axis=1)
    play(monkeypatch, np.zeros(200, "f"), trained, course, tensors=100, **topology)


def bounds(summands):
    return unpacked_ranges(total_ranges(summands, 103))[3:]


def share_of_powers(numbers):
    return np.mean(np.frexp(numbers)[0] == 0.5)


@pytest.mark.parametrize("members", [3, 5])
def test_the_ranges_are_no_totals_of_powers_of_two(members, summands, monkeypatch):
    with_tensors_of_any_size(monkeypatch, members, FEDAVG)
    assert len(summands) == members
    assert all(share_of_powers(bounds([each])) < 0.1 for each in summands)
    assert unpacked_ranges(total_ranges(summands, 103))[0] == pytest.approx(sum(ROWS[:members]), rel=0.01)


def test_neighbours_blur_their_ranges_too(summands, monkeypatch):
    with_tensors_of_any_size(monkeypatch, 5, GOSSIP, family="full")
    assert len(set(summands)) == 20
    assert all(share_of_powers(bounds([each])) < 0.1 for each in summands)


@pytest.mark.parametrize("members", [4, 5])
def test_a_second_total_without_a_member_does_not_show_its_bounds(members, monkeypatch):
    firsts, seconds, measurement = [], [], PledgedUpdate.measurement

    async def twice(update, members):
        for totals, among in ((firsts, members), (seconds, members[1:])):
            extents, factors, *_ = found = await measurement(update, among)
            totals.append(masked_extents(extents, "me", {}, b"", factors))
        return found

    monkeypatch.setattr(PledgedUpdate, "measurement", twice)
    with_tensors_of_any_size(monkeypatch, members, FEDAVG)
    difference = bounds(firsts) - bounds(seconds[1:])
    assert np.mean(abs(difference / bounds(firsts[:1]) - 1) < 0.3) < 0.4


# -- metrics -----------------------------------------------------------------------------------------------------------


def pooled(values, life):
    clients = [
        HiddenRating(Rating({"metric": value}, ROWS[seat]), ["metric"], SimulatedSigner(f"seat{seat:07d}", life), "", 5)
        for seat, value in enumerate(values)
    ]
    keys = [each.advert for each in clients]
    return mean_rating([each.masked(keys, SiteMinimums()) for each in clients], ["metric"]).metrics["metric"]


@pytest.mark.parametrize("members", [3, 5])
def test_the_rounding_errors_of_accuracies_do_not_tell_who_had_how_many_right(members):
    rows, right = np.array(ROWS[:members]), np.array([2500, 1000, 3000, 1700, 500][:members])
    for moved in range(3):
        right[:2] += moved, -moved
        assert pooled(np.float32(right / rows).tolist(), "") == right.sum() / rows.sum()


@pytest.mark.parametrize("members", [3, 5])
def test_other_metrics_have_noise_in_the_last_place_of_a_float32(members):
    losses = np.float32([0.71234, 0.62345, 0.93456, 0.84567, 0.55678][:members]).tolist()
    errors = [pooled(losses, str(life)) - np.average(losses, weights=ROWS[:members]) for life in range(8)]
    assert np.ptp(errors) > 2.0**-27 and np.abs(errors).max() < 2.0**-25


@pytest.mark.smoke
def test_the_noise_of_a_number_spans_its_last_place():
    lowest, highest = (_covered(0.7, 3, bytes([byte] * 16)) / 3 - Fraction(0.7) for byte in (0, 255))
    assert (float(lowest), float(highest)) == (-(2.0**-25), 2.0**-25)
