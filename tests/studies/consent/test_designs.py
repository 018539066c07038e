"""A site judges the design that a job really adds, with the rows of the other sites behind its own."""

import asyncio

import numpy as np
import polars as pl
import pytest

from p2pfl.studies.rows.span_record import SpanRecord
from p2pfl.studies.runners import design_gate
from p2pfl.tables.sums import added
from p2pfl.tables.sums.added import AddedBlock
from p2pfl.tables.sums.leverage import BlockFit
from tests.studies.kit import SITES, in_memory, patients

pytestmark = pytest.mark.slow
KINKS = {f"k{at}": f"sqrt((day - {at})^2)" for at in (298, 300, 302)}  # together they are 0 but on day 300
TERMS = " + ".join(KINKS)


def frames(visits=1):
    """Only east has the days around 300, and a region of its own. Ward c has one patient there, and 60 elsewhere."""
    found = {}
    for seat, name in enumerate(SITES):
        rng, rows = np.random.default_rng(seat), np.arange(300)
        more = {
            "day": np.where(rows < 150, rows, rows + 200) if seat else 2 * rows,
            "ward": np.where(rows < (1, 30, 30)[seat], "c", rng.choice(["a", "b"], 300)),
            "region": np.full(300, (7, 3, 3)[seat]),
            "days": rng.integers(1, 900, 300),
            "w": rng.uniform(1, 2, 300) * (1e-4 if seat else 1),
            "patient": rows + 1000 * seat,
        }
        found[name] = pl.concat([patients(seat, 300).hstack(pl.DataFrame(more))] * visits)
        found[name][150, "days"] = 450
    return {**found, "anna": None}


def course(name="glm", data=None, **settings):
    return {"course": {"name": name, **settings}, "data": data or {}}


async def approved_study(sites):
    study = await sites["anna"].studies.propose("heart", "a test")
    await asyncio.sleep(1)
    for name in SITES:
        await sites[name].approve(study)
    await asyncio.sleep(1)
    return study


async def objections(sites, job):
    """Those of each site at which the job waits for a person."""
    views = {name: await sites[name].job(job.id) for name in SITES}
    return {name: " ".join(view.objections) for name, view in views.items() if view.needs_approval}


@pytest.mark.parametrize(
    "tables",
    [
        course(formula=f"kg ~ {TERMS}", data={"derive": KINKS}),
        course(formula="I(kg * (day != 300)) ~ kg"),
        course(formula="kg ~ k298 + k300 + offset(k302)", data={"derive": KINKS}),
        course("cox", formula=f"Surv(days, ill) ~ {TERMS} + strata(sex)", data={"derive": KINKS}),
        course("statistics", data={"derive": KINKS, "use": [*KINKS, "kg"]}),
        course(formula="kg ~ age", weight="v", data={"derive": {"v": "1 + 1e5 * (day == 300)"}}),
    ],
)
async def test_an_exact_fit_waits_within_a_study(tmp_path, tables):
    async with in_memory(tmp_path, frames()) as sites:
        job = await sites.ask(tables, study=await approved_study(sites))
        assert (job.state, list(job.waits_for)) == ("waiting", ["east"]), job.reason
        assert "fits 1 person of" in (await objections(sites, job))["east"]


async def test_a_paused_job_survives_restarts_counts_persons_and_goes_on(tmp_path):
    async with in_memory(tmp_path, frames(visits=3)) as sites:
        for name in SITES:
            await sites.configure(name, policy='person = "patient"')
        job = await sites.ask(course(formula=f"kg ~ {TERMS}", data={"derive": KINKS}))
        for name in SITES:
            await sites.stop(name)
            await sites.start(name)
            await asyncio.sleep(10)
        assert "fits 1 person of" in (await objections(sites, job))["east"]
        assert not (await sites["east"].approve(job.id)).needs_approval
        assert (await sites["anna"].wait(job.id, 20)).state == "done"


