"""Standing sites in memory: jobs, their hard cases, and the rules of site.toml."""

import asyncio
import json
import shutil
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import polars as pl
import pytest

from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.run_files import SITE_STATE
from p2pfl.course.status.sent import read_sent
from p2pfl.errors import ConfigError, CourseError, RemoteError
from p2pfl.privacy.account import Account
from p2pfl.studies.jobs.jobs import JobView, SignedText, SiteDecision
from p2pfl.studies.sites.exchange import ShareStudy, StudyNews
from p2pfl.studies.sites.site_file import add_data, read_site_file
from p2pfl.sums.exact.messages import FetchSumKey, bulk
from p2pfl.wire.reveals import Reveals
from tests.studies.kit import GLM, SITES, MemorySites, in_memory, patients, signer_of, usual_frames

pytestmark = pytest.mark.slow
TABLE_ONE = {"course": {"name": "statistics"}}
NOISY = {
    "course": {"name": "statistics"},
    "data": {"ranges": {"age": [20, 90]}, "drop": ["kg", "sex", "ill"]},
    "privacy": {"mode": "ddp", "unit": "example", "epsilon": 2.0},
}


def assert_pooled_fit(result: bytes, frames: list[pl.DataFrame] | None = None) -> None:
    """The oracle is Newton's method on all rows in one place."""
    rows = pl.concat(frames or [patients(seed) for seed in range(3)])
    x, beta = np.column_stack([rows["age"], rows["kg"], rows["sex"] == "m", np.ones(len(rows))]), np.zeros(4)
    for _ in range(20):
        p = 1 / (1 + np.exp(-x @ beta))
        beta += np.linalg.solve(x.T * (p * (1 - p)) @ x, x.T @ (rows["ill"].to_numpy() - p))
    found = {each["name"]: each["estimate"] for each in json.loads(result)["coefficients"]}
    assert [found["age"], found["kg"]] == pytest.approx(beta[:2], abs=1e-8)


def sent(sites: MemorySites, name: str, job_id: str) -> list[tuple[str, str]]:
    return [(each.what, to) for each in read_sent(sites.home / name / SITE_STATE / "jobs" / job_id) for to in each.to]


async def states(sites: MemorySites, job_id: str) -> set[str]:
    await asyncio.sleep(90)
    return {(await each.job(job_id)).state for each in sites.values()}


async def under_way(sites: MemorySites, tables: dict[str, Any]) -> str:
    job_id = await sites["anna"].submit(tables, "heart")
    for _ in range(1000):
        await asyncio.sleep(0.005)
        if (Reveals.MASKED_SUMS.value, "east") in sent(sites, "north", job_id):
            break
    view = await sites["east"].job(job_id)
    assert view.state == "running", view.reason
    return job_id


async def objections(sites: MemorySites, name: str, view: JobView) -> list[str]:
    own = await sites[name].job(view.id)
    assert own.needs_approval, own.reason
    return [each.partition(":")[0] for each in own.objections]


async def altered(sites: MemorySites, by: str, tables: dict[str, Any], /, **changes: Any) -> JobView:
    """Submit what `submit` itself would never write."""
    usual = sites[by].store.records[(await sites.ask(GLM, by)).id].job
    course = {name: table | tables[name] if name in tables else table for name, table in usual.tables.items()}
    job = msgspec.structs.replace(usual, course=json.dumps(course), **changes)
    sites[by].exchange.spread(record := sites[by].store.add(SignedText.of(job, signer_of(by)), sites.now()))
    return await sites[by].wait(record.id, 20)


