"""When a site runs its script for a job, and when it refuses. On virtual time, so no script is ever run."""

import asyncio
import hashlib
from contextlib import asynccontextmanager
from pathlib import Path

import msgspec
import pytest

from p2pfl.errors import ConfigError, CourseError, RemoteError
from p2pfl.script.places.job import JOB
from p2pfl.studies.runners import children, script_child
from p2pfl.studies.runners.script_jobs import CheckScript, FetchCurves
from p2pfl.studies.service import service
from p2pfl.studies.trainings.plan import TrainingOutcome
from p2pfl.studies.trainings.published import download
from tests.studies.kit import GLM, SITES, in_memory, patients
from tests.studies.scripts.kit import APPROVED, list_script

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def started(monkeypatch):
    """The sites whose child has come to its script. Each child stays there."""
    names = []

    class Reached(BaseException):
        pass

    def reach(plan):
        names.append(Path(plan.home).name)
        raise Reached

    async def run_here(command, log, limits):
        try:
            return script_child.main(Path(command[-1]))
        except Reached:
            await asyncio.Event().wait()

    monkeypatch.setenv(JOB, "")  # restores it after `main`
    monkeypatch.setattr(script_child, "_run_script", reach)
    monkeypatch.setattr(children, "run_limited", run_here)
    return names


@asynccontextmanager
async def listing(home, frames=None, **rules):
    for name in SITES:
        list_script(home / name, rules.get(name, APPROVED))
    async with in_memory(home, dict.fromkeys((*SITES, "anna")) | (frames or {})) as sites:
        yield sites


async def submitted(sites, *words, by="anna", **options):
    job = await sites[by].submit_script("fit", words, **options)
    await asyncio.sleep(5)
    return await sites[by].job(job)


def edit(sites, name):
    with (sites.home / name / "fit.py").open("a") as file:
        file.write("# edited\n")
    return hashlib.sha256((sites.home / name / "fit.py").read_bytes()).hexdigest()


@pytest.mark.parametrize(
    ("words", "cause"),
    [(["--data", "/etc/passwd"], "and not '--data'"), (["--lr", "0.6"], "must be a number from 0.001 to 0.5")],
)
async def test_an_argument_that_a_site_does_not_list_is_refused(tmp_path, started, words, cause):
    async with listing(tmp_path) as sites:
        job = await submitted(sites, *words)
    assert job.state == "refused" and cause in job.reason and not started


@pytest.mark.parametrize("rule", ['require = "secure-sum"', 'require = "all-sites"', "min_cohort = 4"])
async def test_a_job_with_too_few_sites_for_a_policy_is_refused_and_does_not_wait(tmp_path, started, rule):
    async with listing(tmp_path, south=f"{APPROVED}\npartners = {[*SITES]}\npolicy = {{ {rule} }}") as sites:
        job = await submitted(sites)
    assert job.state == "refused" and "south: its policy needs" in job.reason and not started


async def test_the_approval_shows_the_digest_the_arguments_the_partners_and_what_leaves(tmp_path, started):
    async with listing(tmp_path, north="") as sites:
        job = await submitted(sites, "--lr", "0.2")
        assert [*job.waits_for] == ["north"] and not started
        held = await sites["north"].job(job.id)
        digest = hashlib.sha256((tmp_path / "north" / "fit.py").read_bytes()).hexdigest()
        shown = (digest, "fit.py rows.txt --lr=0.2", "partners are east, south", "anna, gets the global model")
        assert held.needs_approval and all(each in "\n".join(held.terms) for each in shown)
        assert not job.terms and "rows.txt" not in repr(job)
        await sites["north"].approve(job.id)
        await asyncio.sleep(5)
        assert sorted(started) == [*SITES]
        assert (await sites["north"].job((await submitted(sites, "--lr", "0.2")).id)).needs_approval


