"""Makes a small table to try p2pfl with. Its rows are random, and describe nobody."""

from __future__ import annotations

import random
from collections.abc import Iterator

__all__ = ["sample_table"]


def sample_table(rows: int, seed: int | None = None) -> str:
    """A table of made-up patients, as CSV: whether they are ill depends on the other columns, and on chance.

    Without a seed, each call gives other patients.
    """
    rng = random.Random(seed)
    return "".join(f"{line}\n" for line in ("age,pressure,smoker,diagnosis", *_patients(rows, rng)))


def _patients(rows: int, rng: random.Random) -> Iterator[str]:
    for _ in range(rows):
        age, pressure, smoker = rng.randint(20, 80), rng.randint(95, 175), rng.random() < 0.35
        risk = (age - 50) / 10 + (pressure - 135) / 12 + (1.5 if smoker else -0.8) + rng.gauss(0, 1)
        yield f"{age},{pressure},{'yes' if smoker else 'no'},{'ill' if risk > 0 else 'healthy'}"
