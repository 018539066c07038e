"""The submitter of a job gets the model that was scored, or is told that it has another one."""

import json

import pytest

import p2pfl
from p2pfl.course.runs.fetched_scripts import fetched_script
from tests.studies.scripts.kit import ScriptSites

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]
SCRIPT = """
import sys
import numpy as np
import p2pfl

is_late = "--late" in sys.argv
model = np.zeros(2, np.float32)
best = {"loss": float("inf")}
with p2pfl.Group() as group:
    for round in group.rounds({"w": model}, 5, local=[best]):
        model += 0.5 + 0.01 * (group.index - 1)
        round.average()
        loss = group.average(float((model[0] - 1) ** 2), weight=1, name="validation")
        if loss < best["loss"]:
            best["loss"] = loss
            if is_late:
                best["weights"] = model.copy()
            else:
                round.keep()
    if is_late:
        model[:] = best["weights"]
    group.average(float(model[0]), weight=1, name="test")
"""
TABLE = '[scripts.fit]\npath = "fit.py"\napproved_for = ["anna"]\narguments = { "--late" = "switch" }\n'


class Sites(ScriptSites):
    def prepare(self, folder):
        folder.mkdir(exist_ok=True)
        (folder / "fit.py").write_text(SCRIPT)
        (folder / "site.toml").write_text(TABLE)


def test_a_job_hands_over_the_model_that_it_has_scored(tmp_path):
    with Sites(tmp_path) as sites:
        kept, late = (sites.fetched(sites["anna"].submit_script("fit", words)) for words in ((), ("--late",)))

    def last_metrics(folder):
        return json.loads((folder / "metrics.jsonl").read_text().splitlines()[-1])["metrics"]

    best = pytest.approx(1, abs=1e-4)
    assert p2pfl.load_run(kept)["w"][0].item() == best and last_metrics(kept)["test"] == best
    assert not fetched_script(kept).warnings

    assert p2pfl.load_run(late)["w"][0].item() == pytest.approx(2.5, abs=1e-4)
    assert "test" not in last_metrics(late) and last_metrics(late)["test (changed model)"] == best
    assert not fetched_script(late).warnings  # the name of the score says it
