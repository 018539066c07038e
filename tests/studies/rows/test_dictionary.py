"""A site fixes how its table is read, corrects it, and removes a patient."""

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Any

import polars as pl
import pytest

from p2pfl.course.config import from_mapping
from p2pfl.course.run_files import SITE_STATE
from p2pfl.data.specs import SiteSpec
from p2pfl.data.table_readers import features
from p2pfl.errors import ConfigError
from p2pfl.formats.door import upgraded
from p2pfl.studies.rows.dictionary_file import read_dictionary
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.sites.site_file import add_data, read_site_file
from tests.studies.kit import GLM, in_memory, patients, usual_frames

pytestmark = pytest.mark.slow
ROWS = patients(1).with_columns(
    lab=pl.when(pl.int_range(200) < 150).then(pl.int_range(200) / 8),
    seen=pl.date(2024, 1, 1) + pl.duration(days=pl.int_range(200)),
)


class Site:
    """The data of one site, without a service."""

    def __init__(self, home: Path, rows: pl.DataFrame = ROWS, policy: str = "") -> None:
        self.home, self.file, self.dictionary = home, home / "heart.csv", home / "heart.dictionary.toml"
        rows.write_csv(self.file, null_value="NA")
        add_data(home, ["heart=heart.csv"])
        (home / "site.toml").write_text((home / "site.toml").read_text() + policy)
        self.restart()

    def restart(self) -> str:
        self.data = ServedData("heart", read_site_file(self.home).data["heart"], self.home, self.home / "ledgers")
        return "\n".join(self.data.notes)

    def publish(self, rows: pl.DataFrame | None = None, **spelling: Any) -> str:
        if rows is not None:
            rows.write_csv(self.file, **spelling)
        return "\n".join(self.data.publish())

    def correct(self, name: str, entry: str) -> None:
        lines = self.dictionary.read_text().splitlines()
        self.dictionary.write_text("\n".join(f"{name} = {entry}" if x.startswith(f"{name} =") else x for x in lines))

    def courses(self, formula: str, **data: Any) -> tuple[Any, Any]:
        data |= {"source": "./data", "person": self.data.offer().person}
        course = from_mapping({"course": {"name": "glm", "formula": formula}, "data": data})
        return course, self.data.localised(course, 0)

    def column(self, name: str) -> Any:
        return self.data.table(self.courses(f"ill ~ {name}")[1]).columns[name]

    def waits(self, formula: str, **data: Any) -> bool:
        """Whether a question needs an approval. It is recorded as answered."""
        sets = self.data.sets_of(self.courses(formula, **data)[1])
        objection = "".join(each.text for each in self.data.rows.objections(sets))
        self.data.rows.add(sets)
        return bool(objection)


def with_cell(rows: pl.DataFrame, row: int, name: str, text: str) -> pl.DataFrame:
    rows = rows.cast({name: pl.String})
    rows[row, name] = text
    return rows


def test_an_unreadable_cell_is_told_and_stops_only_questions_that_read_it(tmp_path: Path) -> None:
    site = Site(tmp_path, with_cell(ROWS, 7, "lab", "about 2"))
    assert "line 9, column 'lab' is 'about 2'" in site.restart()
    assert not site.waits("ill ~ age")
    with pytest.raises(ConfigError, match="line 9"):
        site.column("lab")
    assert "line" not in site.publish(with_cell(ROWS, 7, "lab", "2"))
    assert site.column("lab").cells[7] == 2
    assert not site.waits("ill ~ age"), "it does not read the corrected column"


@pytest.mark.smoke
def test_a_row_of_totals_is_not_published(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="line 201 looks like a total"):
        Site(tmp_path).publish(with_cell(ROWS, 199, "age", "Total"))


def test_no_job_parses_a_column_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    site = Site(tmp_path)
    monkeypatch.setattr(features, "column_of", None)
    monkeypatch.setattr(features, "guessed_columns", None)
    first = site.column("kg")
    site.waits("age ~ sex + seen")
    assert site.column("kg").cells is first.cells


def test_a_site_corrects_its_dictionary(tmp_path: Path) -> None:
    site = Site(tmp_path, with_cell(ROWS, 0, "kg", "-99").with_columns(arm=pl.int_range(200) % 2, id=pl.int_range(200)))
    site.correct("kg", '{ type = "number", unit = "kg", missing_values = [-99] }')
    site.correct("sex", '{ type = "category", levels = ["m", "f"] }')
    site.correct("arm", '{ type = "category", levels = ["placebo", "drug"], codes = [0, 1] }')
    site.correct("person", '"id"')
    site.publish()
    for _ in range(2):
        kg, sex, arm = map(site.column, ("kg", "sex", "arm"))
        assert (kg.unit, str(kg.cells[0]), sex.values, sex.is_ordered) == ("kg", "nan", ("m", "f"), True)
        assert (arm.values, arm.codes) == (("placebo", "drug"), (0, 1))
        assert (site.data.version, site.data.offer().person, site.data.options.person) == (2, "id", "id")
        site.restart()


