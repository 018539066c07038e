"""The files that a script's job leaves at its sites, and their removal by `p2pfl runs`."""

import json
import shutil
from functools import partial
from pathlib import Path

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs.reservation import reserved
from p2pfl.errors import JournalError, P2pflError
from p2pfl.peer_protocol.member.pruning import prune_run
from p2pfl.studies.trainings.plan import UNPRUNED
from tests.studies.kit import SITES
from tests.studies.scripts.forked_sites import ForkedSites
from tests.studies.scripts.kit import list_script

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True), pytest.mark.xdist_group("disk")]
MODEL_BYTES = 400_000
SCRIPT = """
import pathlib, time
import numpy as np, p2pfl

model, local = {"w": np.zeros(100_000, np.float32)}, {"v": np.zeros(100_000, np.float32)}
with p2pfl.Group() as group:
    for round in group.rounds(model, 4, local=local):
        if round.number == 3 and (hold := pathlib.Path("hold-3")).exists():
            hold.rename("held-3")
            time.sleep(600)
        model["w"] += 1
        round.average(weight=10)
        group.average({"loss": 1.0}, weight=10)
"""


class LargerSites(ForkedSites):
    def prepare(self, folder):
        list_script(folder)
        (folder / "fit.py").write_text(SCRIPT)

    def folder(self, name, job):
        return self.home / name / ".p2pfl/site/jobs" / job

    def await_pruning(self, job, names=SITES):
        self.until(lambda: not any((self.folder(name, job) / UNPRUNED).exists() for name in names))


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with LargerSites(tmp_path_factory.mktemp("sites")) as sites:
        yield sites


@pytest.fixture
def runs(sites, capsys):
    def command(name, *words):
        capsys.readouterr()
        code = main(["runs", *words, "--json", "--runs", str(sites.home / name / "runs")])
        out, err = capsys.readouterr()
        return code, {row["name"]: row for row in map(json.loads, out.splitlines())}, err

    return command


def has_no_process(child):
    with reserved(child, "group.lock") as free:
        return free


def models_in(folder, pattern="*"):
    return sum(file.stat().st_size for file in folder.rglob(pattern)) // MODEL_BYTES


def test_a_done_job_leaves_its_last_model_until_the_user_removes_it(sites, runs, tmp_path):
    job = sites["anna"].submit_script("fit", ())
    assert sites["anna"].wait(job, 200).state == "done"
    sites.await_pruning(job)
    assert [models_in(sites.folder(name, job)) for name in SITES] == [2, 1, 1]
    for folder in (sites.fetched(job), *(sites.folder(name, job) / "child" for name in SITES)):
        np.testing.assert_allclose(p2pfl.load_run(folder)["w"], 4, atol=1e-4)
    assert len(sites["anna"].curves(job)) == 4
    assert main(["status", str(sites.folder("north", job) / "child")]) == 0

    listed = runs("east")[1][f"jobs/{job}"]
    assert (listed["state"], listed["algorithm"], listed["bytes"] // MODEL_BYTES) == ("done", "fit.py", 2)
    first = sites.folder("east", job)
    records = ("job.json", "sent.jsonl", "training.log", "child/sent.jsonl", "child/kept-secagg.safetensors")
    before = [(first / each).read_bytes() for each in records]
    for name in ("east", "anna"):
        assert runs(name, "remove", f"jobs/{job}", "--yes")[0] == 0
        assert f"jobs/{job}" not in runs(name)[1]
        assert models_in(sites.folder(name, job)) == 0
        with pytest.raises(P2pflError, match="has removed the run of job"):
            sites[name].fetch(job, tmp_path / name)
    assert [(first / each).read_bytes() for each in records] == before


def test_a_stopped_job_keeps_what_a_restart_needs_also_if_it_ends_while_the_service_is_down(sites, runs, tmp_path):
    (sites.home / "north" / "held-3").unlink(missing_ok=True)
    job = sites.held("north", "3")
    code, _, said = runs("north", "remove", f"jobs/{job}", "--yes", "--unfinished")
    assert code and "running" in said
    sites.kill("north")
    child = sites.folder("north", job) / "child"
    damaged = Path(shutil.copytree(child, tmp_path / "damaged", ignore=shutil.ignore_patterns("control")))
    promises = {file: file.read_bytes() for each in ("kept-[sv]*", "local-state-*") for file in child.glob(each)}
    sites["anna"].cancel(job)
    sites.await_pruning(job, ("east", "south"))
    assert models_in(child, "older-model-*")
    sites.start("north")
    sites.await_pruning(job)
    assert (models_in(child, "older-model-*"), models_in(child, "kept-held-*")) == (0, 1)
    assert models_in(child, "local-state-*")
    assert {file: file.read_bytes() for file in promises} == promises
    np.testing.assert_allclose(p2pfl.load_run(child)["w"], 3, atol=1e-4)

    code, _, said = runs("north", "remove", f"jobs/{job}", "--yes")
    assert code and "--unfinished" in said
    assert runs("north", "remove", f"jobs/{job}", "--yes", "--unfinished")[0] == 0
    assert models_in(child) == 0

    for file in damaged.glob("kept-held-*"):
        file.unlink()
    with pytest.raises(JournalError, match="lost the last state"):
        prune_run(damaged, may_resume=False)
    assert models_in(damaged, "older-model-*")

    # A job without its mark is left alone.
    sites.kill("south")
    unmarked = Path(shutil.copy(next(damaged.glob("older-model-*")), sites.folder("south", job) / "child"))
    sites.start("south")
    later = sites["anna"].submit_script("fit", ())
    sites.fetched(later)
    sites.await_pruning(later)
    assert unmarked.exists()


def test_scripts_resume_from_pruned_folders(sites):
    (sites.home / "north" / "held-3").unlink(missing_ok=True)
    job = sites.held("north", "3")
    for name in SITES:
        sites.kill(name)
    for name in SITES:
        child = sites.folder(name, job) / "child"
        sites.until(partial(has_no_process, child))
        prune_run(child, may_resume=True)
        assert not models_in(child, "older-model-*")
    for name in SITES:
        sites.start(name)
    np.testing.assert_allclose(p2pfl.load_run(sites.fetched(job))["w"], 4, atol=1e-4)
    assert not any("damaged" in sites.log(name, job) or "lost the last" in sites.log(name, job) for name in SITES)