async def test_a_script_that_is_allowed_to_one_submitter_is_not_allowed_to_another(tmp_path, started):
    async with listing(tmp_path, {"ben": None}, south=f'{APPROVED}\nsubmitters = ["anna", "ben"]') as sites:
        assert {*(await submitted(sites, by="ben")).waits_for} == {*SITES} and not started
        job = await submitted(sites, "--data", "x", by="east")
        assert "east is not among its submitters" in (await sites["south"].job(job.id)).objections[0]


async def test_a_script_that_is_edited_after_the_approval_is_refused(tmp_path, started):
    async with listing(tmp_path, north="", south="") as sites:
        job = await submitted(sites)
        await sites["north"].approve(job.id)
        edit(sites, "north")
        await sites["south"].approve(job.id)
        await asyncio.sleep(5)
        job = await sites["anna"].job(job.id)
    assert job.state == "refused" and "north: its script has been edited" in job.reason and "north" not in started


async def test_an_approval_does_not_cover_a_file_that_it_has_not_shown(tmp_path, started):
    async with listing(tmp_path, north="") as sites:
        job = await submitted(sites)
        edit(sites, "north")
        with pytest.raises((ConfigError, CourseError), match="edited"):
            await sites["north"].result((await sites["north"].approve(job.id)).id)
    assert not started


async def test_all_are_told_of_a_script_that_differs_before_it_starts(tmp_path, started, caplog):
    async with listing(tmp_path, north="") as sites:
        digest = edit(sites, "south")
        await asyncio.sleep(5)
        job = await submitted(sites)
        told = f"{digest[:12]} at south"
        assert told in job.advice and told in "".join((await sites["north"].job(job.id)).terms)
    assert sum(told in each for each in caplog.messages) == 3 and not started


async def test_an_equal_job_is_a_new_one(tmp_path):
    async with listing(tmp_path) as sites:
        assert (await submitted(sites)).id != (await submitted(sites)).id


async def test_a_site_without_the_script_is_left_out_and_keeps_its_own_jobs(tmp_path, started):
    frames = {name: patients(seed) for seed, name in enumerate(("east", "north", "old"))}
    async with listing(tmp_path, frames) as sites:
        assert (await submitted(sites)).sites == SITES
        assert (await sites.ask(GLM)).state == "done"
        with pytest.raises(ConfigError, match=r"old does not offer the script fit; it needs .scripts.fit."):
            await submitted(sites, at=(*SITES, "old"))
        with pytest.raises(ConfigError, match="2 sites would run the script fit"):
            await submitted(sites, at=SITES[:2])
        with pytest.raises(ConfigError, match="no site offers the script fat"):
            await sites["anna"].submit_script("fat", [])


async def test_a_site_refuses_a_script_that_it_has_not_offered(tmp_path, monkeypatch, started):
    async with listing(tmp_path, {"west": None}) as sites:
        offer, *_ = sites["east"].offers
        offers = {sites[name].node.id: offer for name in (*SITES, "west")}
        monkeypatch.setattr(service, "script_sites", lambda *_: offers)
        job = await submitted(sites)
    assert "west: it does not offer the script 'fit.py'" in job.reason and not started


@pytest.mark.parametrize("kind", [CheckScript, FetchCurves])
async def test_only_the_parties_of_a_job_can_follow_it(tmp_path, kind):
    async with listing(tmp_path, {"ben": None}) as sites:
        request, east = kind((await submitted(sites)).id), sites["east"].node.id
        await sites["anna"].node.peer(east).ask(request)
        with pytest.raises(RemoteError):
            await sites["ben"].node.peer(east).ask(request)


@pytest.mark.parametrize("name", ["../report.json", "/tmp/report.json", "a/b/report.json", "a/identity.key"])
async def test_a_site_cannot_choose_a_file_at_the_submitter(tmp_path, name):
    class Leader(msgspec.Struct):
        label: str = "east"

    with pytest.raises(CourseError, match="files that no training publishes"):
        await download(Leader(), "job", TrainingOutcome(files={name: (0, "")}), tmp_path / "runs")
    assert not any(tmp_path.iterdir())
