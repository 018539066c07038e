"""A standing site withholds a doubtful column until its dictionary has settled it."""

import asyncio

import polars as pl
import pytest

from tests.studies.kit import in_memory, patients, usual_frames

pytestmark = pytest.mark.slow
SOUND = patients(2)
CODED = SOUND.with_columns(kg=pl.when(pl.int_range(200) < 20).then(-99).otherwise("kg"))
TOTALLED = pl.concat([SOUND, SOUND.select(pl.col("age", "kg").sum())], how="diagonal")


def glm(formula):
    return {"course": {"name": "glm", "formula": formula}}


async def approved(sites, job):
    """The end of a job. Other rules, such as that on answers which differ in a few rows, may ask a person."""
    view = await sites.ask(job)
    for name in view.waits_for:
        await sites[name].approve(view.id)
    await sites["anna"].wait(view.id, 20)
    return await sites["anna"].job(view.id)


async def settle(sites, name, column, entry):
    file = sites.home / name / "heart.dictionary.toml"
    line = f"\n{column} = {{ "
    assert line in file.read_text()
    file.write_text(file.read_text().replace(line, f"{line}{entry}, "))
    await sites.stop(name)
    await sites.start(name)
    await asyncio.sleep(5)


@pytest.mark.parametrize(
    ("frame", "column", "entry", "withheld"),
    [
        (CODED, "kg", 'missing_values = ["-99"]', "the column 'kg'"),
        (CODED, "kg", 'real = ["-99"]', "the column 'kg'"),
        (TOTALLED.with_columns(kg=pl.col("kg").clip(0, 90)), "age", 'real = ["total"]', "its table"),
        (SOUND.with_columns(patient_id=pl.int_range(200) % 50), "patient_id", 'real = ["repeats"]', "its table"),
    ],
)
async def test_the_line_that_a_site_is_told_settles_its_doubt(tmp_path, frame, column, entry, withheld):
    async with in_memory(tmp_path, usual_frames() | {"south": frame}) as sites:
        assert entry in " ".join(sites["south"].data["heart"].notes)
        view = await sites.ask(glm("ill ~ kg"))
        assert view.state == "refused" and f"withholds {withheld}" in view.reason and "99" not in view.reason
        if withheld != "its table":
            assert (await sites.ask(glm("ill ~ age"))).state == "done"
            training = {"course": {"name": "fedavg"}, "data": {"label": "ill"}}
            assert f"withholds {withheld}" in (await sites.ask(training)).reason
        await settle(sites, "south", column, entry)
        assert "note: column" not in " ".join(sites["south"].data["heart"].notes)
        assert (await approved(sites, glm("ill ~ kg"))).state == "done"


@pytest.mark.parametrize(
    ("factor", "doubting", "job"),
    [(1000, ["east", "north"], glm("ill ~ kg")), (0.01, ["south"], {"course": {"name": "statistics"}})],
)
async def test_another_unit_gives_no_result(tmp_path, factor, doubting, job):
    async with in_memory(tmp_path, usual_frames() | {"south": SOUND.with_columns(pl.col("kg") * factor)}) as sites:
        view = await approved(sites, job)
        assert view.state == "failed" and "'kg'" in view.reason and 'real = ["scale"]' in view.reason
        for name in doubting:
            await settle(sites, name, "kg", 'real = ["scale"]')
        assert (await approved(sites, job)).state == "done"


async def test_with_noise_no_refusal_shows_a_cell(tmp_path):
    async with in_memory(tmp_path, usual_frames() | {"south": CODED}) as sites:
        data = {"use": ["kg"], "ranges": {"kg": [30, 150]}}
        job = {
            "course": {"name": "statistics"},
            "data": data,
            "privacy": {"mode": "ddp", "unit": "example", "epsilon": 1.0},
        }
        assert (await sites.ask(job)).state == "waiting"