async def test_a_person_can_refuse_a_paused_job(tmp_path):
    async with in_memory(tmp_path, frames()) as sites:
        job = await sites.ask(course(formula=f"kg ~ {TERMS}", data={"derive": KINKS}))
        await sites["east"].refuse(job.id)
        assert (await sites["anna"].wait(job.id, 20)).state == "refused"


async def test_the_rows_of_other_sites_hide_a_rare_category_unless_a_site_tells_its_own_fit(tmp_path):
    async with in_memory(tmp_path, frames()) as sites:
        assert (await sites.ask(course(formula="kg ~ ward + age"))).state == "done"
        study = await approved_study(sites)
        assert (await sites.ask(course(formula="kg ~ ward * age"), study=study)).state == "done"
        by_ward = course("statistics", {"drop": ["w"]}, by="ward")  # w has another scale at east
        assert (await sites.ask(by_ward, study=study)).state == "done"
        assert (await sites.ask(course(formula="kg ~ ward", by_site=True), study=study)).state == "done"
        kinks = {"derive": {f"k{at}": f"sqrt((day - {at})^2)" for at in (98, 100, 102)}}
        assert (await sites.ask(course(formula="kg ~ k98 + k100 + k102", data=kinks), study=study)).state == "done"
        job = await sites.ask(course(formula="kg ~ k98 + k100 + k102", data=kinks, by_site=True), study=study)
        assert list(await objections(sites, job)) == ["east"]


@pytest.mark.parametrize(
    "tables",
    [
        course(formula="kg ~ age + region"),
        course(formula="kg ~ age + I(age * (region - 3))"),
        course(formula="kg ~ age", weight="w"),
        course("cox", formula="Surv(days, ill) ~ kg + I(age * (region - 3))"),
        course("kaplan-meier", formula="Surv(days, ill) ~ region"),
        course("statistics", by="sex", data={"derive": {"v": "kg + log(region - 3 + (sex == 'f'))"}, "use": ["v"]}),
    ],
)
async def test_own_estimates_in_disguise_need_a_study(tmp_path, tables):
    async with in_memory(tmp_path, frames()) as sites:
        for name in SITES:
            await sites.configure(name, policy="single_rows = true")
        job = await sites.ask(tables)
        rule = "sites" if job.method == "kaplan-meier" else "site_statistics"  # lone groups are found first
        assert (await objections(sites, job)).get("east", job.reason).startswith(rule)
        await sites["anna"].cancel(job.id)
        job = await sites.ask(tables, study=await approved_study(sites))
        assert job.state == "done", job.reason


@pytest.mark.pairings
@pytest.mark.parametrize(
    "series",
    [
        [course(formula=f"I(kg * {kink}) ~ 1") for kink in KINKS.values()],
        [course(formula="kg ~ 1", weight="v", data={"derive": {"v": f"1 + {kink}"}}) for kink in KINKS.values()],
        [course(formula="kg ~ 1", data={"where": each}) for each in ("", "day < 300", "day > 300")],
    ],
)
@pytest.mark.parametrize("has_study", [False, True])
async def test_answers_that_fit_a_row_together_are_logged_or_wait(tmp_path, series, has_study):
    async with in_memory(tmp_path, frames()) as sites:
        study = await approved_study(sites) if has_study else ""
        for tables in series[:2]:
            assert (await sites.ask(tables, study=study)).state == "done"
        await sites.configure("east")
        job = await sites.ask(series[2], study=study)
        if has_study:
            (entry,) = sites["east"].store.records[job.id].stored.logged
            assert (job.state, entry.persons) == ("done", 1)
        else:
            assert "with earlier answers" in (await objections(sites, job))["east"]


async def test_an_approval_of_a_few_rows_covers_no_other_person_whom_the_design_shows(tmp_path):
    first, second, last = (f"I(kg * {kink}) ~ 1" for kink in KINKS.values())
    async with in_memory(tmp_path, frames()) as sites:
        for formula in (first, second):
            assert (await sites.ask(course(formula=formula))).state == "done"
        job = await sites.ask(course(formula=last, data={"where": "day != 2"}))
        for name in SITES:
            await sites[name].approve(job.id)
        await asyncio.sleep(5)
        assert list(await objections(sites, job)) == ["east"]  # at the others, it shows only day 2