@pytest.mark.smoke
@pytest.mark.parametrize(
    "entry", ['{ type = "numbr" }', '{ type = "number", units = "kg" }', '{ type = "date", levels = ["a"] }', "3"]
)
def test_a_mistake_in_the_dictionary_names_its_column(tmp_path: Path, entry: str) -> None:
    (site := Site(tmp_path)).correct("kg", entry)
    with pytest.raises(ConfigError, match=r"heart\.dictionary\.toml, column 'kg'"):
        site.publish()
    assert site.data.version == 1


def test_no_cell_changes_the_kind_of_a_column(tmp_path: Path) -> None:
    rows = ROWS.with_columns(test=pl.Series(["negative", *[None] * 199]))
    site = Site(tmp_path, rows)
    told = site.publish(with_cell(with_cell(rows, 1, "test", "1"), 2, "test", "2"))
    assert site.column("test").values == ("1", "2", "negative")
    assert "line 3, column 'test'" in told


def test_a_file_that_does_not_fit_the_dictionary_is_not_published(tmp_path: Path) -> None:
    site = Site(tmp_path)
    with pytest.raises(ConfigError, match=r"column 'kg'.*decimal"):
        site.publish(ROWS, separator=";", decimal_comma=True)
    for name in ("kg", "lab"):
        site.correct(name, '{ type = "number", decimal = "," }')
    assert "waits for `p2pfl publish`" in site.restart()
    assert site.column("kg").cells.tolist() == ROWS["kg"].to_list()
    assert "0 rows added, 0 removed, and 0 changed" in site.publish()


@pytest.mark.parametrize(
    ("data", "setting"),
    [
        ({"missing_values": ["NA", "-99"], "decimal": ".", "dates": "day-first"}, ""),
        ({"categories": {"sex": ["m", "f"], "age": ["20", "21"]}}, ""),
        ({"missing_values": ["75.5"]}, "data.missing_values"),
        ({"missing_values": ["no cell has this"]}, "data.missing_values"),
        ({"decimal": ","}, "data.decimal"),
        ({"dates": "month-first"}, "data.dates"),
        ({"dates": "categories"}, "data.dates"),
        ({"categories": {"sex": ["f", "NA"]}}, "data.categories"),
        ({"categories": {"age": ["020"]}}, "data.categories"),
    ],
)
def test_a_job_cannot_change_the_reading(tmp_path: Path, data: dict[str, Any], setting: str) -> None:
    site = Site(tmp_path, ROWS.with_columns(pl.col("seen").dt.strftime("%d/%m/%Y")))
    site.correct("kg", '{ type = "number", decimal = ".", missing_values = ["-99"] }')
    site.publish()
    assert site.data.differing_setting(*site.courses("ill ~ age + kg + sex + seen", **data)) == setting


