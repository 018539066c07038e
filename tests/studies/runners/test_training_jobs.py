"""Trainings as jobs of real services, on the heart data of three hospitals."""

import json
import os
import sys
from pathlib import Path
from typing import Any

import polars as pl
import psutil
import pytest

from p2pfl.cli.main import main
from p2pfl.course.run_files import SEAL
from p2pfl.errors import ConfigError
from p2pfl.studies.trainings.plan import PLAN
from tests.studies import forking_service
from tests.studies.kit import GLM, SERVICE, SITES, Frames, Processes, in_memory
from tests.studies.trainings.test_process_group import is_gone

pytestmark = pytest.mark.slow
HEART = pl.read_csv(Path(__file__).parents[2] / "published/heart.csv")
FRAMES = {
    name: HEART.filter(hospital=number).select("ill", "age", "male", "rate", "angina", "depression")
    for name, number in zip(SITES, (0, 1, 3), strict=True)
} | {"anna": None}
PEERS = {"name": "fedavgm", "coordinator": "elect", "privacy": "secagg+consistency"}
real = pytest.mark.sockets(patient=True)
preloaded = pytest.mark.preloaded(*SERVICE)


class Sites(Processes):
    """Services that fork their trainings. The site `afresh` and its trainings start as a user's do."""

    def __init__(self, home: Path, frames: Frames, afresh: str = "") -> None:
        super().__init__(home, frames)
        self._afresh = afresh

    def program(self, name: str) -> list[str]:
        if name == self._afresh or sys.platform != "linux":
            return [sys.executable, "-P", "-m", "p2pfl"]  # `preloaded` forks no Python with this option
        return [sys.executable, "-m", forking_service.__name__]


@pytest.fixture(autouse=True)
def importable_tests(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parents[3]), prepend=os.pathsep)


def course(**settings: object) -> dict[str, Any]:
    return {
        "course": {"name": "fedavg", "rounds": 3, **settings},
        "data": {"label": "ill", "standardise": True},
        "train": {"steps": 10, "lr": 0.05},
        "metrics": {"pooled": True},
    }


def approved(sites: Processes, tables: dict[str, Any]) -> str:
    job = sites["anna"].submit(tables, "heart")
    sites.until(lambda: all((view := sites[name].job(job)).needs_approval or view.is_final for name in SITES))
    assert not sites["east"].job(job).is_final, [sites[name].job(job).objections for name in SITES]
    for name in SITES:
        sites[name].approve(job)
    return job


def finish(sites: Processes, job: str) -> None:
    assert sites["anna"].wait(job, 200).state == "done", [sites[name].job(job).objections for name in SITES]


def folder(sites: Processes, name: str, job: str) -> Path:
    return Path(sites[name].job(job).folder)


def rounds(sites: Processes, name: str, job: str) -> list[dict[str, Any]]:
    file = folder(sites, name, job) / "run/metrics.jsonl"
    return [json.loads(line) for line in file.read_text().split("\n")[:-1]] if file.exists() else []


def children(sites: Processes, *names: str) -> list[psutil.Process]:
    """All processes of the trainings of these sites."""
    found = [child for name in names for child in psutil.Process(sites.running[name].pid).children(recursive=True)]
    return [child for child in found if program_of(child) != forking_service.TEMPLATE]


def program_of(process: psutil.Process) -> str:
    try:
        return process.name()
    except psutil.NoSuchProcess:
        return ""


def configure(sites: Processes, name: str, rules: str) -> None:
    sites.kill(name)
    (sites.home / name / "site.toml").write_text(f'[data.heart]\npath = "heart.csv"\n{rules}')
    sites.start(name)
    version = 1 + ("names" in rules)
    sites.until(lambda: sites[name].sites())
    sites.until(lambda: any(v.name == name and v.offers[0].version == version for v in sites["anna"].sites()))


def assert_one_model(sites: Processes, job: str) -> Path:
    """All sites have the published hash, and the submitter's copy predicts as a site's does. Returns that copy."""
    finish(sites, job)
    runs = {name: sites[name].fetch(job[:8], sites.home / name / job) for name in sites}
    hashes = {json.loads((runs[name] / "report.json").read_bytes())["model_hash"] for name in SITES}
    assert hashes == {json.loads(sites["anna"].result(job))["model_hash"]}
    for name in ("anna", "north"):
        table, out = sites.home / "north/heart.csv", sites.home / f"{job}-{name}.csv"
        assert main(["predict", str(runs[name]), str(table), "--to", str(out)]) == 0
    assert (sites.home / f"{job}-anna.csv").read_text() == (sites.home / f"{job}-north.csv").read_text()
    assert main(["report", str(runs["anna"]), "--html", str(page := sites.home / f"{job}.html")]) == 0
    assert "simulat" not in page.read_text()
    return runs["anna"]


