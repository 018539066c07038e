"""A question chooses its sites, a site stands aside, and the sites whose totals could show consent."""

import asyncio
import copy
import json
from itertools import combinations
from pathlib import Path
from typing import Any

import polars as pl
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs.method_results import result_entries, result_of, shown_result
from p2pfl.errors import ConfigError
from p2pfl.studies.consent.site_sets import exposed_sites
from p2pfl.studies.jobs.jobs import JobView
from tests.studies.kit import GLM, SERVICE, SITES, MemorySites, Processes, in_memory, patients, usual_frames
from tests.studies.service.test_service import NOISY, assert_pooled_fit, sent
from tests.sweeps import full

pytestmark = pytest.mark.slow
FORMULA: dict[str, Any] = {"course": {"name": "glm", "formula": "ill ~ age + kg + sex"}}
MEANS: dict[str, Any] = {"course": {"name": "statistics"}, "data": {"use": ["age", "kg"]}}
ROW = pl.int_range(pl.len())


def frames(**own: pl.DataFrame) -> dict[str, pl.DataFrame | None]:
    """`acre` is first by name, so it is to add the sums."""
    return usual_frames() | {"acre": patients(3)} | own


def with_kg_in(rows: int, seed: int = 3) -> pl.DataFrame:
    return patients(seed).with_columns(kg=pl.when(rows > ROW).then("kg"))


async def ask(sites: MemorySites, tables: dict[str, Any], *at: str, study: str = "") -> JobView:
    job_id = await sites["anna"].submit(tables, "heart", at=at, study=study)
    await sites["anna"].wait(job_id, 20)
    await asyncio.sleep(1)
    return await sites["anna"].wait(job_id, 0)


async def held_at(sites: MemorySites, view: JobView) -> set[str]:
    return {
        name for name, site in sites.items() for each in await site.jobs() if each.id == view.id and each.needs_approval
    }


async def approved(sites: MemorySites, view: JobView) -> JobView:
    while held := await held_at(sites, view):
        await sites[min(held)].approve(view.id)
        await asyncio.sleep(2)
    return await sites["anna"].wait(view.id, 20)


@pytest.mark.parametrize(
    ("rows", "where", "cause"),
    [
        (patients(3).drop("kg"), "", "no_column"),
        (with_kg_in(0), "", "few_values"),
        (with_kg_in(2), "", "few_values"),
        (with_kg_in(0), "kg > 1", "few_values"),
        (with_kg_in(100).with_columns(age=pl.when(ROW >= 97).then("age")), "", "few_complete"),
        (patients(3).with_columns(age=pl.when(ROW < 4).then("age").otherwise(1)), "age > 10", "few_rows"),
        (patients(3).with_columns(age=1), "age > 10", "few_rows"),
        (patients(3).with_columns(sex=pl.lit("x")), "sex == 'f' or sex == 'm'", "few_rows"),
        (patients(3).with_columns(sex=None), "sex == 'f' or sex == 'm'", "few_values"),
    ],
)
async def test_a_site_stands_aside(tmp_path: Path, rows: pl.DataFrame, where: str, cause: str) -> None:
    async with in_memory(tmp_path, frames(acre=rows)) as sites:
        view = await ask(sites, question := FORMULA | {"data": {"where": where}})
        assert (view.state, view.sites) == ("done", SITES), view.standing
        (absent,) = sites["anna"].store.records[view.id].job.left_out or ()
        assert absent.cause == cause and not any(map(str.isdigit, view.left_out["acre"]))
        assert_pooled_fit(await sites["anna"].result(view.id))
        assert await sites["anna"].submit(question, "heart") == view.id
        assert (await sites["acre"].job(view.id)).state == "done" and not sent(sites, "acre", view.id)
        assert not sites["acre"].store.records[view.id].result_file.exists()


async def test_a_result_names_its_origin(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames(acre=with_kg_in(2))) as sites:
        first = await sites["anna"].submit(FORMULA | {"data": {"where": "age > 10"}}, "heart")
        await sites["anna"].wait(first, 20)
        report = result_entries("glm", answer := await sites["anna"].result(first))
    origin = json.loads(answer)["origin"]
    assert (origin["where"], origin["sites"], origin["sites_with_rows"]) == ("age > 10", dict.fromkeys(SITES, 1), 3)
    result, shown = result_of(report), shown_result(report)
    assert result and result.origin and shown and copy.deepcopy(result).origin == result.origin
    for text in (str(result), result._repr_html_().replace("&gt;", ">"), "".join(shown.notes)):
        assert "age > 10" in text and "north (version 1)" in text and "acre is left out" in text


