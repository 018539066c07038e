"""Means in narrow words, against the exact ones."""

import itertools
import random

import numpy as np
import pytest
import torch

from p2pfl.errors import InvalidTree, RemoteProtocolError
from p2pfl.sums.encoding import packed_ranges
from p2pfl.sums.narrow import pieces_of
from p2pfl.sums.trees.narrow_leaf import NarrowLeaf
from tests.sums.trees.sums import added, masked_sum, parts_of

pytestmark = pytest.mark.slow
SHAPE = (520, 256)
ROWS = [1213, 3407, 2750, 571]


def errors(base, changes, bits, weights=None, seed=0):
    """The error relative to the mean change, and the share of that change which is kept."""
    trees = [(base.double() + torch.from_numpy(change)).to(base.dtype) for change in changes]
    weights = weights or [1] * len(trees)
    exact = np.average([(tree.double() - base.double()).numpy() for tree in trees], axis=0, weights=weights)
    found = (added(trees, weights, base, bits=bits, seed=seed).double() - base.double()).numpy()
    return np.linalg.norm(found - exact) / np.linalg.norm(exact), np.vdot(found, exact) / np.vdot(exact, exact)


def normal(members, shape=SHAPE):
    return np.random.default_rng(0).standard_normal((members, *shape))


@pytest.mark.parametrize(
    ("members", "bits", "usual"),
    [(4, 16, 0.0006), (4, 8, 0.075), (4, 6, 0.26), (4, 4, 0.9), (16, 8, 0.3), (16, 5, 2.0)],
)
def test_the_error_is_as_the_page_says_and_has_no_bias(members, bits, usual):
    error, kept = errors(torch.zeros(SHAPE), normal(members), bits)
    assert error == pytest.approx(usual, rel=0.25)
    assert kept == pytest.approx(1, abs=0.02)


def shaped(kind):
    changes = normal(4)
    match kind:
        case "equal":
            changes[:] = changes[0]
        case "constant":
            changes[:] = 1
        case "one entry":
            changes[:, 7, 9] = 1e5
        case "one row":
            changes[:, 7] *= 1e3
        case "one column":
            changes[:, :, 9] *= 1e3
        case "one member":
            changes[1:] = 0
        case "tiny":
            changes *= 1e-17
        case "huge":
            changes *= 1e24
    return changes


@pytest.mark.parametrize(
    "kind", ["equal", "constant", "one entry", "one row", "one column", "one member", "tiny", "huge"]
)
def test_no_shape_of_a_change_makes_many_totals_wrap_around(kind):
    error, kept = errors(torch.zeros(SHAPE), shaped(kind), 8, ROWS)
    assert error < 0.25
    assert kept == pytest.approx(1, abs=0.01)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32, torch.float64])
@pytest.mark.parametrize("moved", [0.02, 1])
def test_steps_of_one_last_place_are_kept(dtype, moved):
    changes = (np.random.default_rng(0).random((4, *SHAPE)) < moved) * torch.finfo(dtype).eps
    _, kept = errors(torch.full(SHAPE, 1.5, dtype=dtype), changes, 8, ROWS)
    assert kept == pytest.approx(1, abs=0.1)


