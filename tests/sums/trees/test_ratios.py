"""The blur of pooled ratios: which numbers move, and how far."""

import numpy as np
import pytest

from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.ratios import RatioBlur
from p2pfl.sums.trees.values import TreeAddend

FORMS = {
    "double": (float, 1),
    "single": (np.float32, 1),
    "item": (lambda x: float(np.float32(x)), 1),
    "percent": (lambda x: 100 * x, 100),
    "single percent": (lambda x: 100 * np.float32(x), 100),
    "error": (lambda x: 1 - np.float32(x), 1),
}


def moves(values, name="x", weight=1.0, site=0):
    blur, signer = RatioBlur(), IdentitySigner(Identity.from_seed(bytes([site]) * 32))
    found = []
    for value in values:
        flat = FlatTree.of({name: value})
        blurred = blur.blurred(signer, "", flat.layout, TreeAddend(flat.content, weight), [0])
        found.append(flat.rebuilt(blurred.content)[name] - value)
    return np.array(found, np.float64)


@pytest.mark.parametrize("name", ["x", "val_acc"])
@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize("rows", [137, 211, 297])
def test_a_ratio_moves_by_up_to_half_a_count_unless_it_has_its_weight(rows, form, name):
    kind, unit = FORMS[form]
    ratios = [kind(k / rows) for k in range(rows // 2 + 1, rows - 25)]
    counts = moves(ratios, name) * rows / unit
    assert counts.all() and abs(counts).max() <= 0.501 and counts.std() > 0.15
    assert not moves(ratios, name, weight=rows).any()


def test_a_value_moves_alike_in_each_call_and_start_but_not_at_each_site():
    assert len({*moves([101 / 137] * 5), *moves([0.123456789, 101 / 137])[1:]}) == 1
    assert moves([101 / 137], site=1) != moves([101 / 137])


def test_a_reduced_fraction_moves_by_its_true_count_once_that_is_known():
    assert 0 < abs(moves([1117 / 1200, 1120 / 1200], "accuracy")[1]) <= 0.5 / 1200
    assert 0 < abs(moves([1120 / 1200], "accuracy")[0]) <= 0.005


def test_an_unnamed_single_of_many_rows_is_known_from_its_second_value():
    assert moves([np.float32(k / 1013) for k in range(800, 820)])[1:].all()


@pytest.mark.parametrize("dtype", ["f4", "f8"])
def test_the_ratios_of_classes_move(dtype):
    rows = np.array([31, 47, 53, 101, 113, 59, 61, 67, 71, 73])
    [moved] = moves([((rows - 4) / rows).astype(dtype)])
    assert moved.all() and (abs(moved) * rows <= 0.5).all()


def test_constants_and_losses_stay():
    rng = np.random.default_rng(0)
    losses = rng.exponential(size=300)
    assert not moves([0.05, 3e-4, 0.1 * 3, np.float32(0.05), 2**-10, 1 / 3, 0.0, 1.0, 8.0, 2.5]).any()
    assert not moves(losses.tolist()).any() and not moves(losses.astype("f4"), "loss").any()
    assert not moves(rng.uniform(size=(100, 10)).astype("f4")).any()
    assert np.count_nonzero(moves(rng.exponential(size=1000).astype("f4"))) <= 2
    assert not moves([0.1 / 3], "lr").any()


def test_an_unnamed_rate_stays_usable():
    rates = np.array([peak * step / steps for peak in (0.1, 3e-3) for steps in (3, 7, 47) for step in range(1, steps)])
    assert (abs(moves(rates.tolist())) <= 0.01 * rates).all()
