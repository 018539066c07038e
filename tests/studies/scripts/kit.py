"""Standing sites that list script.py."""

import shutil
from pathlib import Path

import numpy as np

from tests.studies.scripts import script

SIZES = {"east": 40, "north": 25, "south": 60}
TABLE = """
[scripts.fit]
path = "fit.py"
fixed = ["rows.txt"]
{rules}

[scripts.fit.arguments]
"--lr" = {{ least = 0.001, most = 0.5 }}
"--folds" = {{ least = 1, most = 3 }}
"--fail" = "switch"
"""
APPROVED = 'approved_for = ["anna"]'


def rows_of(name):
    x = np.random.default_rng(SIZES[name]).normal(size=(SIZES[name], 2))
    return np.c_[x, x @ [1.5, -2.0] + SIZES[name] / 100]


def list_script(folder: Path, rules=APPROVED):
    folder.mkdir(exist_ok=True)
    shutil.copyfile(script.__file__, folder / "fit.py")
    np.savetxt(folder / "rows.txt", rows_of(folder.name))
    (folder / "site.toml").write_text(TABLE.format(rules=rules))


def fedavg(lr):
    """The hand-written loop. Gives its model, and its loss after each round."""
    w, losses = np.zeros(2, np.float32), []
    sites, weights = [rows_of(name) for name in SIZES], list(SIZES.values())
    for _ in range(script.ROUNDS):
        w = np.average([script.trained(w, rows, lr) for rows in sites], axis=0, weights=weights)
        losses.append(script.loss_of(w, np.vstack(sites)))
    return w, losses