@pytest.mark.smoke
@pytest.mark.parametrize("bits", [8, 16])
@pytest.mark.parametrize(
    ("dtype", "stored"),
    [(torch.bfloat16, torch.bfloat16), (torch.float32, torch.float32), (torch.bfloat16, torch.float32)],
    ids=["half", "single", "copied"],
)
def test_the_total_does_not_show_the_members_last_places(monkeypatch, bits, dtype, stored):
    rng = np.random.default_rng(0)
    unit = torch.finfo(dtype).eps * 2.0 ** rng.integers(0, 2, (64, 64))
    base = unit * (1.5 / torch.finfo(dtype).eps + rng.integers(-20, 20, (64, 64)))
    moves = rng.integers(-2, 3, (3, 64, 64))
    trees = [torch.tensor(base + unit * each).to(stored) for each in moves]
    leaves = []
    read = NarrowLeaf.reading
    monkeypatch.setattr(NarrowLeaf, "reading", lambda leaf, *others: leaves.append(leaf) or read(leaf, *others))
    mean = masked_sum(trees, ROWS[:3], torch.tensor(base).to(stored), bits=bits)
    (leaf,) = leaves
    (bundle,) = mean.encoding._bundles(frozenset())
    (piece,) = pieces_of(4096)
    total = leaf.grid.read(mean.total[bundle.words], piece, leaf._step()) * leaf.rounded.scale
    rest = total / unit.ravel() - ROWS[2] * moves[2].ravel()
    guesses = np.array(list(itertools.product(range(-2, 3), repeat=2)))
    best = np.abs(guesses @ ROWS[:2] - rest[:, np.newaxis]).argmin(axis=1)
    assert (moves[:2].reshape(2, -1) == guesses[best].T).all(axis=0).mean() < 0.3


def test_an_unchanged_tensor_and_a_mask_keep_their_bits_and_tied_ones_stay_equal():
    fixed = {"frozen": torch.randn(SHAPE), "mask": torch.full((64, 64), -torch.inf).triu(1)}
    trees = [{**fixed, "a": each, "b": each} for each in torch.randn(3, 64, 64)]
    found = added(trees, [1, 2, 3], {**fixed, "a": torch.zeros(64, 64), "b": torch.zeros(64, 64)}, bits=4)
    assert all(torch.equal(found[name], fixed[name]) for name in fixed)
    assert torch.equal(found["a"], found["b"])


def test_a_mask_that_changes_is_invalid():
    mask = torch.full((64, 64), -torch.inf).triu(1)
    with pytest.raises(InvalidTree, match="infinite"):
        added([mask + 1] * 3, [1] * 3, mask, bits=8)


def test_members_that_are_lost_after_the_ranges_leave_a_right_mean():
    changes = normal(5).astype(np.float32)
    found = added(list(changes), [1] * 5, np.zeros(SHAPE, np.float32), bits=8, lost=2)
    exact = changes[2:].mean(axis=0)
    assert np.linalg.norm(found - exact) / np.linalg.norm(exact) < 0.15


def test_two_totals_of_norms_hide_the_member_that_is_in_only_one():
    """The mean over many tensors averages their own blurs away, but not that of the weight."""
    norms = 1 + np.arange(8) / 100
    base = [np.zeros((32, 32), np.float32)] * 8
    _, (addend,), before, encoding = parts_of(
        [[each + norm.item() for each, norm in zip(base, norms, strict=True)]], [1], base, 8
    )
    draw = random.Random(0).randbytes

    def total(members):
        parts = (encoding.measurement(addend, before, draw(32), draw(32)) for _ in range(members))
        return sum(part.extents * part.factors for part in parts)[1:9]

    estimates = [(total(4) - total(3)) / norms / 1.69 for _ in range(60)]
    assert np.mean(estimates, axis=1).std() > 0.35
    assert np.std(estimates, axis=1).mean() > 0.12


@pytest.mark.smoke
@pytest.mark.parametrize("members", [0, 9, 1000])
def test_ranges_with_an_impossible_number_of_members_are_refused(members):
    encoding = parts_of([torch.zeros(SHAPE)], [1], torch.zeros(SHAPE), bits=4)[-1]
    assert len(encoding.ranges(packed_ranges(np.array([1.0, 1.0, 8.0])))) == 3
    with pytest.raises(RemoteProtocolError, match="sites"):
        encoding.ranges(packed_ranges(np.array([1.0, 1.0, members])))


@pytest.mark.smoke
@pytest.mark.parametrize(("members", "bits"), [(8, 4), (32, 5), (128, 8)])
def test_the_most_members_that_the_bits_allow_make_a_mean(members, bits):
    mean = masked_sum(
        [np.ones((32, 32), np.float32)] * members, [1] * members, np.zeros((32, 32), np.float32), bits=bits
    )
    assert mean.ranges[-1] == members and mean.result.mean() == pytest.approx(1, abs=0.2)