@real
@preloaded
@pytest.mark.parametrize("killed", ["north", pytest.param("east", marks=pytest.mark.full)])
def test_peers_train_with_secure_sums_beside_a_question_and_through_a_kill(tmp_path: Path, killed: str) -> None:
    with Sites(tmp_path, FRAMES, afresh="south") as sites:
        tables = course(**PEERS, rounds=8, round_seconds=0.2)
        tables["data"]["test_share"] = 0.5  # with fewer rows, a site refuses to pool the AUC
        job = approved(sites, tables)
        sites.until(lambda: len(rounds(sites, killed, job)) >= 2, 200)
        for child in (lost := children(sites, killed)):
            if program_of(child) != "sh":  # all but the watchdog
                child.suspend()  # so that the training outlasts the question
        assert len(lost) == 2 and not any(child.net_connections("inet") for child in children(sites, *SITES))
        assert sites["south"].wait(sites["south"].submit(GLM, "heart"), 90).state == "done"
        before = rounds(sites, killed, job)
        sites.kill(killed)
        sites.until(lambda: all(is_gone(child.pid) for child in lost))
        assert sites["anna"].job(job).state == "running"
        sites.start(killed)
        fetched = json.loads((assert_one_model(sites, job) / "report.json").read_bytes())
        assert fetched["verdict"]["quality"] is not None
        assert rounds(sites, killed, job)[:2] == before[:2]
        counts = sorted(row["participants"] for row in rounds(sites, "south", job))
        assert counts in ([3] * 8, [0] + [3] * 7)  # a masked sum that was cut off gives no update
        sent = (folder(sites, "south", job) / "run/sent.jsonl").read_text()
        assert '"model update, masked"' in sent and '"model update"' not in sent
        assert not children(sites, *SITES)
    assert not [
        log for log in (*tmp_path.rglob("*.log"), *tmp_path.glob("*/log.txt")) if "Traceback" in log.read_text()
    ]


@real
@preloaded
def test_a_cancel_frees_the_slots_for_gossip(tmp_path: Path) -> None:
    with Sites(tmp_path, FRAMES) as sites:
        long = approved(sites, course(rounds=10_000, round_seconds=1))
        sites.until(lambda: rounds(sites, "east", long), 200)
        running, queued = children(sites, *SITES), approved(sites, course(name="dpsgd"))
        seen = len(rounds(sites, "east", long))
        sites.until(lambda: len(rounds(sites, "east", long)) > seen + 2)
        assert not (folder(sites, "east", queued) / PLAN).exists()
        sites["anna"].cancel(long)
        sites.until(lambda: all(is_gone(child.pid) for child in running))
        assert_one_model(sites, queued)
        assert {client.job(long).state for client in sites.values()} == {"cancelled"}


@real
@preloaded
def test_a_large_model_is_published_without_the_leaders_names_paths_and_rare_values(tmp_path: Path) -> None:
    ward = pl.when(pl.col("age") > 50).then(pl.lit("old")).otherwise(pl.lit("young"))
    frames = {name: HEART[n::3].select("ill", "age", "rate", ward=ward) for n, name in enumerate(SITES)}
    frames["east"][0, "ward"] = "rare-value"
    frames["east"] = frames["east"].rename({"age": "own-name"})
    with Sites(tmp_path, {**frames, "anna": None}) as sites:
        configure(sites, "east", 'names = { age = "own-name" }')
        (tmp_path / "south/heart.csv").write_text("the job reads the frozen copy")
        tables = course(privacy="secagg") | {"model": {"hidden": [1200, 1200]}}
        tables["data"] |= {"where": "age >= 40", "derive": {"reserve": "220 - age - rate"}}
        job = approved(sites, tables)
        published = b"".join(file.read_bytes() for file in assert_one_model(sites, job).iterdir())
        assert len(published) > 5e6
        got, own = (json.loads((tmp_path / name / job / "report.json").read_bytes()) for name in ("anna", "north"))
        assert got["verdict"]["lines"][0] == own["verdict"]["lines"][0]
        assert "pooled over 3" in sites.command("anna", "jobs", "fetch", job)
        assert not [text for text in (b"rare-value", b"own-name", b"heart.csv") if text in published]
        with pytest.raises(ConfigError, match="exists"):
            sites["anna"].fetch(job, tmp_path / "anna" / job)


