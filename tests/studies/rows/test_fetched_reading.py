"""A fetched model reads a site's table as the job has read it."""

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import numpy as np
import polars as pl
import pytest

from p2pfl.cli.studies import _fetch
from p2pfl.results.inference.run_models import open_model
from p2pfl.terminal.console import Display
from tests.studies.kit import GLM, in_memory, patients, usual_frames

pytestmark = pytest.mark.slow
DICTIONARY = """[columns]
kg = {type = "number", missing_values = ["-1"]}
sex = {type = "category", levels = ["f", "m"], codes = [1, 2]}
"""


async def test_a_site_predicts_with_its_units_and_codes_at_the_time_of_the_job(tmp_path: Path) -> None:
    rows = patients(2).with_columns(kg=pl.when(pl.int_range(200) >= 20).then("kg"))
    own = rows.with_columns((pl.col("kg") * 2).fill_null(-1), pl.col("sex").replace({"f": "1", "m": "2"}))
    (tmp_path / "south").mkdir()
    (tmp_path / "south/heart.dictionary.toml").write_text(DICTIONARY)
    async with in_memory(tmp_path, usual_frames() | {"south": own}) as sites:
        await sites.configure("south", 'computed = {kg = "kg / 2"}')
        job = await sites.ask(GLM)
        await sites.configure("south")
        await sites["south"].publish("heart", erase=True)
        result = await sites["anna"].result(job.id)
        client: Any = SimpleNamespace(result=lambda _: result)
        for name in ("south", "anna"):
            _fetch(client, Display(as_json=False, total=0), await sites[name].job(job.id), tmp_path / name)
    south, anna = (tmp_path / name / job.id[:8] for name in ("south", "anna"))
    assert not (anna / "data.json").exists()
    rows.write_csv(usual := tmp_path / "usual.csv")
    expected = open_model(anna).predict(str(usual)).numbers()
    found = open_model(south).predict(str(tmp_path / "south/heart.csv"))
    np.testing.assert_allclose(found.numbers(), expected)
    assert found.whole.sum() == 180
    assert any("kg / 2" in note for note in found.notes)
    assert open_model(south).export(["native"]) == open_model(anna).export(["native"])

    stored = json.loads((south / "data.json").read_text())  # the manual's way for rows in the units of the course
    del stored["whole"]["own"]
    (south / "data.json").write_text(json.dumps(stored))
    np.testing.assert_allclose(open_model(south).predict(str(usual)).numbers(), expected)


async def test_erasing_removes_a_former_value_from_the_dictionaries_of_jobs(tmp_path: Path) -> None:
    own = patients(2).with_columns(ward=pl.Series(["leprosy", *["general"] * 199]))
    async with in_memory(tmp_path, usual_frames() | {"south": own}) as sites:
        job = await sites.ask({"course": {"name": "glm", "formula": "ill ~ age"}})
        own[1:].write_csv(tmp_path / "south/heart.csv")
        await sites["south"].publish("heart", erase=True)
        stored = (sites["south"].store.find(job.id).folder / "data.json").read_text()
    assert "general" in stored
    assert "leprosy" not in stored