async def test_two_submitters_get_the_pooled_fit_and_no_sums(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        jobs = {name: await sites[name].submit(GLM, "heart") for name in ("anna", "east")}
        for name, job_id in jobs.items():
            assert (await sites[name].wait(job_id, 20)).sites[0] != name
            assert_pooled_fit(await sites[name].result(job_id))
        await asyncio.sleep(1)
        got = {n: {what for s in SITES for what, to in sent(sites, s, job) if to == n} for n, job in jobs.items()}
        assert got == {"anna": {"the published result"}, "east": {"the published result", Reveals.POOLED.value}}
        assert len(await sites["anna"].jobs()) == 1
        job_id = await under_way(sites, GLM | {"seed": 1})
        with pytest.raises(RemoteError, match="may not ask"):
            await sites["anna"].node.peer(sites["north"].node.id).ask(FetchSumKey("", job_id))


async def test_finished_jobs_never_start_again(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        view = await sites.ask(GLM)
        before = [sent(sites, name, view.id) for name in SITES]
        for name in list(sites):
            await sites.stop(name)
            await sites.start(name)
        assert (await sites.ask(GLM)).id == view.id
        await sites["anna"].cancel(view.id)
        sites["anna"].exchange.spread(sites["anna"].store.records[view.id])
        assert await states(sites, view.id) == {"done"}
        assert [sent(sites, name, view.id) for name in SITES] == before


@pytest.mark.parametrize("lost", [["east"], ["north"], [*SITES, "anna"]])
async def test_a_restart_loses_no_job(tmp_path: Path, lost: list[str]) -> None:
    async with in_memory(tmp_path) as sites:
        job_id = await under_way(sites, GLM)
        for name in lost:
            await sites.stop(name)
        for name in lost:
            assert (await (await sites.start(name)).job(job_id)).state == "running"
        assert await states(sites, job_id) == {"done"}
        assert_pooled_fit(await sites["anna"].result(job_id))


def charges(sites: MemorySites) -> list[int]:
    return [len((sites.home / n / "ledgers/examples-default.ledger").read_bytes().splitlines()) for n in SITES]


@pytest.mark.parametrize("lost", ["east", "north"])
async def test_each_question_is_charged_once_until_the_budget_is_spent(tmp_path: Path, lost: str) -> None:
    async def left() -> float:
        return min(o.epsilon_left for v in await sites["anna"].sites() for o in v.offers if o.epsilon_left is not None)

    async with in_memory(tmp_path) as sites:
        for name, budget in zip(SITES, (8.0, 8.0, 3.2), strict=True):
            await sites.configure(name, policy=f"example_epsilon_max = {budget}")
        assert await left() == 3.2
        job_id = await under_way(sites, NOISY)
        await sites.stop(lost)
        await sites.start(lost)
        assert await states(sites, job_id) == {"done"}
        assert (await sites.ask(NOISY)).id == job_id
        assert charges(sites) == [1, 1, 1] and await left() == pytest.approx(1.2, abs=0.01)
        assert (await sites.ask(NOISY | {"seed": 1})).state == "done"
        for tables in (NOISY | {"seed": 2}, GLM):
            view = await sites.ask(tables)
            assert view.state == "refused" and "example_epsilon_max" in view.reason
        assert charges(sites) == [2, 2, 2]


async def test_a_kill_just_after_the_charge_loses_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    charge, killed = Account.charge, asyncio.Event()

    def dying(account: Account, round: int) -> None:
        charge(account, round)
        if not killed.is_set():
            killed.set()
            raise asyncio.CancelledError

    monkeypatch.setattr(Account, "charge", dying)
    async with in_memory(tmp_path) as sites:
        for name in SITES:
            await sites.configure(name, policy="example_epsilon_max = 8.0")
        job_id = await sites["anna"].submit(NOISY, "heart")
        async with asyncio.timeout(20):
            await killed.wait()
        await sites.stop("east")
        await sites.start("east")
        assert await states(sites, job_id) == {"done"} and charges(sites) == [1, 1, 1]


async def test_an_upgrade_refuses_another_revision_by_name(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with in_memory(tmp_path) as sites:
        job_id = await under_way(sites, GLM)
        await sites.stop("north")
        monkeypatch.setitem(CATALOGUE, "glm", CATALOGUE["glm"]._replace(revision=99))
        await sites.start("north")
        assert await states(sites, job_id) == {"refused"}
        with pytest.raises(CourseError, match=r"north.*revision 99 of glm"):
            await sites["anna"].result(job_id)
        await sites.stop("north")
        (tmp_path / "north" / SITE_STATE / "format.json").write_text('{"format": 99}')
        with pytest.raises(ConfigError, match="format 99"):
            await sites.start("north")


async def test_a_job_for_an_absent_site_names_it_and_expires(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.stop("south")
        await sites.start("ben")  # who has never met it
        await sites.stop("anna")
        await asyncio.sleep(2)
        view = await sites.ask(GLM, "ben", expires_seconds=60)
        assert (view.state, view.waits_for) == ("waiting", {"south": "is offline"})
        assert await states(sites, view.id) == {"expired"}
        assert "south" in (await sites["ben"].job(view.id)).reason
        await sites.start("south")
        assert await states(sites, view.id) == {"expired"}
        assert not any(sent(sites, name, view.id) for name in SITES)


async def test_the_submitter_may_leave_until_after_the_expiry(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.stop("south")
        view = await sites.ask(GLM, expires_seconds=80)
        await sites.stop("anna")
        await sites.start("south")
        assert await states(sites, view.id) == {"done"}
        assert (await (await sites.start("anna")).wait(view.id, 60)).state == "done"


async def test_a_cancel_at_any_moment_stays(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        for step in range(8):
            job_id = await sites["anna"].submit(GLM, "heart")
            await asyncio.sleep(step * 0.005)
            await sites["north" if step > 5 else "anna"].cancel(job_id)
            assert await states(sites, job_id) == {"cancelled"}
            assert not any(each.tables.contributors for each in sites.values())


async def test_single_rows_wait_for_a_person_unless_they_are_allowed(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.configure("south", policy="single_rows = true")
        view = await sites.ask(TABLE_ONE)
        assert list(view.waits_for) == ["north"] and not view.objections
        assert await objections(sites, "north", view) == ["single_rows"]
        assert not any(sent(sites, name, view.id) for name in SITES)
        await sites["north"].refuse(view.id)
        assert await states(sites, view.id) == {"refused"}
        with pytest.raises(ConfigError, match="refused"):
            await sites["north"].approve(view.id)
        view = await sites.ask(TABLE_ONE)
        for _ in range(2):
            await sites["north"].approve(view.id[:8])
        assert await states(sites, view.id) == {"done"}
        events = [
            json.loads(line)["event"]
            for line in (tmp_path / "north" / SITE_STATE / "audit.jsonl").read_bytes().splitlines()
        ]
        assert [events.count(each) for each in ("submitted", "refused", "approved", "done")] == [2, 1, 1, 1]


async def test_plain_sums_and_a_submitter_that_adds_need_a_person(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        view = await sites.ask(GLM | {"course": {"name": "glm", "privacy": "plain"}})
        assert await objections(sites, "north", view) == ["course.privacy"]
        view = await altered(sites, "east", {}, sites=tuple(signer_of(name).peer_id for name in SITES))
        assert await objections(sites, "north", view) == ["submitter_may_lead"]


async def test_another_set_of_sites_needs_one_approval(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        await sites.ask(GLM)
        await sites.start("west", patients(3))
        await asyncio.sleep(2)
        view = await sites.ask(GLM)
        assert await objections(sites, "west", view) == ["sites"] and view.waits_for.keys() == {"west"}
        await sites["west"].approve(view.id)
        await sites["anna"].wait(view.id, 20)
        view = await sites.ask(GLM | {"seed": 1})
        assert_pooled_fit(await sites["anna"].result(view.id), [patients(seed) for seed in range(4)])


async def test_invented_sites_do_not_count(tmp_path: Path) -> None:
    async with in_memory(tmp_path, {"east": patients(0), "north": patients(1), "anna": None}) as sites:
        await sites.start("south", patients(2), personal=False)
        await asyncio.sleep(2)
        view = await sites.ask(GLM)
        assert await objections(sites, "north", view) == ["partners"]
        await sites.configure("north", 'partners = ["east", "south"]')  # a name that it gave itself is not enough
        view = await sites["anna"].wait(view.id, 20)
        assert view.state == "refused" and "partners" in view.reason and not sent(sites, "north", view.id)


async def test_submitters_and_jobs_per_day(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("p2pfl.studies.consent.review._DAY_SECONDS", 100)
    async with in_memory(tmp_path) as sites:
        assert (await sites.ask(GLM)).state == "done"
        await sites.configure("north", 'jobs_per_day = 1\nsubmitters = ["anna", "east"]')
        assert "jobs_per_day" in (await sites.ask(GLM | {"seed": 1})).reason
        assert "submitters" in (await sites.ask(GLM, "south")).reason
        assert (await sites.ask(GLM, "east")).state == "done"
        await asyncio.sleep(100)
        assert (await sites.ask(GLM | {"seed": 1})).state == "done"


async def test_jobs_read_the_frozen_copy_until_it_is_published(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        file, rows = tmp_path / "north" / "heart.csv", pl.concat([patients(1), patients(7, 60)])
        assert (await sites["north"].publish("heart")).version == 1, "nothing has changed"
        rows.write_csv(file)
        await sites.configure("north")
        assert_pooled_fit(await sites["anna"].result((await sites.ask(GLM)).id))
        held = await sites.ask(TABLE_ONE)
        assert (await sites["north"].publish("heart")).version == 2
        assert await states(sites, held.id) == {"refused"}
        assert_pooled_fit(await sites["anna"].result((await sites.ask(GLM)).id), [patients(0), rows, patients(2)])
        assert "version 2" in (await altered(sites, "anna", {}, versions=(1, 1, 1))).reason


def up_to(kg: float, tables: dict[str, Any] = GLM) -> dict[str, Any]:
    return tables | {"data": tables.get("data", {}) | {"where": f"kg < {kg}"}}


def with_a_heavy_patient() -> pl.DataFrame:
    return pl.concat([patients(1), patients(8, 1).with_columns(kg=150.0)])


async def test_subsets_that_differ_by_one_patient_need_a_person(tmp_path: Path) -> None:
    async with in_memory(tmp_path, usual_frames() | {"north": with_a_heavy_patient()}) as sites:
        both = [await sites[by].submit(up_to(kg), "heart") for by, kg in (("anna", 140), ("south", 160))]
        await asyncio.sleep(5)
        await sites.configure("north")
        done, held = sorted([await sites["north"].job(each) for each in both], key=lambda view: view.state)
        assert done.state == "done" and await objections(sites, "north", held) == ["min_rows"]
        await sites["north"].approve(held.id)
        assert (await sites["north"].wait(held.id, 20)).state == "done"


async def test_noise_without_a_budget_does_not_pass_the_record_of_rows(tmp_path: Path) -> None:
    async with in_memory(tmp_path, usual_frames() | {"north": with_a_heavy_patient()}) as sites:
        for name in ("east", "south"):
            await sites.configure(name, policy="example_epsilon_max = 8.0")
        await sites["north"].approve((first := await sites.ask(up_to(140, NOISY))).id)
        assert await states(sites, first.id) == {"done"}
        view = await sites.ask(up_to(160, NOISY))
        assert await objections(sites, "north", view) == ["example_epsilon_max", "min_rows"]
        await sites.configure("north", policy="example_epsilon_max = 8.0")
        assert await states(sites, view.id) == {"done"}


async def test_an_approval_covers_only_the_objections_that_were_shown(tmp_path: Path) -> None:
    async with in_memory(tmp_path, usual_frames() | {"north": with_a_heavy_patient()}) as sites:
        first, second = [await sites.ask(up_to(kg, TABLE_ONE)) for kg in (140, 160)]
        await sites["north"].approve(first.id)
        with pytest.raises(ConfigError, match="min_rows"):
            await sites["north"].approve(second.id)
        assert not (await sites["north"].approve(second.id)).needs_approval


@pytest.mark.parametrize("is_added", [True, False])
async def test_a_subset_that_a_new_version_changes_by_one_patient(tmp_path: Path, is_added: bool) -> None:
    old, new = (patients(1), with_a_heavy_patient())[:: 1 if is_added else -1]
    async with in_memory(tmp_path, usual_frames() | {"north": old}) as sites:
        assert [(await sites.ask(up_to(kg))).state for kg in (80, 160)] == ["done", "done"]
        pl.concat([new, patients(9, 30).with_columns(kg=170.0)]).reverse().write_csv(tmp_path / "north" / "heart.csv")
        await sites["north"].publish("heart")
        await sites.configure("north")
        assert (await sites.ask(up_to(80))).state == "done"
        assert await objections(sites, "north", await sites.ask(up_to(160))) == ["min_rows"]


@pytest.mark.compatibility
async def test_folders_of_the_first_format_go_on(tmp_path: Path) -> None:
    """The sample has a finished glm, and a Table 1 that north has approved and south has not."""
    shutil.unpack_archive(Path(__file__).parents[1] / "format-1.zip", tmp_path)
    async with in_memory(tmp_path, dict.fromkeys(usual_frames())) as sites:
        done, held = await sites["anna"].jobs()
        assert_pooled_fit(await sites["anna"].result(done.id))
        assert held.state == "refused" and "the job has revision 1" in held.reason
        assert_pooled_fit(await sites["anna"].result((await sites.ask(GLM)).id))
        again = await sites.ask(held.course)
        for name in SITES:
            await sites[name].approve(again.id)
        assert await states(sites, again.id) == {"done"}


async def test_each_site_has_its_own_names_and_person_column(tmp_path: Path) -> None:
    frames = {name: patients(seed).with_row_index(f"{name}_id") for seed, name in enumerate(SITES)}
    frames["north"] = frames["north"].rename({"age": "years"}).with_columns(secret=pl.col("kg") ** 2)
    frames["south"] = frames["south"].with_columns(grams=pl.col("kg") * 1000).drop("kg")
    async with in_memory(tmp_path, {**frames, "anna": None}) as sites:
        await sites.configure("east", policy='person = "east_id"')
        await sites.configure("south", 'computed = { kg = "grams / 1000" }', 'person = "south_id"')
        assert {*sites["south"].data["heart"].offer().columns} == {"south_id", "age", "kg", "sex", "ill"}
        policy = 'person = "north_id"\ncolumns = ["years", "kg", "sex", "ill"]'
        await sites.configure("north", 'names = { age = "years" }', policy)
        assert sites["north"].data["heart"].offer().columns == ("age", "kg", "sex", "ill")
        assert_pooled_fit(await sites["anna"].result((await sites.ask(GLM)).id))
        without_one = await sites.ask({**GLM, "data": {"label": "ill", "missing_values": ["117"]}})
        assert without_one.state == "refused"


async def test_errors_quote_no_cells_and_no_counts_to_peers(tmp_path: Path) -> None:
    rows = patients(1, 137).cast({"kg": pl.String})
    rows[5, "kg"] = "Mrs Smith"
    async with in_memory(tmp_path, usual_frames() | {"north": rows}) as sites:
        listed = await sites.ask(GLM)
        await sites.configure("north", policy="min_rows = 150")
        few = await sites.ask({**GLM, "data": {"label": "ill", "drop": ["kg"]}})
        assert "min_rows" in few.reason and "137" not in few.reason
        assert "137" in str((await sites["north"].job(few.id)).objections)
        assert listed.state == "failed" and "Smith" in str((await sites["north"].job(listed.id)).objections)
        assert not [file for file in (tmp_path / "anna").rglob("*.json*") if b"Smith" in file.read_bytes()]
        with pytest.raises(ConfigError, match="'sick'"):
            await sites.ask({**GLM, "data": {"label": "sick"}})


async def test_a_job_decides_nothing_local(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        patients(9).write_csv(other := tmp_path / "other.csv")
        view = await altered(sites, "anna", {"data": {"source": str(other)}})
        assert_pooled_fit(await sites["anna"].result(view.id))
        changes: list[dict[str, Any]] = [
            {"course": {"name": "absent_module:METHOD"}},
            {"topology": {"file": str(other)}},
            {"topology": {"family": "full"}},
            {"topology": {"n": 9}},
            {"partition": {"scheme": "iid"}},
        ]
        for tables in changes:
            assert (await altered(sites, "anna", tables)).state == "refused"
        assert (await altered(sites, "anna", {}, data="../heart")).state == "refused"


async def test_nobody_decides_for_another(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        record, anna = sites["anna"].store.records[(await sites.ask(TABLE_ONE)).id], signer_of("anna")
        yes = SignedText.of(SiteDecision(record.id, north := sites["north"].node.id, "yes"), anna)
        own = SignedText.of(SiteDecision(record.id, anna.peer_id, "yes"), anna)
        old = SignedText.of(SiteDecision("another job", north, "yes"), signer_of("north"))
        for forged in (yes, msgspec.structs.replace(yes, author=north), own, old):
            news = msgspec.msgpack.encode(StudyNews((), record.stored.signed, (forged,)))
            with pytest.raises(RemoteError):
                await sites["anna"].node.peer(north).ask(ShareStudy(bulk(news)))
        assert (await sites["north"].job(record.id)).needs_approval


async def test_a_majority_of_the_managers_replaces_the_founder(tmp_path: Path) -> None:
    def founders() -> set[str]:
        return {each.federation.name_of(each.federation.kept.founder) for each in sites.values()}

    async with in_memory(tmp_path, {"hub": patients(3), **usual_frames()}) as sites:
        await sites.configure("hub", top='managers = ["north", "south"]')
        await sites.stop("hub")
        for name in ("east", "north"):  # the first is no manager
            await sites.configure(name, top='founder = "north"')
        assert founders() == {"hub"}
        await sites.configure("south", top='founder = "north"')
        assert founders() == {"north"}
        await sites.start("hub")
        assert (await sites.ask(GLM)).state == "done" and founders() == {"north"}


@pytest.mark.smoke
@pytest.mark.parametrize(
    "line", ["partner = []", "min_rows = 5", "jobs_per_day = 'many'", "methods = ['gml']", "policy = 3", "names = 1"]
)
def test_a_mistake_in_site_toml_is_named(tmp_path: Path, line: str) -> None:
    (tmp_path / "site.toml").write_text(f"[data.heart]\npath = 'a.csv'\n{line}")
    with pytest.raises(ConfigError, match=rf"data\.heart.*{line.partition(' ')[0]}"):
        read_site_file(tmp_path)


def test_new_data_get_the_rules_of_policy_toml(tmp_path: Path) -> None:
    patients(0).write_csv(tmp_path / "heart.csv")
    (tmp_path / "policy.toml").write_text("min_rows = 25")
    for pair in ("heart.csv", "heart=./heart.csv"):
        add_data(tmp_path, [pair])
    assert read_site_file(tmp_path).data["heart"].policy.rows == 25
    for pair in ("heart=other.csv", "lung=absent.csv", "../up=heart.csv"):
        with pytest.raises(ConfigError):
            add_data(tmp_path, [pair])


async def test_survival_and_estimates_by_site(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        cox = {"name": "cox", "formula": "Surv(kg, ill == 1) ~ log(age) + sex"}
        assert (await sites.ask({"course": cox})).state == "done"
        view = await sites.ask({"course": cox | {"by_site": True}})
        for name in SITES:
            assert await objections(sites, name, view) == ["site_statistics"]
            await sites[name].approve(view.id)
        assert await states(sites, view.id) == {"done"}
        assert b"north" in await sites["anna"].result(view.id)


async def test_a_course_that_is_too_deep_is_never_stored(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        job = sites["anna"].store.records[(await sites.ask(GLM)).id].job
        msgspec.structs.force_setattr(job, "course", '{"a":' * 500 + "1" + "}" * 500)
        news = msgspec.msgpack.encode(StudyNews(job=SignedText.of(job, signer_of("anna"))))
        with pytest.raises(RemoteError, match="StudyJob"):
            await sites["anna"].node.peer(job.leader).ask(ShareStudy(bulk(news)))
        assert len(await sites["east"].jobs()) == 1


async def test_a_site_that_has_the_word_unmasked_asks_no_person(tmp_path: Path) -> None:
    async with in_memory(tmp_path) as sites:
        for name in SITES:
            await sites.configure(name, policy="unmasked = true")
        view = await sites.ask(GLM | {"course": {"name": "glm", "privacy": "plain"}})
        assert await states(sites, view.id) == {"done"}
