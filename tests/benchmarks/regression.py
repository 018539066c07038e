"""Compares `glm` and `cox` over several sites with statsmodels on the pooled rows.

FOLDER has abalone.csv (label `rings`) and telco.csv.gz (`Churn`). The other tables come with
the tests. The sites are equal parts in the order of the file.
"""

import argparse
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pandas as pd
import statsmodels.api as sm

from p2pfl.course.simulation.run import simulate
from tests.tables.methods.regressions import RESULTS, SURVIVAL, column, dealt, gbsg2, heart, matrix_of, setup_of

SITES = 4


def compare(title: str, name: str, frame: pd.DataFrame, data: dict[str, str], **settings: Any) -> None:
    """Print one line of the table."""
    parts = dealt(frame, SITES)
    report = simulate(setup_of(name, parts, data, **settings))
    result, used = msgspec.json.decode(report.result, type=RESULTS[name]), frame.dropna()
    labels, matrix = used[data["label"]], matrix_of(used, result)
    if name == "cox":
        strata = np.repeat(range(SITES), list(map(len, parts))) if result.baseline == "site" else None
        oracle = sm.PHReg(used["time"], matrix, labels, strata=strata, ties="efron").fit(method="newton", tol=1e-12)
    else:
        labels = (labels == labels.max()) * 1.0 if result.family == "binomial" else labels
        scales = column(result, "scale")  # statsmodels loses digits on columns of very different sizes
        model = sm.GLM(labels, matrix / scales, getattr(sm.families, result.family.title())())
        oracle = model.fit(model.fit(tol=1e-12).params, tol=1e-12)
    scales = 1.0 if name == "cox" else scales
    apart = np.abs(column(result, "estimate") * scales - oracle.params)
    errors = np.abs(column(result, "error") * scales / oracle.bse - 1)
    gaps = " | ".join(f"{each.max():.1g}" for each in (apart / np.abs(oracle.params), apart / oracle.bse, errors))
    print(f"| {title} | {result.rows:,} | {len(matrix.columns)} | {len(report.rounds)} | {gaps} |", flush=True)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path, metavar="FOLDER")
    folder = parser.parse_args().folder
    ill = heart().drop(columns="hospital")
    ill = ill.assign(pain=ill["pain"].map("type {}".format), ecg=ill["ecg"].map("type {}".format))
    compare("Heart, binomial", "glm", ill, {"label": "ill"})
    compare("randhie, Poisson", "glm", sm.datasets.randhie.load_pandas().data, {"label": "mdvis"}, family="poisson")
    compare("abalone, Gaussian", "glm", pd.read_csv(folder / "abalone.csv"), {"label": "rings"})
    telco = pd.read_csv(folder / "telco.csv.gz", na_values=" ").drop(columns="customerID")
    compare("Telco, binomial", "glm", telco, {"label": "Churn"})
    compare("gbsg2, Cox by site", "cox", gbsg2(), SURVIVAL)
    compare("gbsg2, common baseline, exact times", "cox", gbsg2(), SURVIVAL, baseline="common", min_rows=0)
    compare("gbsg2, common baseline, `min_rows = 10`", "cox", gbsg2(), SURVIVAL, baseline="common")


if __name__ == "__main__":
    main()
