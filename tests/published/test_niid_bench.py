"""The clients of NIID-Bench have the images that the paper gives them, and train on them."""

from pathlib import Path

import numpy as np
import pytest

from tests.published.niid_bench import CLASSES, CLIENTS, deal, play

LABELS = np.random.default_rng(1).permutation(np.repeat(np.arange(CLASSES), 600))


@pytest.mark.parametrize(("partition", "most"), [("iid", 10), ("dirichlet", 10), ("2 classes", 2), ("3 classes", 3)])
def test_each_image_is_dealt_once_but_for_a_tenth(partition: str, most: int) -> None:
    parts = deal(LABELS, partition)
    dealt = np.concatenate(parts)
    assert len(set(dealt.tolist())) == len(dealt)
    assert len(dealt) == pytest.approx(0.9 * len(LABELS), abs=CLIENTS)
    assert max(len(set(LABELS[part].tolist())) for part in parts) == most


@pytest.mark.slow
def test_a_round_is_reported(tmp_path: Path) -> None:
    source, rng = tmp_path / "images.npz", np.random.default_rng(1)
    x, y = rng.integers(0, 256, (40, 28, 28), np.uint8), np.arange(40) % CLASSES
    np.savez(source, x=x, y=y, groups=np.repeat(np.arange(CLIENTS), 4), x_test=x, y_test=y)
    told: list[int] = []
    play("fedavg", source, 2, lambda round, accuracy: told.append(round))
    assert told == [1, 2]
