"""A user's own algorithm, robust rule and sampler on hosts: they end with the model of their simulation."""

import asyncio
import json
import tomllib
from pathlib import Path

import pytest

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.params import model_hash
from tests.end_to_end.process import node

pytestmark = pytest.mark.slow

ALGORITHM = f"{Path(__file__).parents[2] / 'examples' / 'own_algorithm.py'}:FEDACG"
PARTS = """
def rule(rows, f):
    return rows.sort(dim=0).values[f : len(rows) - f].mean(dim=0)

def choose(seats, many, records, rng):
    rng.shuffle(seats)
    return sorted(seats, key=lambda seat: records[seat].round if seat in records else -1)[:many]
"""


@pytest.mark.sockets
async def test_hosts_agree_with_the_simulation_although_a_client_is_killed(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text(PARTS)
    names = [ALGORITHM, f"{tmp_path}/mine.py:rule", f"{tmp_path}/mine.py:choose"]
    text = f"""seed = 7
[course]
name = "{names[0]}"
rounds = 25
rejoin_seconds = 200
ahead = 0.5
sampler = "{names[2]}"
[course.robust]
rule = "{names[1]}"
byzantine = 0
[topology]
n = 3
[partition]
scheme = "dirichlet"
"""
    (course := tmp_path / "course.toml").write_text(text)
    code = ("--code", *names)
    async with node(tmp_path / "0", "--course", str(course), "--listen", ":0", *code) as hub:
        join = ("--peers", await hub.address(), *code)
        async with node(tmp_path / "1", *join) as steady:
            async with node(tmp_path / "2", *join) as killed:
                await hub.row("round", round=5)
            assert not killed.alive
            assert not any(row["kind"] == "report" for row in hub.rows), "it was killed in the middle"
            async with node(tmp_path / "2", *join) as again:
                assert [await each.end() for each in (hub, steady, again)] == [0, 0, 0]
                assert any(row["kind"] == "resumed" for row in again.rows)
    outcome = await asyncio.to_thread(lambda: simulate(prepare(from_mapping(tomllib.loads(text)))))
    reports = [json.loads((tmp_path / seat / "runs" / "run" / "report.json").read_bytes()) for seat in "012"]
    assert {report["model_hash"] for report in reports} == {model_hash(outcome.params)}
