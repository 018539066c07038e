"""`p2pfl predict` of a regression on a million rows, beside polars alone."""

from pathlib import Path

import numpy as np
import polars as pl

from tests.benchmarks.interfaces.rows import Row, p2pfl, python

_ROWS = 1_000_000
_POLARS_ALONE = """
import polars as pl

wards = pl.col("ward").replace_strict({name: place / 10 for place, name in enumerate("abcde")})
logit = pl.sum_horizontal(pl.col("^x.$") * 0.3) + pl.col("age") / 100 + (pl.col("sex") == "m") / 10 + wards
yes = 1 / (1 + (-logit).exp())
columns = {"predicted": (yes > 0.5).cast(int), "no": (1 - yes).round(6), "yes": yes.round(6)}
pl.read_csv("new.csv").with_columns(**columns).write_csv("plain.csv")
"""


def write_patients(path: Path, rows: int, seed: int = 0) -> None:
    """Write a table of numbers and categories, whose label `ill` depends on two of the numbers."""
    random = np.random.default_rng(seed)
    numbers = {f"x{place}": random.normal(size=rows).round(3) for place in range(5)}
    is_ill = random.logistic(size=rows) < numbers["x0"] + numbers["x1"] / 2
    others = {
        "age": random.integers(18, 90, rows),
        "sex": random.choice(["f", "m"], rows),
        "ward": random.choice(list("abcde"), rows),
        "ill": is_ill.astype(int),
    }
    pl.DataFrame(numbers | others).write_csv(path)


def _fit(folder: Path) -> None:
    write_patients(folder / "known.csv", 2000)
    write_patients(folder / "new.csv", _ROWS, seed=1)
    p2pfl(folder, "init", "--data", "known.csv", "--label", "ill", "--algorithm", "glm")
    p2pfl(folder, "simulate", "course.toml", "--run", "odds")
    p2pfl(folder, "predict", "runs/odds", "known.csv", "--to", "found.csv")  # compiles the command's modules


def _predict(folder: Path) -> tuple[float, float]:
    baseline = python(folder, "-c", _POLARS_ALONE)
    ours = p2pfl(folder, "predict", "runs/odds", "new.csv", "--to", "found.csv")
    found = pl.read_csv(folder / "found.csv")
    assert len(found) == _ROWS
    assert (found["predicted"] == found["ill"]).mean() > 0.68, "the true model gets 0.7 of the rows right"
    return ours.cpu_seconds, baseline.cpu_seconds


ROWS = [Row("predict-million", _predict, "polars alone", 3.5, prepare=_fit)]