@pytest.mark.smoke
@pytest.mark.parametrize("uses", [None, {}], ids=["exact", "noise"])
def test_a_training_reads_by_the_dictionary(tmp_path: Path, uses: Any) -> None:
    rows = ROWS.select("kg", "ill", arm=pl.int_range(200) % 2, ward=pl.int_range(200) // 100)
    site = Site(tmp_path, with_cell(rows, 0, "kg", "-99"))
    site.correct("ward", '{ type = "category", levels = [0, 1] }')
    site.correct("kg", '{ type = "number", missing_values = ["-99"] }')
    site.correct("arm", '{ type = "category", levels = ["placebo", "drug"], codes = [0, 1] }')
    site.publish()
    course = from_mapping({"course": {"name": "fedavg"}, "data": {"source": "./a", "label": "ill", "missing": "drop"}})
    spec = replace(SiteSpec.of(site.data.localised(course, 0).data), uses=uses, labels=("0", "1"))
    table = features.read_csv(site.data.file, spec)
    assert (len(table.x), {*table.features}) == (199, {"kg", "arm=placebo", "arm=drug", "ward=0", "ward=1"})


def test_saving_again_changes_no_row(tmp_path: Path) -> None:
    site = Site(tmp_path)
    other = ROWS.reverse().select(ROWS.columns[::-1]).cast({"age": pl.Float64})
    assert "0 rows added, 0 removed, and 0 changed" in site.publish(other, date_format="%d.%m.%Y")
    ROWS.cast({"kg": pl.Float32}).write_parquet(tmp_path / "heart.parquet")
    (tmp_path / "site.toml").write_text((tmp_path / "site.toml").read_text().replace("heart.csv", "heart.parquet"))
    site.restart()
    assert "0 rows added, 0 removed, and 0 changed" in site.publish()


@pytest.mark.parametrize("policy", ["", 'person = "row"'])
def test_columns_that_change_in_all_rows_hide_no_withdrawal(tmp_path: Path, policy: str) -> None:
    site = Site(tmp_path, ROWS.with_row_index("row").with_columns(exported=pl.lit("May")), policy)
    assert not site.waits("kg ~ sex")
    assert " 1 removed" in site.publish(ROWS[1:].with_row_index("row").with_columns(exported=pl.lit("June")))
    assert site.waits("kg ~ sex")
    assert not site.waits("kg ~ sex")


@pytest.mark.parametrize(("count", "waits"), [(1, True), (9, True), (10, False)])
def test_corrected_cells_hold_the_questions_that_read_them(tmp_path: Path, count: int, waits: bool) -> None:
    site = Site(tmp_path, rows := ROWS.select("age", "kg", "lab", "seen", ill=pl.col("kg") + pl.col("age")))
    assert not site.waits("ill ~ kg")
    told = site.publish(rows.with_columns(pl.col("kg") + (pl.int_range(200) < count)))
    assert ("differ in only" in told) == waits
    site.restart()
    assert not site.waits("ill ~ age")
    assert site.waits("ill ~ kg") == waits
    assert not site.waits("ill ~ kg")


@pytest.mark.smoke
@pytest.mark.parametrize("renamed", [["kg"], ROWS.columns])
def test_a_new_name_hides_no_correction(tmp_path: Path, renamed: list[str]) -> None:
    site = Site(tmp_path)
    assert not site.waits("ill ~ kg")
    site.publish(with_cell(ROWS, 0, "kg", "70.25").rename({name: f"{name}_new" for name in renamed}))
    assert site.waits(f"{site.data.offer().columns[3]} ~ kg_new")


def test_a_change_of_the_dictionary_is_a_change_of_the_data(tmp_path: Path) -> None:
    site = Site(tmp_path, with_cell(ROWS, 0, "kg", "-99"))
    assert not site.waits("ill ~ kg")
    site.correct("kg", '{ type = "number", missing_values = ["-99"] }')
    assert "1 changed" in site.restart()
    assert site.data.version == 2
    assert site.waits("ill ~ kg")


@pytest.mark.smoke
def test_a_stored_site_gets_its_dictionary_and_keeps_its_record(tmp_path: Path) -> None:
    shutil.unpack_archive(Path(__file__).parents[1] / "format-1.zip", tmp_path)
    upgraded(tmp_path / "north" / SITE_STATE).save()
    site = Site(tmp_path / "north", patients(1))
    dictionary = read_dictionary(site.dictionary)
    assert dictionary is not None and dictionary.columns["sex"].levels == ("f", "m")
    assert site.data.version == 1
    site.publish(with_cell(patients(1), 0, "kg", "70.25"))
    assert site.waits("ill ~ kg")


async def test_a_patient_who_withdraws_leaves_no_trace(tmp_path: Path) -> None:
    rows = with_cell(with_cell(patients(1), 0, "kg", "Mrs Smith"), 0, "sex", "rare-value")
    async with in_memory(tmp_path, usual_frames() | {"north": rows}) as sites:
        assert (await sites.ask(GLM)).state == "failed"
        refused = await sites.ask({**GLM, "data": {"label": "ill", "missing_values": ["Mrs Smith"]}})
        assert refused.state == "refused" and "data.missing_values" in refused.reason
        question = {"course": {"name": "glm", "formula": "ill ~ age"}}
        assert (await sites.ask(question)).state == "done"
        job = sites["north"].store.records[(await sites.ask(question)).id].folder
        (job / "run").mkdir()
        for log in ("training.log", "run/log.txt"):  # as a training leaves them
            (job / log).write_text("note: column 'sex' has 'rare-value'")
        rows[1:].write_csv(tmp_path / "north" / "heart.csv")
        assert (await sites["north"].publish("heart", erase=True)).version == 2
        for file in filter(Path.is_file, (tmp_path / "north").rglob("*")):
            content = file.read_bytes()
            # The refused job's own text has the name, as its submitter wrote it.
            assert b"rare-value" not in content and (b"Mrs Smith" not in content or refused.id in str(file)), file
        await sites.configure("north", policy="min_rows = 10")
        held = await sites.ask(question)
        assert held.waits_for == {"north": "needs a person's approval"}
        await sites["north"].approve(held.id)
        await sites["anna"].wait(held.id, 20)
        assert json.loads(await sites["anna"].result(held.id))["rows"] == 599
