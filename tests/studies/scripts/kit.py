"""Standing sites that list script.py."""

import shutil
from pathlib import Path

import numpy as np
import psutil

from p2pfl.studies.trainings.plan import LOG
from tests.studies.kit import SITES, Processes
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
    size = SIZES.get(name, 30)
    x = np.random.default_rng(size).normal(size=(size, 2))
    return np.c_[x, x @ [1.5, -2.0] + size / 100]


def list_script(folder: Path, rules=APPROVED):
    folder.mkdir(exist_ok=True)
    shutil.copyfile(script.__file__, folder / "fit.py")
    np.savetxt(folder / "rows.txt", rows_of(folder.name))
    (folder / "site.toml").write_text(TABLE.format(rules=rules))


def fedavg(lr, rounds=(SITES,) * script.ROUNDS):
    """The hand-written loop, with these sites in each round. Gives its model, and its loss after each round."""
    w, losses = np.zeros(2, np.float32), []
    for names in rounds:
        sites = [rows_of(name) for name in names]
        weights = [len(rows) for rows in sites]
        w = np.average([script.trained(w, rows, lr) for rows in sites], axis=0, weights=weights)
        losses.append(script.loss_of(w, np.vstack(sites)))
    return w, losses


class ScriptSites(Processes):
    """Only the founder accepts connections."""

    def __init__(self, home, names=SITES):
        super().__init__(home, dict.fromkeys((*names, "anna")), "--dial-only")

    def start(self, name):
        if name != "anna" and not (self.home / name / "fit.py").exists():
            self.prepare(self.home / name)
        super().start(name)

    def prepare(self, folder):
        list_script(folder)

    def held(self, name, place, *arguments):
        """Submit a job, and wait until a site's script stands at a place."""
        (self.home / name / f"hold-{place}").touch()
        job = self["anna"].submit_script("fit", arguments)
        self.until((self.home / name / f"held-{place}").exists)
        return job

    def kill_script(self, name):
        for child in psutil.Process(self.running[name].pid).children():
            if any("script_child" in word for word in child.cmdline()):
                child.kill()

    def fetched(self, job):
        assert self["anna"].wait(job, 200).state == "done", [self[name].job(job).objections for name in SITES]
        return self["anna"].fetch(job, self.home / "anna" / "runs" / job[:8])

    def log(self, name, job):
        return Path(self[name].job(job).folder, LOG).read_text()
