"""A site approves a study once: its scope, its log, its end, and the rules that it never lifts."""

import asyncio
import datetime
import shutil
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import msgspec
import polars as pl
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.errors import ConfigError, CourseError
from p2pfl.studies.jobs.jobs import JobView, SignedText, SiteDecision, StudyDecision
from p2pfl.studies.sites.control import SiteClient
from p2pfl.studies.sites.proposing import scope_of
from tests.studies.kit import SERVICE, SITES, MemorySites, Processes, in_memory, patients, signer_of, usual_frames
from tests.studies.service.test_guidance import BOTH, RARE

pytestmark = pytest.mark.slow
TABLE_ONE = {"course": {"name": "statistics"}, "data": {"use": ["age", "sex"]}}  # a site holds it, outside a study
ROW = pl.int_range(200)
NUMBERED = {name: frame if frame is None else frame.with_columns(n=ROW) for name, frame in usual_frames().items()}


def model(formula: str = "ill ~ age", **data: object) -> dict[str, Any]:
    return {"course": {"name": "glm", "formula": formula}, "data": data}


async def proposed(sites: MemorySites, purpose: str = "Age and illness", **scope: Any) -> str:
    study = await sites["anna"].studies.propose("heart", purpose, **scope)
    await asyncio.sleep(1)
    return study


async def agreed(sites: MemorySites, **scope: Any) -> str:
    study = await proposed(sites, **scope)
    for name in SITES:
        await sites[name].approve(study)
    await asyncio.sleep(1)
    return study


async def asked(sites: MemorySites, tables: dict[str, Any], study: str, by: str = "anna") -> JobView:
    return await sites.ask(tables, by, study=study)  # type: ignore[arg-type]


async def waiting(sites: MemorySites, name: str = "north") -> list[str]:
    await asyncio.sleep(10)
    return [each.id for each in await sites[name].jobs() if each.needs_approval]


async def restart(sites: MemorySites) -> None:
    for name in list(sites):
        await sites.stop(name)
        await sites.start(name)
    await asyncio.sleep(30)


