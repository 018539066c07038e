"""Scores do not give away columns with few values, or a single column, and the model still gains from them."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.course.simulation.run import simulate
from p2pfl.sim.signer import SimulatedSigner
from p2pfl.tables.vertical.column_noise import noise_sizes, noisy_columns
from tests.attacks.test_vertical import scores, shared

ROWS = 1000
RNG = np.random.default_rng(0)
FLAGS = (RNG.random((4, ROWS)) < 0.5).astype(int)
NUMBERS = RNG.normal(size=(4, ROWS))
LEVELS = RNG.integers(0, 3, ROWS)
PARTIES: dict[str, tuple[dict[str, Any], Any]] = {
    "one flag": ({"a": FLAGS[0]}, FLAGS[0]),
    "four flags": (dict(zip("abcd", FLAGS, strict=True)), FLAGS[0]),
    "a flag among weak numbers": ({"a": FLAGS[0], **dict(zip("bcde", NUMBERS, strict=True))}, FLAGS[0]),
    "categories": ({"a": np.array([*"xyz"])[LEVELS]}, LEVELS),
    "small integers": ({"a": LEVELS, "b": FLAGS[1]}, LEVELS),
    "one number": ({"a": NUMBERS[0]}, np.digitize(NUMBERS[0], [-0.5, 0, 0.5])),
}


@pytest.mark.slow
@pytest.mark.parametrize("party", PARTIES)
def test_a_column_cannot_be_read_from_scores_unless_the_course_says_so(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, party: str
) -> None:
    """Seat 0 knows the column for 500 rows, and guesses it for each other row from the nearest scores."""
    (theirs, secret), seen, rng = PARTIES[party], scores(monkeypatch), np.random.default_rng(1)
    labels = (secret - secret.mean()) / secret.std() + rng.normal(size=ROWS) > 0

    def read(**course: Any) -> tuple[float, float]:
        setup = shared(tmp_path / "a.csv", NUMBERS[3] ** 2, theirs, labels, rounds=2, **course)
        auc = simulate(setup).rounds[-1].metrics["auc"]
        true = secret[np.r_[setup.dataset.train_indices, setup.dataset.test_indices]]
        nearest = np.abs(seen[-1][500:, None] - seen[-1][:500]).argsort(1)[:, :7]
        return np.mean([np.bincount(each).argmax() for each in true[nearest]] == true[500:]), auc

    (exact, best), (noisy, auc) = read(columns_per_score=0), read()
    assert exact > 0.97 and noisy < 0.87
    assert auc > 0.65 and auc > best - 0.15


def test_only_columns_that_could_be_read_get_noise_and_always_the_same(tmp_path: Path) -> None:
    theirs = {"flag": FLAGS[0], "count": 3 * np.arange(ROWS), **dict(zip("abc", NUMBERS, strict=False))}
    table = shared(tmp_path / "a.csv", NUMBERS[3], theirs, FLAGS[1]).shards[1].dataset
    x, names = table.x.double().numpy(), [f"p{row}" for row in range(ROWS)]

    def noise(used: list[int], rows: Any = slice(None), key: str = "seat0000001") -> Any:
        given = x[rows], names[rows], noise_sizes(table, 4), np.isin(range(5), used), 4, SimulatedSigner(key)
        return noisy_columns(*given) - x[rows]

    every = noise([0, 1, 2, 3, 4])
    steps = [np.diff(np.unique(each)).min() for each in x.T[:2]]
    assert every.std(0)[0] == pytest.approx(steps[0] / 2, rel=0.1) and not every[:, 2:].any()
    assert noise([2]).std(0) == pytest.approx([0, 0, x[:, 2].std() / 2, 0, 0], rel=0.1), "course.select left one"
    assert np.array_equal(noise([0, 1, 2, 3, 4], slice(7, 9)), every[7:9])
    assert abs(np.corrcoef(noise([0], key="seat0000002")[:, 0], noise([0])[:, 0])[0, 1]) < 0.1
