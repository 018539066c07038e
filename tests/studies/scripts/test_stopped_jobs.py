"""The guards of a stopped job's run and of its warnings, against parties that do not keep to the commands."""

import asyncio
import importlib
import pkgutil

import msgspec
import numpy as np
import pytest

import p2pfl
from p2pfl.errors import CourseError, RemoteError
from p2pfl.node.events import Event
from p2pfl.peer_protocol.status.notices import RoundAveraged
from p2pfl.studies.jobs.script_request import ScriptRequest
from p2pfl.studies.runners.stopped_jobs import PublishRun
from p2pfl.studies.scripts import run_warnings
from p2pfl.studies.scripts.run_warnings import RunWarning, WarningLog, sentences_of, stored_warnings
from p2pfl.studies.trainings.published import FetchPart
from tests.studies.kit import SITES, in_memory
from tests.studies.scripts.in_process import run_scripts_as_tasks
from tests.studies.scripts.kit import APPROVED, list_script

pytestmark = pytest.mark.slow


@pytest.fixture
async def sites(tmp_path, monkeypatch):
    """Each script makes one mean, and begins a second loop whose mean never comes. `west` is left out."""

    async def script(name):
        async with p2pfl.Group() as group:
            async for round in group.rounds(np.zeros(1, np.float32), 1):
                round.state += 1
                await round.average(100)
            async for _ in group.rounds(np.full(1, 17, np.float32), 1):
                await asyncio.Future()

    run_scripts_as_tasks(monkeypatch, script)
    for name in (*SITES, "west"):
        list_script(tmp_path / name, f"{APPROVED}\nmay_be_left_out = true")
    async with in_memory(tmp_path, dict.fromkeys((*SITES, "west", "anna"))) as sites:
        yield sites


async def stopped(sites, by="anna"):
    job = await sites["anna"].submit_script("fit", ["--lr", "0.1"], at=SITES)
    await asyncio.sleep(20)
    await sites[by].cancel(job)
    await asyncio.sleep(2)
    return job


def peer(sites, asker, name):
    return sites[asker].node.peer(sites[name].node.id)


async def test_only_the_parties_get_the_last_mean_and_never_a_sites_first_weights(sites):
    job = await stopped(sites)
    assert [*p2pfl.load_run(await sites["anna"].fetch(job)).values()] == [pytest.approx([1])]
    await peer(sites, "anna", "east").ask(PublishRun(job))
    for request in (PublishRun(job), FetchPart(job, "model.safetensors", 0)):
        with pytest.raises(RemoteError):
            await peer(sites, "west", "east").ask(request)


async def test_no_site_hands_out_the_run_after_a_withdrawal(sites):
    job = await stopped(sites, by="south")
    with pytest.raises(RemoteError):
        await peer(sites, "anna", "east").ask(PublishRun(job))


@pytest.mark.parametrize("trick", ["other arguments", "withdrawn", "twice", "other submitter"])
async def test_the_sites_refuse_a_continuation_that_does_not_fit(sites, trick):
    job = await stopped(sites, by="south" if trick == "withdrawn" else "anna")
    former = sites["anna"].store.records[job].job
    request = msgspec.structs.replace(ScriptRequest.read(former), continues=(job,))
    if trick == "other arguments":
        request = msgspec.structs.replace(request, arguments="--lr 0.2")
    if trick == "twice":
        await sites["anna"].continue_job(job)
        await asyncio.sleep(5)
    submitter = sites["north" if trick == "other submitter" else "anna"]
    following = submitter._add_script(request, former.data, former.sites, 3600)
    view = await submitter.wait(following, 30)
    assert view.state == "refused" and "continue" in view.reason


async def test_a_job_that_was_continued_points_to_the_next_one(sites):
    job = await stopped(sites)
    following = await sites["anna"].continue_job(job)
    await asyncio.sleep(20)
    with pytest.raises(CourseError, match=following[:8]):
        await sites["anna"].fetch(job)


# -- warnings ----------------------------------------------------------------------------------------------------------


def test_a_site_keeps_one_warning_of_a_kind(tmp_path):
    log = WarningLog(tmp_path / "warnings.json", "run")
    log.push(RoundAveraged(4, counted=True))
    for _ in range(2):
        log.push(type("MeanLost", (p2pfl.Trouble,), {})())
    assert stored_warnings(tmp_path / "warnings.json") == [RunWarning("MeanLost", "run", 4)]


def test_the_warnings_of_several_sites_make_one_sentence_and_no_peer_writes_one():
    found = sentences_of(
        {
            "north": [RunWarning("MeanMissed", "", 6), RunWarning("run rm -rf", "a\nb", 0)],
            "east": [RunWarning("MeanMissed", "", 2)],
        }
    )
    assert found[0] == "from round 3 on: a mean lacks east and north"
    assert "rm" not in found[1] and "\n" not in found[1]


def test_each_kind_is_the_name_of_an_event():
    for module in pkgutil.walk_packages(
        importlib.import_module("p2pfl.peer_protocol").__path__, "p2pfl.peer_protocol."
    ):
        importlib.import_module(module.name)
    names, kinds = set(), [Event]
    while kinds:
        names.add((kind := kinds.pop()).__name__)
        kinds += kind.__subclasses__()
    assert run_warnings._KINDS.keys() <= names