async def test_the_terms_of_a_design_are_compared_with_the_rows_of_earlier_jobs(tmp_path):
    async with in_memory(tmp_path, frames()) as sites:
        study = await approved_study(sites)
        await sites.ask(course(formula="kg ~ 1", data={"where": "sex == 'm' and ill == 1 and day > 20"}), study=study)
        job = await sites.ask(course(formula="kg ~ sex * ill"), study=study)
        assert [each.earlier for each in sites["east"].store.records[job.id].stored.logged if each.earlier]


async def test_a_job_is_compared_with_the_terms_of_earlier_designs(tmp_path):
    async with in_memory(tmp_path, frames()) as sites:
        assert (await sites.ask(course(formula="kg ~ sex * ill"))).state == "done"
        job = await sites.ask(course(formula="kg ~ 1", data={"where": "sex == 'm' and ill == 1 and day > 20"}))
        assert "the job's rows and those of an earlier job" in (await objections(sites, job))["east"]


async def test_a_site_without_min_rows_holds_no_exact_fit(tmp_path):
    async with in_memory(tmp_path, frames()) as sites:
        await sites.configure("east", policy="min_rows = 1\nsite_statistics = true")
        for where in ("day < 300", "day > 300", ""):
            assert (await sites.ask(course(formula="age ~ 1", data={"where": where}))).state == "done"
        job = await sites.ask(course(formula=f"kg ~ {TERMS}", data={"derive": KINKS}))
        assert "east" not in await objections(sites, job)


async def test_two_categories_that_are_rare_at_one_site_are_no_small_difference(tmp_path):
    own = frames()
    for name in SITES:
        own[name] = own[name].with_columns(unit=pl.col("ward").reverse())
    async with in_memory(tmp_path, own) as sites:
        for column in ("ward", "unit"):
            assert (await sites.ask(course(formula=f"kg ~ {column}"))).state == "done"


async def test_too_much_work_is_refused_with_a_cure(tmp_path, monkeypatch):
    async with in_memory(tmp_path) as sites:
        derive = {f"d{at}": "kg" + "+1" * 100 for at in range(60)}
        job = await sites.ask(course(formula="ill ~ age", data={"derive": derive}))
        assert job.state == "refused" and "derive fewer" in job.reason
        monkeypatch.setattr(added, "_MAX_CELLS", 500)
        assert "use fewer terms" in (await sites.ask(course(formula="ill ~ age + kg"))).reason
        monkeypatch.setattr(design_gate, "MAX_SUM_SECONDS", 0)
        assert "use fewer rounds" in (await sites.ask(course(formula="ill ~ age"))).reason


@pytest.mark.smoke
def test_the_support_shows_no_row_that_it_leaves_out():
    rng = np.random.default_rng(0)
    values = np.column_stack([np.ones(100), np.arange(100) == 7, rng.normal(size=100)])
    fit = BlockFit(AddedBlock("", np.arange(100), values), np.arange(100), rng)
    assert np.flatnonzero(fit.alone).tolist() == [7] and not fit.support[1].any()
    assert np.linalg.matrix_rank(values.T @ values - fit.support, 1e-6) == 3


def test_the_record_of_columns_keeps_its_size_and_the_newest_answers(tmp_path):
    rng, owners, record = np.random.default_rng(0), np.arange(200), SpanRecord(tmp_path, 200)
    for _ in range(100):
        record.add(columns := rng.normal(size=(200, 3)))
    assert len(list(tmp_path.iterdir())) <= 50 // 3
    columns[5, 0] += 1
    assert np.flatnonzero(SpanRecord(tmp_path, 200).newly_fitted(columns, owners)).tolist() == [5]
