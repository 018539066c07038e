"""Measures `boost` and `glm` with noise at three sites.

FOLDER has the public tables that TABLES names, as .csv or .csv.gz. A quarter of each is held back, and the rest is
dealt to the sites. The course is the one that `p2pfl init --epsilon` writes from the first site's rows. Each figure is
the mean of five runs. It exits with 1 if one misses its target by 0.015 AUC or 6 % RMSE, or if intervals cover too
little.

The noise differs in each run: on stroke, such a mean varies by about 0.01.
"""

import argparse
import contextlib
import io
import sys
import tempfile
from pathlib import Path

import numpy as np
import polars as pl
from sklearn.metrics import roc_auc_score

import p2pfl
from p2pfl.cli.main import main as command
from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from tests.tables.methods.noisy.kit import SITES, coverage
from tests.tables.methods.tree_kit import model_of

TABLES = {  # the label, the columns to drop, and the targets at epsilon 3 and 1
    "adult": ("income", ["test"], (0.915, 0.910)),
    "credit": ("default", ["id"], (0.766, 0.761)),
    "telco": ("Churn", ["customerID"], (0.846, 0.840)),
    "stroke": ("stroke", ["id"], (0.803, 0.771)),
    "housing": ("median_house_value", [], (60_600, 63_700)),
    "abalone": ("rings", [], (2.30, 2.42)),
}
RUNS, STUDIES = 5, 200


def measured(rows: pl.DataFrame, label: str, epsilon: int, runs: int) -> float:
    """The mean AUC or RMSE on the rows that are held back."""
    kept = np.random.default_rng(0).random(len(rows)) >= 0.25
    with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
        files = [f"site{site}.csv" for site in range(SITES)]
        for site, file in enumerate(files):
            rows.filter(kept).gather_every(SITES, site).write_csv(file)
            rows.filter(~kept).write_csv(f"new-{file}")
        with contextlib.redirect_stdout(io.StringIO()):
            command(["init", "--data", *files, "--label", label, "--algorithm", "boost", "--epsilon", str(epsilon)])
        models = [model_of(p2pfl.simulate("course.toml").result) for _ in range(runs)]
        Path("course.toml").write_text(Path("course.toml").read_text().replace('"site', '"new-site'))
        new = prepare(load_config("course.toml")).tables[0]
    scores, labels = [model.scores(new) for model in models], models[0].design.labels(new)
    if models[0].design.label.values:
        return float(np.mean([roc_auc_score(labels, each[:, 1]) for each in scores]))
    return float(np.mean([np.sqrt(np.square(each - labels).mean()) for each in scores]))


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    parser.add_argument("--only", nargs="+", default=[*TABLES, "glm"], choices=[*TABLES, "glm"])
    parser.add_argument("--runs", type=int, default=RUNS)
    options, missed = parser.parse_args(), False
    for name in (name for name in TABLES if name in options.only):
        label, drop, targets = TABLES[name]
        rows = pl.read_csv(next(options.folder.glob(f"{name}.csv*")), infer_schema=False).drop(drop)
        for epsilon, target in zip((3, 1), targets, strict=True):
            value = measured(rows, label, epsilon, options.runs)
            holds = value >= target - 0.015 if target < 1 else value <= target * 1.06
            missed |= not holds
            print(f"{name:8} epsilon {epsilon}: {value:,.3f} (target {target:,}){' MISSED' * (not holds)}", flush=True)
    for family in ("binomial", "gaussian", "skewed", "poisson") * ("glm" in options.only):
        for size in (1000, 2000, 5000, 30_000):
            covered, given = (each.sum() for each in coverage(family, size, STUDIES))
            missed |= covered < 0.93 * given
            share = f"{covered / given:.1%} of them cover the truth" if given else "it prints none"
            print(f"glm, {family:8} {size:6,} rows, epsilon 1: {given:4} intervals; {share}", flush=True)
    return int(missed)


if __name__ == "__main__":
    sys.exit(main())