async def test_one_approval_at_each_site_releases_the_questions_of_a_study(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        study = await proposed(sites)
        job = await asked(sites, TABLE_ONE, study)
        assert study[:8] in job.waits_for["north"] and await waiting(sites) == [study]
        await restart(sites)
        for name in SITES:
            assert await waiting(sites, name) == [study]
            await sites[name].approve(study[:8])
            assert not any(each.needs_approval for each in await sites[name].jobs())  # not even for a moment
        assert (await sites["anna"].wait(job.id, 60)).state == "done"
        await restart(sites)
        assert await proposed(sites) == study and (await sites["anna"].job(study)).standing == "approved"
        assert (await asked(sites, TABLE_ONE | {"seed": 1}, study)).state == "done"
        assert (await sites.ask(TABLE_ONE | {"seed": 2})).state == "waiting"  # it names no study


async def test_a_study_without_a_purpose_asks_only_when_a_question_would_wait(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        study = await proposed(sites, "")
        assert (await asked(sites, model(), study)).state == "done"
        assert [each.study for each in await sites["north"].jobs()] == [None]
        await asked(sites, TABLE_ONE, study)
        assert [await waiting(sites, name) for name in SITES] == [[study]] * 3


async def test_the_approval_of_a_job_is_none_of_its_study(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        study = await proposed(sites)
        job = await asked(sites, TABLE_ONE, study)
        for name in ("north", "south"):
            await sites[name].approve(job.id)
        assert (await sites["anna"].wait(job.id, 60)).state == "done"
        second = await asked(sites, TABLE_ONE | {"seed": 1}, study)
        assert second.state == "waiting"
        await sites["north"].refuse(study)
        assert await waiting(sites) == [second.id]
        assert (await sites["anna"].job(study)).waits_for["north"] == "has refused it"
        with pytest.raises(ConfigError):
            await sites["north"].approve(study)


@pytest.mark.parametrize(
    "tables",
    [
        TABLE_ONE | {"data": {"use": ["age", "kg"]}},
        TABLE_ONE | {"data": {"use": ["age"], "where": "kg > 70"}},
        TABLE_ONE | {"data": {"use": ["age", "x"], "derive": {"x": "y + 1", "y": "kg * 2"}}},
        TABLE_ONE | {"data": {}},
        {"course": {"name": "statistics", "by": "ill"}, "data": {"use": ["age"]}},
        {"course": {"name": "glm", "formula": "age ~ sex", "by_site": True}},
    ],
    ids=["column", "where", "derive", "all columns", "by", "method"],
)
async def test_a_question_outside_the_study_needs_its_own_approval(tmp_path: Path, tables: dict[str, Any]) -> None:
    async with in_memory(tmp_path) as sites:
        study = await agreed(sites, columns=["AGE", "sex"], methods=["statistics"])
        job = await asked(sites, tables, study)
        assert await waiting(sites) == [job.id] and "outside" in job.waits_for["north"]


async def test_a_study_covers_no_other_submitter_partner_or_time(tmp_path: Path) -> None:
    async with in_memory(tmp_path, usual_frames() | {"ben": None}) as sites:
        study = await agreed(sites, until=sites.now() + 200)
        with pytest.raises(ConfigError):
            await asked(sites, TABLE_ONE, study, "ben")
        sites["ben"].studies.own_id = lambda start, data: start  # type: ignore[method-assign]
        held = [(await asked(sites, TABLE_ONE, study, "ben")).id]
        await sites.start("west", patients(5))
        await asyncio.sleep(5)
        held.append((await asked(sites, TABLE_ONE, study)).id)
        assert await waiting(sites, "south") == held
        await asyncio.sleep(200)
        held.append(await sites["anna"].submit(TABLE_ONE, "heart", at=SITES, study=study))
        assert await waiting(sites, "south") == held and (await sites["south"].job(study)).state == "expired"
        assert await proposed(sites) != study


async def test_small_differences_and_corrections_go_into_the_log(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with in_memory(tmp_path, NUMBERED) as sites:
        study = await agreed(sites)
        first, second = [await asked(sites, model(where=f"n >= {n}"), study) for n in (50, 53)]
        rows = pl.read_csv(file := tmp_path / "north" / "heart.csv")
        rows.with_columns(age=pl.col("age") + (ROW == 199), new=ROW % 2).write_csv(file)
        await sites["north"].publish("heart")
        await asyncio.sleep(5)
        corrected = await asked(sites, model(where="n >= 50"), study)
        assert {first.state, second.state, corrected.state} == {"done"} and await proposed(sites) != study
        await restart(sites)
        view = await sites["north"].job(study)
        assert view.study is not None
        fewest = {each.job: each for each in sorted(view.study.log, key=lambda each: -each.persons)}
        assert fewest.keys() == {second.id, corrected.id} and fewest[corrected.id].persons == 1
        assert 0 < fewest[second.id].persons <= 3
        assert all(first.id in {one for e in view.study.log if e.job == job for one in e.earlier} for job in fewest)
        assert not (await sites["anna"].job(study)).study.log  # type: ignore[union-attr]
        outside = await sites.ask(model(where="n >= 55"))  # its rows are compared with those of the study
        assert outside.id in await waiting(sites, "south")
    monkeypatch.setattr(SiteClient, "job", lambda *_: view)
    assert main(["jobs", "show", study]) == 0
    shown = capsys.readouterr().out
    assert all(each in shown for each in ("Age and illness", "n >= 53", "1 person:", first.id[:8], "trust in anna"))


@pytest.mark.parametrize("how", ["site", "submitter", "time"])
async def test_the_end_of_a_study_ends_its_open_jobs(tmp_path: Path, how: str) -> None:
    async with in_memory(tmp_path) as sites:
        study = await agreed(sites, until=sites.now() + (100 if how == "time" else 9999))
        await sites.stop("south")
        job = await asked(sites, TABLE_ONE, study)
        if how != "time":
            await sites["north" if how == "site" else "anna"].cancel(study)
        assert (await sites["anna"].wait(job.id, 200)).state == "cancelled"
        await sites.start("south")
        await asyncio.sleep(30)
        north, south = (sites[name].node.id for name in ("north", "south"))
        heard = sites["south"].store.studies[study]
        assert not heard.is_approved_by(north, sites.now())
        assert heard.is_approved_by(south, sites.now()) == (how == "site")
        assert [(await asked(sites, TABLE_ONE, study)).id] == await waiting(sites)
        assert (await asked(sites, model(), study)).state == "done"  # the rules for single jobs allow it


@pytest.mark.smoke
async def test_a_study_lifts_no_binding_rule(tmp_path: Path) -> None:
    async with in_memory(tmp_path, NUMBERED) as sites:
        study = await agreed(sites)
        assert (await asked(sites, model(where="n < 5"), study)).state == "refused"
        unmasked = await asked(sites, {"course": {"name": "glm", "formula": "ill ~ age", "privacy": "plain"}}, study)
        assert await waiting(sites) == [unmasked.id]
        await sites.configure("north", policy='columns = ["age", "ill"]')
        with pytest.raises(ConfigError):
            await asked(sites, model("ill ~ kg"), study)
        await sites.configure("north", policy="example_epsilon_max = 1.0")
        assert (await asked(sites, model(), study)).state == "refused"


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("rules", "policy"), [("", "example_epsilon_max = 1.0"), ("", 'require = "noise"'), ('submitters = ["east"]', "")]
)
async def test_a_site_is_not_asked_for_a_study_that_its_rules_forbid(tmp_path: Path, rules: str, policy: str) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.configure("north", rules, policy)
        study = await proposed(sites)
        assert not await waiting(sites) and not (await sites["north"].job(study)).terms
        with pytest.raises(ConfigError):
            await sites["north"].approve(study)
        offers = {each.name: each.offers[0].answers for each in await sites["anna"].sites() if each.offers}
        assert "exact" in offers["east"] and ("noise" in offers["north"]) == bool(policy)


async def test_a_study_spares_the_second_asking_for_rare_values(tmp_path: Path) -> None:
    async with in_memory(tmp_path, RARE) as sites:
        assert (await sites.ask(BOTH | {"seed": 1})).wants_rare_cells
        assert (await asked(sites, BOTH, await agreed(sites))).state == "done"


async def test_a_study_is_the_consent_to_answers_without_a_site(tmp_path: Path) -> None:
    async with in_memory(tmp_path, usual_frames() | {"west": patients(5)}) as sites:
        study = await proposed(sites, "")
        assert (await asked(sites, model(), study)).state == "done"
        job = await sites["anna"].submit(model(), "heart", at=SITES, study=study)
        assert await waiting(sites, "west") == [study]
        await sites["west"].approve(study)
        assert (await sites["anna"].wait(job, 60)).state == "done"


async def test_only_a_site_itself_approves_a_study(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        study, east = await proposed(sites), sites["east"]
        north, anna = signer_of("north"), signer_of("anna")
        for forged in (
            SignedText.of(StudyDecision(study, north.peer_id, "yes"), anna),
            SignedText.of(StudyDecision(study, anna.peer_id, "yes"), anna),
            SignedText.of(StudyDecision("0" * 32, north.peer_id, "yes"), north),
            SignedText.of(SiteDecision(study, north.peer_id, "yes"), north),  # the yes to a job with the same text
            msgspec.structs.replace(
                SignedText.of(StudyDecision(study, north.peer_id, "yes"), anna), author=north.peer_id
            ),
        ):
            with pytest.raises(CourseError):
                east.exchange.enter_for_study(east.store.studies[study], [forged])
        with pytest.raises(CourseError):
            east.store.add(east.store.studies[study].stored.signed, 0)


@pytest.mark.compatibility
async def test_an_upgrade_answers_nothing_that_was_held(tmp_path: Path) -> None:
    """Release 0.4.0 has stored a glm that failed over rare values, then a Table 1 and a training that south holds."""
    shutil.unpack_archive(Path(__file__).parents[1] / "held-jobs.zip", tmp_path)
    async with in_memory(tmp_path, dict.fromkeys(usual_frames())) as sites:
        await asyncio.sleep(30)
        training, rare, table = sorted(await sites["anna"].jobs(), key=lambda each: each.method)
        assert (rare.state, table.state) == ("failed", "refused")  # the method has a new revision
        again = await sites.ask(table.course)  # north's approval was one of the old job
        assert await waiting(sites) == [again.id]
        await agreed(sites)
        assert await waiting(sites, "south") == [training.id, again.id]
        assert (await sites["anna"].job(training.id)).state == "waiting"


@pytest.mark.smoke
async def test_a_mistake_in_a_proposal_is_named(tmp_path: Path) -> None:
    mistakes: list[dict[str, Any]] = [{"purpose": 3}, {"purpose": "x" * 301}, {"columns": []}, {"methods": [1]}]
    for given in (*mistakes, {"until": "soon"}, {"until": 30}):
        with pytest.raises(ConfigError, match=next(iter(given))):
            p2pfl.study("heart", **given)
    assert scope_of("", None, None, "2030-01-31") == scope_of("", None, None, datetime.date(2030, 1, 31))
    async with in_memory(tmp_path) as sites:
        for given in ({"columns": ["agee"]}, {"methods": ["fedavg"]}, {"until": 5.0}):
            with pytest.raises(ConfigError, match=next(iter(given))):
                await proposed(sites, **given)


@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*SERVICE)
def test_an_analyst_waits_once(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, capsys: pytest.CaptureFixture[str]
) -> None:
    with ThreadPoolExecutor(1) as thread, Processes(tmp_path, RARE) as sites:
        sites.until(lambda: sum(bool(each.offers) for each in sites["anna"].sites()) == len(SITES))
        study = p2pfl.study(
            "heart", purpose="Two flags", until=datetime.date.today() + datetime.timedelta(9), folder=tmp_path / "anna"
        )
        (entry,) = sites["anna"].jobs()
        fit = thread.submit(study.glm, "ill ~ a + b")  # it fails over rare values, and is asked again by itself
        sites.until(lambda: f"approval of the study {entry.id[:8]}" in caplog.text)
        for name in SITES:
            assert [each.id for each in sites[name].jobs() if each.needs_approval] == [entry.id]
            assert main(["jobs", "approve", entry.id[:8], "--folder", str(tmp_path / name)]) == 0
        assert len(fit.result(60).table) == 3 and len(study.table_one("sex", ["age"]).table)
        for command in (["sites"], ["jobs"], ["jobs", "show", entry.id], ["jobs", "cancel", entry.id]):
            assert main([*command, "--folder", str(tmp_path / "north")]) == 0
        shown = capsys.readouterr().out
        assert all(each in shown for each in ("exact answers", "Two flags", f"study {entry.id[:8]}: ended"))
    assert f"study {entry.id[:8]} of anna" in (tmp_path / "north" / "log.txt").read_text()
