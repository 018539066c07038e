"""Courses with data.person: no id leaves, and the policy of a site counts persons."""

import asyncio
from itertools import combinations
from pathlib import Path
from typing import Any

import polars as pl
import pytest
import torch

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import Config
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.policy.terms import Terms
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, PolicyError
from tests.course.hosting.kit import Sites, course, patients, played
from tests.learn.kit import save_tokenizer

pytestmark = pytest.mark.slow
IDS = "7310"  # each id begins so


@pytest.fixture(autouse=True)
def _files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for seat in range(4):
        visits(f"{seat}.csv", first=100 * seat)


def visits(file: str, persons: int = 20, column: str = "patient", first: int = 0) -> str:
    """Five rows for each person."""
    ids = [f"P{IDS}{first + row % persons:03}" for row in range(5 * persons)]
    return patients(Path(file), len(ids), **{column: ids})


def of_persons(source: str = "{seat}.csv", **tables: dict[str, Any]) -> Config[Any]:
    return course(source, **tables | {"data": {"person": "patient"} | tables.get("data", {})})


@pytest.mark.parametrize("name", ["fedavg", "dpsgd", "ditto"])
async def test_hosts_agree_with_the_simulation_and_store_no_id(name: str, tmp_path: Path) -> None:
    config = of_persons(course={"name": name, "rounds": 2}, partition={"holdout": 0.2})
    found = await played(Sites(tmp_path / "sites", config, min_rows=1), {seat: f"{seat}.csv" for seat in (1, 2, 3)})
    outcome = await asyncio.to_thread(simulate, prepare(config))
    assert torch.equal(found[0], outcome.own.get(0, outcome.params))
    stored = [file.read_bytes() for file in (tmp_path / "sites").rglob("*") if file.is_file()]
    assert stored and not any(f"P{IDS}".encode() in each for each in stored)


@pytest.mark.parametrize(
    "tables", [{"metrics": {"pooled": True}}, {"partition": {"scheme": "iid", "consistent": True}}]
)
def test_a_simulation_deals_whole_persons(tables: dict[str, Any]) -> None:
    setup = prepare(of_persons("0.csv", **tables | {"partition": tables.get("partition", {}) | {"holdout": 0.3}}))
    learners = [setup.learner(seat, Inline()) for seat in setup.shards]
    parts = [set(part.persons) for each in learners for part in (each.shard, each.validation, each.own_test)]
    assert sum(map(len, parts)) == 20 and not any(one & other for one, other in combinations(parts, 2))


@pytest.mark.parametrize("tables", [{}, {"data": {"group": "patient"}, "partition": {"scheme": "natural"}}])
def test_sites_of_a_method_on_tables_get_whole_persons_and_not_their_names(tables: dict[str, Any]) -> None:
    config = of_persons(visits("few.csv", 9), course={"name": "statistics", "min_rows": 1}, **tables)
    sites = prepare(config).tables.values()
    assert [(each.units, len(each), each.name, "patient" in each.columns) for each in sites] == [(3, 15, "", False)] * 3


@pytest.mark.smoke
def test_a_method_on_tables_leaves_out_a_row_without_a_person_only_if_asked() -> None:
    patients(Path("gaps.csv"), patient=["", *map(str, range(59))])
    with pytest.raises(ConfigError, match=r"line 2, column 'patient'.*data\.missing"):
        prepare(of_persons("gaps.csv", course={"name": "glm"}))
    tables = prepare(of_persons("gaps.csv", course={"name": "glm"}, data={"missing": "drop"})).tables
    assert sum(map(len, tables.values())) == 59


def test_new_rows_of_an_endless_course_leave_the_held_out_persons_held_out() -> None:
    setup = prepare(of_persons(course={"endless": True}, data={"prepare": "alone"}), 1)
    visits("1.csv", 22, first=100)
    setup.renew(1)
    assert setup.newer[1].shard.units == 18
    assert len({*setup.dataset.test.persons} & {*setup.newer[1].shard.persons}) <= 1


@pytest.mark.parametrize("algorithm", ["fedavg", "boost"])
def test_a_model_needs_no_id_and_tells_none(algorithm: str, capsys: pytest.CaptureFixture[str]) -> None:
    given = ["--data", visits("all.csv", 60), "--label", "diagnosis", "--data.person", "patient"]
    assert main(["init", *given, "--data.drop", "patient", "--algorithm", algorithm]) == 0
    assert main(["simulate", "course.toml", "--course.rounds", "2", "--run", "r", "--compare-alone", "never"]) == 0
    assert main(["export", "runs/r"]) == 0
    assert not any(f"P{IDS}".encode() in file.read_bytes() for file in Path("runs").rglob("*") if file.is_file())
    pl.read_csv("0.csv").drop("patient").write_csv("without.csv")
    for command in (["predict", "runs/r"], ["evaluate", "runs/r", "--data"]):
        capsys.readouterr()
        said = [(main([*command, file]), capsys.readouterr().out.splitlines()) for file in ("0.csv", "without.csv")]
        ends = [[line.rpartition(",")[2] for line in lines] for _, lines in said]
        assert (said[0][0], said[1][0]) == (0, 0) and ends[0] == ends[1] != []


