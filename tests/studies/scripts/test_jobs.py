"""Scripts as jobs of real services."""

import json

import numpy as np
import pytest

import p2pfl
from p2pfl.course.runs.fetched_scripts import fetched_script
from p2pfl.errors import CourseError
from tests.studies.kit import SITES
from tests.studies.scripts.forked_sites import ForkedSites
from tests.studies.scripts.kit import APPROVED, fedavg, list_script

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


@pytest.fixture(scope="module")
def sites(tmp_path_factory):
    with ForkedSites(tmp_path_factory.mktemp("sites")) as sites:
        yield sites


def check_run(folder, lr):
    model, losses = fedavg(lr)
    np.testing.assert_allclose(p2pfl.load_run(folder)["w"], model, atol=1e-5)
    rows = [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]
    assert [row["participants"] for row in rows] == [3] * 3
    np.testing.assert_allclose([row["metrics"]["loss"] for row in rows], losses, rtol=1e-4)


@pytest.mark.xdist_group("script sites")
def test_an_analyst_sweeps_follows_and_compares(sites, tmp_path):
    printed = sites.command("anna", "submit", "--script", "fit", "--", "--lr", "0.3")
    assert "fold0 round 3, with 3 sites  loss " in printed
    first = sites.home / "anna" / printed.rpartition("run folder ")[2]
    check_run(first, 0.3)
    assert (sites.home / "north" / "loop.txt").read_text() == "uvloop"
    second = p2pfl.study("fit.py", folder=sites.home / "anna").run("--lr", 0.05, runs=tmp_path)
    check_run(second, 0.05)
    assert {each.name for each in second.iterdir()} == {"metrics.jsonl", "model.safetensors", "report.json"}
    report = sites.command("anna", "report", str(first), str(second), "--json")
    compared = [json.loads(line) for line in report.splitlines()]
    assert [each["course"] for each in compared] == ["fit.py --lr 0.3", "fit.py --lr 0.05"]
    assert [each["best"] for each in compared] == pytest.approx([fedavg(lr)[1][-1] for lr in (0.3, 0.05)], rel=1e-4)
    assert not any("WARNING" in sites.log(name, second.name) for name in SITES)


@pytest.mark.xdist_group("script sites")
def test_a_site_reboots_within_a_run_while_the_analyst_sees_the_curve_and_its_name(sites):
    job = sites.held("north", "fold0-2")
    sites.until(lambda: len(sites["anna"].curves(job)) == 2)
    sites.kill("north")
    sites.until(lambda: sites["anna"].job(job).waits_for == {"north": "is offline"})
    sites.start("north")
    check_run(sites.fetched(job), 0.1)


@pytest.mark.xdist_group("script sites")
@pytest.mark.parametrize("place", ["fold0-end", "fold1-1", "fold1-end", "saving"])
def test_a_script_with_two_runs_that_is_killed_ends_like_the_others(sites, place):
    final = sites.home / "south" / "final.txt"
    final.unlink(missing_ok=True)
    job = sites.held("south", place, "--folds", 2)
    assert sites["anna"].wait(job, 5).state == "running"  # the others would have left by now
    sites.kill_script("south")
    folder = sites.fetched(job)
    check_run(folder / "fold0", 0.1)
    check_run(folder / "fold1", 0.05)
    np.testing.assert_allclose(np.loadtxt(final), fedavg(0.05)[0], atol=1e-5)
    assert not any(word in sites.log(name, job) for name in SITES for word in ("gone=", "seat-"))


@pytest.mark.xdist_group("script sites")
def test_a_traceback_stays_at_its_site(sites):
    job = sites["anna"].submit_script("fit", ["--fail"])
    sites["anna"].wait(job, 100)
    with pytest.raises(CourseError, match="north: its script has failed"):
        sites["anna"].result(job)
    has_secret = {
        name: any(
            b"patient 17" in file.read_bytes() for file in (sites.home / name / ".p2pfl").rglob("*") if file.is_file()
        )
        for name in sites
    }
    assert has_secret == {"east": False, "north": True, "south": False, "anna": False}
    assert "patient 17" in sites["north"].job(job).objections[0]


class ConsentingSites(ForkedSites):
    def prepare(self, folder):
        list_script(folder, f"{APPROVED}\nmay_be_left_out = true")


def test_a_warning_reaches_the_submitter_and_the_result(tmp_path):
    with ConsentingSites(tmp_path, (*SITES, "west")) as sites:
        (tmp_path / "west" / "break").touch()
        printed = sites.command("anna", "submit", "--script", "fit")
    warning = "in the run 'fold0', from round 3 on: west has left the loop before the others"
    assert f"WARNING: {warning}" in printed.splitlines()
    assert warning in fetched_script(tmp_path / "anna" / printed.rpartition("run folder ")[2]).warnings


def test_a_break_ends_no_job_that_has_enough_sites_and_hangs_none(tmp_path):
    names = (*SITES, "west")
    with ConsentingSites(tmp_path, names) as sites:

        def submitted(*leavers):
            for name in names:
                (tmp_path / name / "break").unlink(missing_ok=True)
            for name in leavers:
                (tmp_path / name / "break").touch()
            return sites["anna"].submit_script("fit")

        for leavers in (names, *zip(names)):  # one of the four leads the group, and one publishes the model
            stayers = [name for name in names if name not in leavers]
            expected, _ = fedavg(0.1, [names, names, stayers] if stayers else [names, names])
            np.testing.assert_allclose(p2pfl.load_run(sites.fetched(submitted(*leavers)))["w"], expected, atol=1e-5)
        job = sites["anna"].wait(submitted("east", "north"), 200)
        assert job.state == "failed" and "too few sites were left" in job.reason