async def test_the_question_goes_on_when_its_submitter_returns(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames(acre=with_kg_in(2), west=with_kg_in(0, 4))) as sites:
        await sites.stop("acre")
        await sites.stop("west")
        first = (await ask(sites, FORMULA)).id
        await sites.stop("anna")
        for name in ("acre", "west", "anna"):
            await sites.start(name)
            await asyncio.sleep(5)
        view = await sites["anna"].wait(first, 60)
        assert (view.state, view.left_out.keys()) == ("done", {"acre", "west"})


async def test_too_few_sites_get_a_cure_that_works(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames(acre=with_kg_in(2), north=with_kg_in(0, 1))) as sites:
        for question in (FORMULA, MEANS):  # two sites are not hidden by four masks, even in one column
            view = await ask(sites, question)
            assert view.state == "refused" and all(each in view.reason for each in ("acre", "north", "without 'kg'"))
        assert len((await ask(sites, {"course": {"name": "glm", "formula": "ill ~ age"}})).sites) == 4
        for at, word in ((("east", "nort", "south"), "'nort'"), (SITES[:2], "3 sites"), (("anna", *SITES), "'anna'")):
            with pytest.raises(ConfigError, match=word):
                await ask(sites, GLM, *at)


async def test_under_noise_no_row_decides_who_stands_aside(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames(acre=patients(3).with_columns(age=1))) as sites:
        for name in ("acre", *SITES):
            await sites.configure(name, policy="example_epsilon_max = 8.0")
        view = await ask(sites, NOISY | {"data": NOISY["data"] | {"where": "age > 10"}})
        assert (view.state, len(view.sites)) == ("done", 4), view.standing
        assert json.loads(await sites["anna"].result(view.id))["origin"]["sites_with_rows"] is None


@pytest.mark.parametrize("order", [((), SITES), full((SITES, ()))])
async def test_a_site_consents_in_either_order(tmp_path: Path, order: tuple[tuple[str, ...], ...]) -> None:
    async with in_memory(tmp_path, frames()) as sites:
        assert (await ask(sites, GLM, *order[0])).state == "done"
        view = await ask(sites, GLM, *order[1])
        assert view.state == "waiting" and await held_at(sites, view) == view.waits_for.keys() == {"acre"}
        assert not any(sent(sites, name, view.id) for name in SITES)
        assert (await approved(sites, view)).state == "done"
        assert (await ask(sites, GLM | {"seed": 1})).state == "done"
        view = await ask(sites, GLM | {"seed": 2}, *SITES)  # an approval holds for one job
        await sites["acre"].refuse(view.id)
        assert (await sites["anna"].wait(view.id, 20)).state == "refused"


async def test_an_offline_site_is_awaited_only_if_it_has_taken_part(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames()) as sites:
        await sites.stop("acre")
        assert (await ask(sites, GLM, *SITES)).state == "done"
        await sites.start("acre")
        await asyncio.sleep(60)
        assert (await approved(sites, await ask(sites, GLM))).state == "done"
        await sites.stop("acre")
        view = await ask(sites, GLM | {"seed": 1}, *SITES)
        assert view.waits_for == {"acre": "is offline"}
        await sites.start("acre")
        await asyncio.sleep(60)
        assert (await approved(sites, view)).state == "done"


async def test_a_submitter_cannot_pass_over_a_site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with in_memory(tmp_path, frames()) as sites:
        await ask(sites, GLM)
        views = [each for each in sites["anna"].federation.views() if each.name != "acre"]
        monkeypatch.setattr(sites["anna"].federation, "views", lambda: views)
        view = await ask(sites, GLM)
        assert view.state == "refused" and "acre" in view.reason


async def test_a_chain_needs_the_site_that_is_never_left_out(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames()) as sites:
        await ask(sites, GLM)
        await approved(sites, await ask(sites, GLM, "acre", "east", "north"))
        view = await ask(sites, GLM, "acre", "east", "south")
        assert {"acre", "east"} <= await held_at(sites, view)  # their sum follows, and each knows its own share
        assert (await approved(sites, view)).state == "done"


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("sites", "answered", "exposed"),
    [
        ("ABC", [], ""),
        ("ABC", ["ABC"], ""),
        ("ABCD", ["ABC"], "D"),
        ("ABCD", ["ABC", "ABCD"], ""),
        ("ABC", ["ABC", "ABCD"], "D"),
        ("ABD", ["ABC"], "CD"),
        ("BCD", ["ABC", "ABD", "ACD"], "ABCD"),
        ("ABCDEF", ["ABCDEFG", "ABCDEH"], "FGH"),
    ],
)
def test_exposed_sites(sites: str, answered: list[str], exposed: str) -> None:
    assert exposed_sites(frozenset(sites), [*map(frozenset, answered)]) == set(exposed)


