"""Compares `boost` and `forest` over five sites with XGBoost on the pooled rows.

FOLDER has the UCI tables adult.csv.gz (label `income`, and `test` = 1 for the test rows), credit.csv.gz (label
`default`) and abalone.csv (label `rings`). The sites are equal parts of the training rows, sorted by the first column.

p2pfl and XGBoost both grow 100 trees of depth 6, or 4 for abalone; the forest has 50 of depth 10. `min_rows` and
`holdout` are 0, except with the defaults. Traffic counts both directions. Much of the CPU time is a fixed cost, so the
ratio is worst on small tables.
"""

import argparse
import time
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import xgboost
from sklearn.metrics import roc_auc_score

from p2pfl.course.simulation.run import simulate
from tests.tables.methods.tree_kit import bin_numbers, model_of, setup_of, table_of

SITES = 5
ALL_ROWS = {"min_rows": 0, "holdout": 0.0}
STUDIES: dict[str, tuple[str, dict[str, Any]]] = {
    "adult": ("adult", ALL_ROWS),
    "adult-defaults": ("adult", {}),
    "credit": ("credit", ALL_ROWS),
    "abalone": ("abalone", ALL_ROWS | {"depth": 4}),
    "adult-forest": ("adult", ALL_ROWS | {"name": "forest"}),
}


def read(folder: Path, name: str) -> tuple[pl.DataFrame, pl.DataFrame]:
    """The training and test rows, with the label as `y`."""
    rows = pl.read_csv(next(folder.glob(f"{name}.csv*")), null_values="?", infer_schema_length=None)
    rows = rows.rename({"income": "y", "default": "y", "rings": "y"}, strict=False).drop("id", strict=False)
    if name == "adult":
        return rows.filter(test=0).drop("test"), rows.filter(test=1).drop("test")
    first = 24_000 if name == "credit" else 3_133
    return rows[:first], rows[first:]


def compare(folder: Path, title: str, copies: int) -> None:
    name, settings = STUDIES[title]
    training, test = read(folder, name)
    training = pl.concat([training] * copies).sort(training.columns[0], maintain_order=True)
    task, size = "regression" if name == "abalone" else "classification", -(-len(training) // SITES)
    setup = setup_of(list(training.iter_slices(size)), task, **settings)
    began = time.process_time()
    report = simulate(setup)
    seconds, model, course = time.process_time() - began, model_of(report.result), setup.config.course
    design, own, new = model.design, table_of(training), table_of(test)
    options = {"max_depth": course.depth or 6, "nthread": 1, "tree_method": "hist", "eta": 0.1}
    options |= {"objective": "reg:squarederror"} if name == "abalone" else {"objective": "binary:logistic"}
    options |= {"base_score": design.label.mean if name == "abalone" else 0.5}
    rounds = course.rounds
    if model.averaged:
        options |= {"num_parallel_tree": rounds, "eta": 1, "subsample": 0.63, "colsample_bynode": 0.3, "lambda": 0}
        rounds = 1

    def pooled(encode: Any) -> tuple[np.ndarray, float]:
        x, y, began = encode(own), design.labels(own), time.process_time()
        booster = xgboost.train(options, xgboost.DMatrix(x, y, nthread=1), rounds)
        seconds = time.process_time() - began
        return booster.predict(xgboost.DMatrix(encode(new)), output_margin=True), seconds

    def metric(scores: np.ndarray) -> float:
        y = design.labels(new)
        return float(np.sqrt(np.mean((scores - y) ** 2)) if name == "abalone" else roc_auc_score(y, scores))

    ours = model.scores(new) if name == "abalone" else np.diff(model.scores(new))[:, 0]
    theirs, their_seconds = pooled(design.matrix)
    gaps = ""
    if settings and not model.averaged:
        apart = np.abs(pooled(lambda table: bin_numbers(design, table))[0] - ours)
        gaps = f"{apart.max():.0e} ({np.mean(apart > 1e-4):.1%} above 1e-4)"
    sent = report.bytes / SITES / 1e6
    print(
        f"| {title} | {metric(ours):.4f} | {metric(theirs):.4f} | {gaps} | {sent:.1f} | {seconds:.1f} s, "
        f"{seconds / their_seconds:.1f} times |",
        flush=True,
    )


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.trees", description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    parser.add_argument("--only", nargs="+", choices=STUDIES, default=list(STUDIES))
    parser.add_argument("--copies", type=int, default=1, help="take each training row so many times")
    options = parser.parse_args(arguments)
    print("| table | AUC or RMSE | XGBoost | difference on the same bins | MB for each site | CPU against XGBoost |")
    print("|---|---|---|---|---|---|")
    for title in options.only:
        compare(options.folder, title, options.copies)


if __name__ == "__main__":
    main()
