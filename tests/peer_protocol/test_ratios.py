"""A site that searches the results of pooled accuracies for the other sites' counts."""

import numpy as np
import pytest

import p2pfl
from p2pfl.sums.trees import encoding

pytestmark = pytest.mark.slow
ROWS = [112, 91, 137]
HITS = np.random.default_rng(0).binomial(np.array(ROWS)[:, np.newaxis], 0.75, (3, 12))


def single(k, n):
    return (np.float32(k) / np.float32(n)).astype(np.float64)


# A script's formula, with the error of the reader's own arithmetic. Each gives doubles, which keep the most bits.
FORMULAS = {
    "float32": (single, 1e-11),
    "error": (lambda k, n: 1 - single(k, n), 1e-11),
    "percent": (lambda k, n: (100 * np.float32(single(k, n))).astype(np.float64), 1e-9),
    "float16": (lambda k, n: np.float16(k / n).astype(np.float64), 1e-11),
}


def pooling():
    with p2pfl.Group() as group:
        rows = ROWS[group.index]
        hits = HITS[group.index]
        for round in group.rounds({"w": np.zeros(8, np.float32)}, 1):
            round.state = {"w": round.state["w"] + group.index}
            round.average()
        numbers = [{name: float(formula(k, rows)) for name, (formula, _) in FORMULAS.items()} for k in hits]
        means = [group.average(each, weight=rows) for each in numbers]
        totals = {name: [mean[name] * sum(ROWS) for mean in means] for name in FORMULAS}
        totals["array"] = group.average(single(hits, rows), weight=rows) * sum(ROWS)
        totals["sum"] = group.sum(single(hits, rows) * rows)
        return totals


def fitting_rows(totals, formula, error):
    """The sizes of site 1 that explain every total to site 0, which knows the pooled counts."""
    others = sum(ROWS[1:])
    rests = totals - ROWS[0] * formula(HITS[0], ROWS[0])
    found = []
    for rows in range(20, others // 2 + 1):
        k = np.arange(rows + 1)[:, np.newaxis]
        guesses = rows * formula(k, rows) + (others - rows) * formula(HITS[1] + HITS[2] - k, others - rows)
        if (np.abs(guesses - rests) < error).any(axis=0).all():
            found.append(rows)
    return found


@pytest.mark.parametrize("topology", [{}, {"topology.family": "star"}], ids=["peers", "star"])
@pytest.mark.parametrize("is_protected", [True, False], ids=["protected", "control"])
def test_the_last_bits_of_a_weighted_ratio_show_no_counts(topology, is_protected, monkeypatch, caplog):
    if not is_protected:
        monkeypatch.setattr(encoding, "MOST_RATIOS", 0)
    outcome = p2pfl.simulate(pooling, nodes=3, train_seconds=1, settings=topology)
    for name, totals in outcome.results[0].items():
        formula, error = FORMULAS.get(name, FORMULAS["float32"])
        found = fitting_rows(np.array(totals), formula, error)
        assert (ROWS[1] not in found) if is_protected else (found == [ROWS[1]]), name
    assert "reveal" not in caplog.text


def training():
    with p2pfl.Group() as group:
        rows = ROWS[group.index]
        for round in group.rounds({"w": np.zeros(12)}, 1):
            round.state = {"w": single(HITS[group.index], rows)}
            round.average(weight=rows)
        return round.state["w"]


def test_the_weights_of_a_model_are_never_taken_for_ratios():
    [mean, *_] = p2pfl.simulate(training, nodes=3, train_seconds=1).results
    weights = [single(hits, rows) for hits, rows in zip(HITS, ROWS, strict=True)]
    assert np.allclose(mean, np.average(weights, axis=0, weights=ROWS), rtol=1e-14, atol=0)