@pytest.mark.parametrize("order", [((), SITES), (SITES, ())])
async def test_no_difference_shows_a_small_group(tmp_path: Path, order: tuple[tuple[str, ...], ...]) -> None:
    def by_sex(*columns: str) -> dict[str, Any]:
        return {"course": {"name": "statistics", "by": "sex"}, "data": {"use": columns}}

    few_women = patients(3).with_columns(sex=pl.when(ROW < 3).then(pl.lit("f")).otherwise(pl.lit("m")))
    async with in_memory(tmp_path, frames(acre=few_women)) as sites:
        assert (await approved(sites, await ask(sites, by_sex("age"), *order[0]))).state == "done"
        view = await approved(sites, await ask(sites, by_sex("age", "kg"), *order[1]))
        if order[1]:
            assert view.state == "refused" and "without 'age'" in view.reason
            assert (await approved(sites, await ask(sites, by_sex("kg"), *SITES))).state == "done"
        else:
            assert (view.state, view.sites) == ("done", SITES)


async def test_an_approved_study_is_consent(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames()) as sites:
        study = await sites["anna"].calls["propose"]("heart", "leave one out")
        await asyncio.sleep(2)
        for name in ("acre", *SITES):
            await sites[name].approve(study)
        for at in ((), *combinations(("acre", *SITES), 3)):
            assert (await ask(sites, GLM, *at, study=study)).state == "done"
        await sites.stop("acre")  # the others have its signed approval, but only it knows its small groups
        assert (await ask(sites, FORMULA, *SITES, study=study)).state == "done"
        grouped = await ask(sites, MEANS | {"course": {"name": "statistics", "by": "sex"}}, *SITES, study=study)
        assert grouped.waits_for == {"acre": "is offline"}
        await sites.start("acre")
        assert (await sites["anna"].wait(grouped.id, 90)).state == "done"
        await sites["acre"].cancel(study)
        await asyncio.sleep(2)
        assert await held_at(sites, await ask(sites, GLM | {"seed": 1}, *SITES, study=study)) == {"acre"}
        await sites.stop("acre")
        assert (await ask(sites, GLM | {"seed": 2}, *SITES, study=study)).waits_for == {"acre": "is offline"}


async def test_a_site_that_no_longer_serves_is_protected_by_the_others(tmp_path: Path) -> None:
    async with in_memory(tmp_path, frames()) as sites:
        await ask(sites, GLM)
        await sites.stop("acre")
        (tmp_path / "acre" / "site.toml").write_text("")
        await sites.start("acre")
        await asyncio.sleep(60)
        view = await ask(sites, GLM)
        assert await held_at(sites, view) == set(SITES)
        await approved(sites, view)
        assert (await ask(sites, FORMULA)).state == "done"


@pytest.mark.pairings
@pytest.mark.parametrize("listed", [{}, {"categories": {"sex": ["f", "m"]}}])
@pytest.mark.parametrize("women", [0, 2])
async def test_a_category_of_two_sites_needs_consent(tmp_path: Path, women: int, listed: dict[str, Any]) -> None:
    rows = patients(1).with_columns(sex=pl.when(women > ROW).then(pl.lit("f")).otherwise(pl.lit("m")))
    async with in_memory(tmp_path, usual_frames() | {"north": rows}) as sites:
        await sites.configure("south", policy="site_statistics = true")
        view = await ask(sites, FORMULA | {"data": listed})
        assert await held_at(sites, view) == (set() if women else {"east", "north"})
        assert view.is_final == bool(women)
        answer = json.loads(await sites["anna"].result((await approved(sites, view)).id))
        assert answer["origin"]["lone_columns"] == ([] if women else ["sex"])


@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*SERVICE)
def test_an_analyst_chooses_sites(tmp_path: Path, monkeypatch: Any, capsys: Any, caplog: Any) -> None:
    own = {name: patients(seed) for seed, name in enumerate(SITES)} | {"acre": with_kg_in(2)}
    with Processes(tmp_path, own) as sites:
        monkeypatch.chdir(tmp_path / "south")
        sites.until(
            lambda: all(len(each.sites()) == 4 and all(v.offers for v in each.sites()) for each in sites.values())
        )
        study = p2pfl.study("heart")
        fit = study.where("age > 10").glm("ill ~ kg")
        assert fit.rows == 600 and fit.origin and [*fit.origin.left_out] == ["acre"] and "without acre" in caplog.text
        assert study.at(*SITES).glm("ill ~ age").rows == 600
        with pytest.raises(ConfigError, match="'west'"):
            study.at("west", *SITES)
        (course := tmp_path / "c.toml").write_text('course.name = "glm"\ncourse.formula = "ill ~ kg + sex"')
        for more in ((), ("--at", *SITES)):
            assert main(["submit", str(course), "--data", "heart", *more]) == 0
            assert "acre is left out" in capsys.readouterr().out
    (run,) = Path("runs").iterdir()
    assert main(["report", str(run)]) == 0 and "north (version 1)" in capsys.readouterr().out