@real
@preloaded
def test_allowed_code_trains_on_the_ledger_of_the_data_and_own_models_stay(tmp_path: Path) -> None:
    with Sites(tmp_path, FRAMES) as sites:
        for name in SITES:
            (tmp_path / name / "net.py").write_text("import torch\ndef net(): return torch.nn.Linear(5, 2)")
            configure(sites, name, 'ledger = "cardio"\npolicy = { code = ["./net.py:net"] }')
        tables = course(name="dpsgd", finish="own") | {"model": {"name": "./net.py:net"}, "metrics": {}}
        tables |= {"privacy": {"mode": "ldp", "epsilon": 5.0}, "data": {"label": "ill", "labels": ["0", "1"]}}
        finish(sites, job := approved(sites, tables))
        with pytest.raises(ConfigError, match=r"course\.finish"):
            sites["anna"].fetch(job, tmp_path / "fetched")
        for name in SITES:
            assert not (sites[name].fetch(job, tmp_path / name / "fetched") / SEAL).exists()
            assert len(next((tmp_path / name).rglob("data-cardio.ledger")).read_text().splitlines()) == 3


@real
@preloaded
def test_a_limit_at_one_site_ends_the_job_at_all(tmp_path: Path) -> None:
    with Sites(tmp_path, FRAMES) as sites:
        configure(sites, "north", "[training]\nmemory_gb = 0.005")  # a fork shares most of its pages
        assert sites["anna"].wait(job := approved(sites, course()), 200).state == "failed"
        assert "training.memory_gb" in sites["north"].job(job).objections[0]
        sites.until(lambda: not children(sites, *SITES))


@real
@preloaded
def test_gossip_pauses_while_a_site_is_away(tmp_path: Path) -> None:
    with Sites(tmp_path, FRAMES) as sites:
        job = approved(sites, course(name="dpsgd", rounds=8, round_seconds=0.5))
        sites.until(lambda: rounds(sites, "east", job), 200)
        sites.kill("east")
        sites.until(lambda: not children(sites, "north", "south"), 200)
        sites.start("east")
        assert_one_model(sites, job)
        assert [rounds(sites, name, job)[-1]["participants"] for name in SITES] == [3, 3, 3]


@real
@preloaded
def test_a_rule_that_only_the_child_can_check_refuses_the_job(tmp_path: Path) -> None:
    frames = {name: FRAMES[name].with_columns(ward=pl.format("ward-{}", "male")) for name in SITES}
    with Sites(tmp_path, {**frames, "anna": None}) as sites:
        tables = course() | {"privacy": {"mode": "ldp", "epsilon": 5.0}, "data": {"label": "ill"}, "metrics": {}}
        view = sites["anna"].wait(approved(sites, tables), 200)
        assert view.state == "refused" and "values" in view.reason and "ward-" not in view.reason


@pytest.mark.smoke
async def test_no_approval_allows_code(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        view = await sites.ask(course() | {"model": {"name": "torch.nn:Identity"}})
        assert view.is_final
        for call in ("approve", "fetch"):
            with pytest.raises(ConfigError):
                await sites["north"].calls[call](view.id)
        assert any(["model.name" in "".join((await sites[name].job(view.id)).objections) for name in SITES])


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        (course(endless=True), "course.endless"),
        (course(name="fedbuff"), "course.server_trains = false"),
        (course() | {"model": {"start": "weights.safetensors"}}, "model.start"),
        (course() | {"model": {"name": "own"}}, "model.name"),
        (course(name="vertical-logistic"), "vertical"),
    ],
)
async def test_a_course_that_cannot_be_a_job_is_refused(tmp_path: Path, tables: dict[str, Any], field: str) -> None:
    async with in_memory(tmp_path) as sites:
        with pytest.raises(ConfigError, match=field):
            await sites["anna"].submit(tables, "heart")
