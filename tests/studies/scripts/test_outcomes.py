"""A job that stops gives its run so far and can be continued, and each result says what has made it."""

import json
import time
from contextlib import chdir

import numpy as np
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs.fetched_scripts import fetched_script
from p2pfl.errors import ConfigError, CourseError
from tests.studies.kit import SITES
from tests.studies.scripts.forked_sites import ForkedSites
from tests.studies.scripts.kit import fedavg

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True), pytest.mark.xdist_group("outcomes")]


@pytest.fixture(scope="module")
def running(tmp_path_factory):
    with ForkedSites(tmp_path_factory.mktemp("sites")) as sites:
        yield sites


@pytest.fixture
def sites(running):
    yield running
    for pattern in ("raise-*", "kill-*", "spoil-*", "hold-*", "held-*"):
        for file in running.home.glob(f"*/{pattern}"):
            file.unlink()


def rows_in(folder):
    return [json.loads(line) for line in (folder / "metrics.jsonl").read_text().splitlines()]


def digest_at(sites, name):
    [view] = [view for view in sites["anna"].sites() if view.name == name]
    return view.offers[0].digest


def test_a_job_whose_first_site_fails_gives_its_rounds_and_goes_on_after_a_fix(sites, capsys):
    began = time.time()
    first_site = next(view.name for view in sites["anna"].sites() if not view.is_own)
    (sites.home / first_site / "raise-2").touch()
    with chdir(sites.home / "anna"):
        assert main(["submit", "--script", "fit", "--", "--lr", "0.3"]) == 1
    printed = capsys.readouterr()
    job = sites["anna"].jobs()[-1]
    assert job.sites[0] == first_site
    assert f"{first_site}: its script has run out of memory" in printed.err
    assert f"p2pfl jobs continue {job.id[:8]}" in printed.err and "patient" not in printed.err + printed.out
    so_far = sites.home / "anna" / "runs" / job.id[:8]
    np.testing.assert_allclose(p2pfl.load_run(so_far)["w"], fedavg(0.3, [SITES] * 2)[0], atol=1e-5)
    assert [sorted(row["counted"]) for row in rows_in(so_far)] == [[*SITES]] * 2
    assert "run out of memory" in fetched_script(so_far).origin.unfinished

    (sites.home / first_site / "raise-2").unlink()
    before = digest_at(sites, first_site)
    with (sites.home / first_site / "fit.py").open("a") as file:
        file.write("# the fix\n")
    sites.until(lambda: digest_at(sites, first_site) != before)
    following = sites["anna"].continue_job(job.id)
    sites.until(lambda: sites[first_site].job(following).needs_approval)
    assert "code has changed" in sites[first_site].job(following).objections[0]
    sites.until(lambda: [*sites["anna"].job(following).waits_for] == [first_site])  # the others accept by themselves
    sites[first_site].approve(following)
    printed = sites.command("anna", "jobs", "continue", job.id[:8])  # it finds the job that is under way
    whole = sites.home / "anna" / printed.rpartition("run folder ")[2]
    model, losses = fedavg(0.3)
    np.testing.assert_allclose(p2pfl.load_run(whole)["w"], model, atol=1e-5)
    np.testing.assert_allclose([row["metrics"]["loss"] for row in rows_in(whole)], losses, rtol=1e-4)
    origin = fetched_script(whole).origin
    [earlier] = origin.earlier
    assert (origin.job, earlier.job, origin.submitter, origin.unfinished) == (following, job.id, "anna", "")
    assert [name for name in SITES if origin.digests[name] != earlier.digests[name]] == [first_site]
    assert began <= earlier.submitted <= earlier.started <= earlier.ended <= origin.started <= origin.ended
    assert following[:8] in sites["anna"].job(job.id).standing
    with pytest.raises(ConfigError, match=f"{job.id[:8]} was continued as job {following[:8]}, which is done"):
        sites["anna"].continue_job(job.id)


def test_the_submitter_sees_who_holds_up_a_round_and_who_has_no_slot_and_may_cancel(sites):
    job = sites.held("north", "fold0-2")
    sites.until(lambda: sites["anna"].job(job).waits_for == {"north": "holds up round 3"})
    queued = sites["anna"].submit_script("fit", ["--lr", 0.2])
    sites.until(lambda: sites["anna"].job(queued).waits_for == dict.fromkeys(SITES, "has no free slot"))
    assert sites["anna"].job(queued).state == "waiting"
    sites["anna"].cancel(job)
    folder = sites["anna"].fetch(job, sites.home / "anna" / "cancelled")
    assert len(rows_in(folder)) == 2 and "cancelled" in fetched_script(folder).origin.unfinished
    sites.fetched(queued)
    whole = sites.fetched(sites["anna"].continue_job(job))
    np.testing.assert_allclose(p2pfl.load_run(whole)["w"], fedavg(0.1)[0], atol=1e-5)


def test_a_site_that_withdraws_leaves_no_model_and_no_job_to_continue(sites):
    job = sites.held("north", "fold0-2")
    sites["south"].cancel(job)
    assert not sites["anna"].wait(job, 30).is_stopped
    with pytest.raises(ConfigError, match="withdrawn"):
        sites["anna"].fetch(job, sites.home / "anna" / "withdrawn")
    with pytest.raises(ConfigError, match="withdrawn"):
        sites["anna"].continue_job(job)


def test_a_job_without_a_mean_gives_no_sites_first_weights(sites):
    job = sites.held("north", "fold0-0")
    sites["anna"].cancel(job)
    with pytest.raises(CourseError, match="has a result"):
        sites["anna"].fetch(job, sites.home / "anna" / "early")


def test_a_script_that_the_system_kills_is_called_killed(sites):
    (sites.home / "south" / "kill-1").touch()
    job = sites["anna"].wait(sites["anna"].submit_script("fit"), 200)
    assert job.is_stopped
    for words in (job.reason, sites["south"].job(job.id).objections[0]):
        assert "killed" in words and "memory" in words


def test_an_update_that_would_ruin_the_model_stops_the_job_and_the_submitter_learns_where(sites):
    (sites.home / "south" / "spoil-2").touch()
    job = sites["anna"].wait(sites["anna"].submit_script("fit"), 200)
    assert job.state == "refused"
    assert "south" in job.reason and "large_update" in job.reason
