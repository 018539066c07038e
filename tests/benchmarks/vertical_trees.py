"""Vertical trees with `send = "bins"` on the credit table, with and without noise, beside XGBoost on the joined table.

python -m tests.benchmarks.vertical_trees FOLDER  # which has credit.csv.gz

Three parties hold different columns, and the bins replace Paillier encryption. A `column_epsilon` lowers the AUC
partly because bins then come from public ranges instead of quantiles.
"""

import argparse
import gzip
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np
import xgboost

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.columns.joint_metrics import joint_metrics

BOOST = {"name": "vertical-boost", "rounds": 50, "depth": 4, "lr": 0.1}
COURSES: dict[str, dict[str, Any]] = {
    "`vertical-boost`": BOOST,
    **{f"with `column_epsilon = {epsilon:g}`": BOOST | {"column_epsilon": epsilon} for epsilon in (4.0, 2.0, 1.0)},
    "`vertical-forest`": {"name": "vertical-forest", "rounds": 50},
}
RANGES = {f"PAY_{month}": [-2, 8] for month in (0, 2, 3, 4, 5, 6)}
RANGES |= {f"BILL_AMT{month}": [0, 200_000] for month in range(1, 7)}
RANGES |= {f"PAY_AMT{month}": [0, 20_000] for month in range(1, 7)}


def prepared(file: Path, course: dict[str, Any]) -> Setup:
    """Seat 0 has the credit limits and the personal data, seat 1 the delays, and seat 2 the amounts."""
    tables = {
        "course": {"send": "bins", "key_bits": 256, "insecure_keys": True, **course},
        "topology": {"n": 3},
        "data": {"source": str(file), "label": "default", "drop": ["id"]},
        "partition": {"scheme": "columns", "columns": {"1": ["PAY_?"], "2": ["*AMT*"]}},
    }
    if course.get("column_epsilon"):
        tables["data"]["ranges"] = RANGES
    return prepare(from_mapping(tables))


def of_xgboost(setup: Setup, seats: range) -> float:
    x = np.concatenate([setup.shards[seat].dataset.x.numpy() for seat in seats], 1)
    y, train, test = (
        each.numpy() for each in (setup.dataset.y, setup.dataset.train_indices, setup.dataset.test_indices)
    )
    rules = {"objective": "binary:logistic", "max_depth": 4, "eta": 0.1, "nthread": 1}
    model = xgboost.train(rules, xgboost.DMatrix(x[train], y[train]), 50)
    return joint_metrics(model.predict(xgboost.DMatrix(x[test]), output_margin=True).astype(float), y[test], 2)["auc"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    with tempfile.TemporaryDirectory() as place:
        file = Path(place) / "credit.csv"
        file.write_bytes(gzip.decompress((parser.parse_args().folder / "credit.csv.gz").read_bytes()))
        print("| trees | AUC | MB | CPU seconds |\n|---|---|---|---|")
        for name, course in COURSES.items():
            setup, began = prepared(file, course), time.process_time()
            outcome = simulate(setup)
            auc, seconds = outcome.rounds[-1].metrics["auc"], time.process_time() - began
            print(f"| {name} | {auc:.3f} | {outcome.bytes / 1e6:.1f} | {seconds:.1f} |")
        for name, seats in (("XGBoost on all columns", range(3)), ("XGBoost on those of seat 0", range(1))):
            began = time.process_time()
            print(f"| {name} | {of_xgboost(setup, seats):.3f} | | {time.process_time() - began:.1f} |")


if __name__ == "__main__":
    main()
