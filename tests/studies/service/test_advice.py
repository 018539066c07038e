"""A wait names its cure, a job for a removed member ends, and a site is told what its study logs and leaves open."""

import asyncio

import polars as pl
import pytest

from p2pfl.cli.main import main
from p2pfl.course.hosting.node_process.signatory import Signatory
from p2pfl.course.run_files import SITE_STATE
from p2pfl.errors import ConfigError
from p2pfl.host.access_files import NodeCard
from p2pfl.studies.jobs.jobs import question_of
from p2pfl.studies.sites.control import SiteClient
from tests.studies.consent.test_agreed_studies import NUMBERED, TABLE_ONE, agreed, asked, model
from tests.studies.consent.test_subsets import FORMULA, ask, frames, held_at, with_kg_in
from tests.studies.kit import GLM, SITES, in_memory, patients, signer_of, usual_frames
from tests.studies.sites.test_succession import remove
from tests.sweeps import full

pytestmark = pytest.mark.slow
BY_SEX = {"course": {"name": "statistics", "by": "sex"}, "data": {"use": ["age"]}}


@pytest.mark.parametrize("at", [(), full(SITES)])
async def test_a_job_that_waits_for_a_removed_site_ends_and_can_be_asked_again(tmp_path, at):
    async with in_memory(tmp_path, frames()) as sites:
        study = await agreed(sites)
        await sites["acre"].approve(study)
        assert (await ask(sites, GLM, study=study)).state == "done"
        await sites.stop("acre")
        stuck = await ask(sites, BY_SEX, *at, study=study)
        assert stuck.waits_for == {"acre": "is offline"} and "`p2pfl remove`" in stuck.advice
        assert ("`at`" in stuck.advice) == (not at)
        remove(sites, "east", "acre")
        await asyncio.sleep(2)
        ended = await sites["anna"].job(stuck.id)
        assert ended.state == "cancelled" and "acre" in ended.reason
        assert (await ask(sites, BY_SEX, *at, study=study)).state == "done"


async def test_a_service_that_has_just_started_does_not_find_such_a_job_again(tmp_path):
    async with in_memory(tmp_path, frames()) as sites:
        await ask(sites, GLM)
        await sites.stop("acre")
        stuck = await ask(sites, GLM, *SITES)
        for name in ("anna", *SITES):
            await sites.stop(name)
        for name in (*SITES, "anna"):
            await sites.start(name)
        remove(sites, "east", "acre")
        await asyncio.sleep(3)
        assert not (await sites["anna"].job(stuck.id)).is_final  # a result may still be on its way
        assert await sites["anna"].submit(GLM, "heart", at=SITES) != stuck.id


def test_a_successor_that_has_not_heard_the_votes_is_told_so(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    SITE_STATE.mkdir(parents=True)
    founder = signer_of("east").peer_id
    with pytest.raises(ConfigError, match="half of the voters"):
        Signatory(NodeCard(signer_of("north").peer_id, "p2pfl", "", founder, (founder,))).remove("east")


@pytest.mark.smoke
@pytest.mark.parametrize("word", ["cancel", "refuse"])
async def test_a_site_is_told_what_runs_without_the_study(tmp_path, monkeypatch, capsys, word):
    async with in_memory(tmp_path) as sites:
        study = await sites["anna"].studies.propose("heart", "a test")
        await asyncio.sleep(1)
        if word == "cancel":
            await sites["north"].approve(study)
        view = await getattr(sites["north"], word)(study)
        job = await asked(sites, TABLE_ONE, study)
        assert study[:8] in (await sites["north"].job(job.id)).advice
        assert not (await sites["south"].job(job.id)).advice
        await sites.configure("north", 'submitters = ["east"]')
        assert (await asked(sites, model(), study)).state == "refused"
    monkeypatch.setattr(SiteClient, word, lambda *_: view)
    assert main(["jobs", word, study]) == 0
    shown = capsys.readouterr().out
    assert "still run" in shown and "`submitters`" in shown


async def test_the_log_has_one_short_line_for_each_question(tmp_path):
    async with in_memory(tmp_path, NUMBERED) as sites:
        study = await agreed(sites)
        jobs = [await asked(sites, model(where=f"n >= {n}" + " and n < 999" * 9), study) for n in (50, 55, 56)]
        log = (await sites["north"].job(study)).study.log
    assert [each.job for each in log] == [each.id for each in jobs[1:]]
    assert (log[1].persons, log[1].earlier[0], len(log[1].findings) > 1) == (1, jobs[1].id, True)
    assert jobs[1].id[:8] in log[1].line and len(log[1].line) < 140


@pytest.mark.smoke
def test_a_description_is_shown_by_its_columns():
    describe = {"course": {"name": "statistics"}, "data": {"label": "label", "use": ["age", "sex"]}}
    assert [*question_of(describe)] == ["columns: age, sex"]
    assert [*question_of(describe | {"data": {"label": "label"}})] == ["columns: all"]
    assert [*question_of(GLM)] == ["label: ill"]
    assert not [*question_of({"course": 3, "data": []})]


async def test_a_list_of_sites_that_cannot_answer_says_whether_it_is_whole(tmp_path):
    async with in_memory(tmp_path, frames(acre=with_kg_in(2), north=with_kg_in(0, 1), south=with_kg_in(0))) as sites:
        assert "further sites" in (await ask(sites, FORMULA)).reason


@pytest.mark.smoke
async def test_a_level_that_only_the_whole_tables_name_needs_consent_if_few_sites_have_it(tmp_path):
    row = pl.int_range(200)
    own = {name: patients(seed).with_columns(n=row, ward=row % 2 + 2 * (row >= 100)) for seed, name in enumerate(SITES)}
    for name in ("north", "south"):
        own[name] = own[name].with_columns(ward=pl.when(row < 6).then(2).otherwise("ward"))
    async with in_memory(tmp_path, usual_frames() | own) as sites:
        view = await ask(sites, model("kg ~ factor(ward)", where="n < 100"))
        for name in ("north", "south"):  # they hold it for their own few rows
            await sites[name].approve(view.id)
        await asyncio.sleep(5)
        assert await held_at(sites, view) == {"east"}
        assert (await sites["east"].job(view.id)).objections[-1].startswith("sites")
