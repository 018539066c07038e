"""A user's method on tables as two functions, in simulation and on hosts."""

import asyncio
from pathlib import Path

import numpy as np
import orjson
import pandas as pd
import pytest

from p2pfl.algorithms import FinalResult, SiteTable, TableSettings
from p2pfl.course.hosting.options import host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.data.site_table import SiteColumn
from p2pfl.errors import CourseError
from p2pfl.tables.methods.functions import FunctionMethod
from p2pfl.tables.sums.method import run_alone
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import patients
from tests.course.runs.test_statistics import places, until

MEDIAN = f"{Path(__file__).parents[3] / 'examples' / 'own_method.py'}:MEDIAN"
TABLES = [SiteTable({"Age": SiteColumn(np.array(ages))}) for ages in ([1e18, 1.0], [-1e18], [0.25])]


def result_of(answer, advance=lambda question, total: FinalResult(total)):
    return orjson.loads(run_alone(FunctionMethod(TableSettings(), answer, advance), TABLES))


def test_totals_are_exact_and_keep_their_shapes():
    def answer(question, table):
        return {"rows": len(table), "last": table.numbers("age")[-1], "first": np.full((1, 2), table.numbers("AGE")[0])}

    assert result_of(answer) == {"rows": 4, "last": -1e18, "first": [[0.25, 0.25]]}


@pytest.mark.parametrize(
    ("functions", "named"),
    [
        ([lambda question, table: {"mean": np.nan}], "'mean'"),
        ([lambda question, table: {"mean": "text"}], "'mean'"),
        ([lambda question, table: {"mean": table.numbers("size")}], "'size'"),
        ([lambda question, table: {"rows": 1}, lambda question, total: None], "FinalResult"),
        ([lambda question, table: {"rows": 1}, lambda question, total: {"next": object()}], "object"),
    ],
)
def test_a_mistake_in_a_function_gets_a_sentence(functions, named):
    with pytest.raises(CourseError, match=named):
        result_of(*functions)


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize("family", ["star", "full"])
async def test_hosts_that_require_a_secure_sum_find_the_median_of_all_rows(tmp_path, family):
    files = [patients(tmp_path / f"{seat}.csv", 41 + 2 * seat) for seat in range(4)]
    settings = f"name = '{MEDIAN}'\nserver_trains = true\n[topology]\nn = 4\nfamily = '{family}'"
    (tmp_path / "course.toml").write_text(
        f"[course]\n{settings}\n[partition]\nscheme = 'own'\n[data]\nsource = '{files[0]}'"
    )
    course = ["--course", str(tmp_path / "course.toml"), "--code", MEDIAN, "--single-rows"]
    hub = TrainerNode(*host_command([*course, "--listen", ":0", *places(tmp_path / "0")]))
    async with asyncio.timeout(60), asyncio.TaskGroup() as group:
        group.create_task(hub.run())
        await until(lambda: hub.node.seat is not None)
        for seat in (1, 2, 3):
            site = ["--data.source", files[seat], "--listen", ":0", "--code", MEDIAN, "--require", "secure-sum"]
            site += ["--single-rows"]  # a site cannot know what the totals of other people's code show
            site += [*places(tmp_path / str(seat)), "--privacy-ledgers", str(tmp_path / str(seat) / "ledgers")]
            group.create_task(TrainerNode(*host_command(["--peers", hub.node.addresses[0], *site])).run())
    ages = pd.concat(map(pd.read_csv, files))["age"]
    for seat in range(4):
        report = (tmp_path / f"{seat}/runs/run/report.json").read_bytes()
        (found,) = (each for each in orjson.loads(report).values() if isinstance(each, dict) and "median" in each)
        assert found == {"median": pytest.approx(ages.quantile(0.5, "lower"), abs=0.01), "rows": len(ages)}
    sent = {orjson.loads(line)["what"] for line in (tmp_path / "1/runs/run/sent.jsonl").read_bytes().splitlines()}
    assert sent - {Reveals.POOLED.value} == {Reveals.MASKED_SUMS.value}