def test_a_function_may_give_new_frames_with_ids_or_without() -> None:
    lines = ["import polars", "def ids(): return polars.read_csv('0.csv')", "def none(): return ids().drop('patient')"]
    Path("load.py").write_text("\n".join(lines))
    assert main(["init", "--data", "0.csv", "--label", "diagnosis", "--data.person", "patient"]) == 0
    assert main(["simulate", "course.toml", "--course.rounds", "1", "--run", "r", "--compare-alone", "never"]) == 0
    assert [main(["evaluate", "runs/r", "--data", f"./load.py:{name}"]) for name in ("ids", "none")] == [0, 0]


@pytest.mark.parametrize("kind", ["text", "smiles"])
def test_new_texts_and_molecules_need_no_id(kind: str, tmp_path: Path) -> None:
    Path("course.toml").write_text('[course]\nname = "fedavg"')
    model = ["--model.name", "gin"]
    if kind == "text":
        transformers, folder = pytest.importorskip("transformers"), str(save_tokenizer(tmp_path / "bert"))
        sizes = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 1}
        transformers.BertModel(transformers.BertConfig(vocab_size=20, **sizes)).save_pretrained(folder)
        model = ["--model.name", "text-classifier", "--model.parameters", "pretrained", folder, "rank", "2"]
        model += ["--data.tokenizer", folder, "--data.window", "4"]
    table = pl.read_csv("0.csv").with_columns(said=pl.lit("to be" if kind == "text" else "CCO"))
    table.write_csv("0.csv")
    table.drop("patient").write_csv("without.csv")
    data = ["--data.source", "0.csv", "--data.label", "diagnosis", f"--data.{kind}", "said"]
    data += ["--data.person", "patient", "--data.drop", "patient"]
    run = ["--course.rounds", "1", "--topology.n", "3", "--run", "r", "--compare-alone", "never"]
    assert main(["simulate", "course.toml", *data, *model, *run]) == 0
    for command in (["predict", "runs/r"], ["evaluate", "runs/r", "--data"]):
        assert [main([*command, file]) for file in ("0.csv", "without.csv")] == [0, 0]


async def joined(tmp_path: Path, config: Config[Any], table: str, **policy: Any) -> None:
    sites = Sites(tmp_path / "sites", config)
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.found(hub)
        await sites.enrol(a, table, **policy)


ONE = {"min_clients": 1}
GLM = {"name": "glm", "privacy": "plain"}


@pytest.mark.parametrize(
    ("tables", "persons", "sentence"),
    [
        ({}, 10, "update of this site can be made of 8 persons"),
        ({"train": {"steps": 1, "batch_size": 41}}, 20, "update of this site can be made of 9 persons"),
        ({"course": {"evaluate": "clients"}, "partition": {"holdout": 0.25}}, 20, "measured on 4 persons"),
        ({}, 11, "deviations of this site are those of 9 persons"),
        ({"course": GLM | {"min_rows": 1}}, 9, "sums of this site are those of 9 persons"),
    ],
)
async def test_min_rows_counts_persons(tables: dict[str, Any], persons: int, sentence: str, tmp_path: Path) -> None:
    with pytest.raises(PolicyError, match=sentence):
        await joined(tmp_path, of_persons(**tables), visits("a.csv", persons), min_rows=10)


def test_the_persons_with_the_most_rows_can_fill_a_batch() -> None:
    site = SiteFacts(rows=4, visits=(6, 3, 1, 1))
    sizes = (1, 6, 7, 9, 10, 11, 99)
    found = [site.behind_update(Terms({"train": {"steps": 1, "batch_size": size}})) for size in sizes]
    assert found == [1, 1, 2, 2, 3, 4, 4]


@pytest.mark.parametrize("settings", [ONE, GLM], ids=["network", "table"])
async def test_a_policy_names_its_own_column(settings: dict[str, Any], tmp_path: Path) -> None:
    config, table, columns = (
        of_persons(course=settings),
        visits("a.csv", column="mrn"),
        ("age", "pressure", "diagnosis"),
    )
    await joined(tmp_path / "a", config, table, person="mrn", column=("patient=mrn",), columns=columns)
    for rule, policy in (("person", {"person": "age"}), ("columns", {"columns": columns})):
        with pytest.raises(PolicyError) as caught:
            await joined(tmp_path / rule, config, table, column=("patient=mrn",), **policy)
        assert caught.value.rules == (rule,)
