"""A site of two ranks with `p2pfl.join` ends like a site of one process that has the examples of both."""

from __future__ import annotations

import asyncio
import json
import os
import subprocess
import sys
from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file

import p2pfl
from tests.app.client.rank_script import ROWS, network, train, values
from tests.end_to_end.process import free_port
from tests.preloaded import forking

pytestmark = [pytest.mark.slow, pytest.mark.sockets]

COURSE = '[course]\nname = "{}"\nrounds = 3\n{}\n[topology]\nn = 2\n[train]\nlr = 0.1\nsteps = 2\n'


class Job:
    """Two ranks, which play one course after the other."""

    def __init__(self, home: Path) -> None:
        self.log = home / "log.txt"
        environment = os.environ | {"GLOO_SOCKET_IFNAME": "lo0" if sys.platform == "darwin" else "lo"}
        with self.log.open("a") as log:
            self.ranks = [
                subprocess.Popen(
                    [sys.executable, "-m", "tests.app.client.rank_script", str(home), str(rank)],
                    stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True,
                    env=environment | {"OMP_NUM_THREADS": "1"}, cwd=Path(__file__).parents[3],
                )
                for rank in (0, 1)
            ]  # fmt: skip

    async def play(self, name: str, options: dict[str, Any]) -> list[Any]:
        """The results of the ranks; None for one that has died."""
        for rank in self.ranks:
            print(json.dumps([name, options]), file=rank.stdin, flush=True)
        return [await asyncio.to_thread(self._result, rank) for rank in self.ranks]

    def _result(self, rank: Any) -> Any:
        found = (json.loads(line.removeprefix("RESULT")) for line in rank.stdout if line.startswith("RESULT"))
        result = next(found, None)
        sys.stderr.write(self.log.read_text())
        return result


@pytest.fixture(scope="module")
def job(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Job]:
    with forking():
        started = Job(tmp_path_factory.mktemp("job"))
    yield started
    for rank in started.ranks:
        rank.kill()
        rank.communicate()


def places(home: Path, algorithm: str = "fedavg", more: str = "") -> list[dict[str, Any]]:
    """The keywords of the hub, and those of its client."""
    home.mkdir(exist_ok=True)
    (home / "course.toml").write_text(COURSE.format(algorithm, more))
    address = f"127.0.0.1:{free_port()}"
    own = [{"identity": str(home / f"{seat}.key"), "runs": str(home / str(seat))} for seat in (0, 1)]
    return [own[0] | {"course": str(home / "course.toml"), "listen": address}, own[1] | {"peers": address}]


async def alone(options: dict[str, Any], site: int, dtype: torch.dtype = torch.float32) -> list[float]:
    module = network(dtype)
    async with p2pfl.join(model=module, **options) as rounds:
        async for round in rounds:
            round.done(ROWS, {"loss": train(module, round, site)})
    return values(module)


async def expected(home: Path, algorithm: str = "fedavg", more: str = "", seat: int = 1) -> Any:
    """The final weights if the site in this seat is one process."""
    both = places(home / "plain", algorithm, more)
    async with asyncio.TaskGroup() as group:
        group.create_task(alone(both[1 - seat], 1))
        site = group.create_task(alone(both[seat], 0))
    assert site.result() != pytest.approx(values(network()), abs=0.05)
    return pytest.approx(site.result(), abs=1e-5)


async def beside(job: Job, play: str, own: dict[str, Any], other: dict[str, Any], **more: Any) -> list[Any]:
    """The results of the ranks. The other site must reach the end of the course."""
    async with asyncio.TaskGroup() as group:
        group.create_task(alone(other, 1, **more))
        return await job.play(play, own)


@pytest.mark.costly
async def test_a_sharded_site_starts_a_course_and_all_ranks_follow_it(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    first, second = await beside(job, "sharded", hub, client)
    assert first["values"] == second["values"] == await expected(tmp_path, seat=0)
    assert first["same"] == second["same"], "also the numbers of a generator that the script has seeded alike"
    assert first["own"] != second["own"]
    assert [row[0] for row in second["same"]["seen"]] == [1, 2, 3]
    assert second["same"]["rated"]
    folder = Path(second["same"]["folder"])
    assert json.loads((folder / "run.json").read_text())["ended"]
    bare = network()
    assert not bare.load_state_dict(load_file(folder / "model.safetensors"), strict=False).unexpected_keys
    assert values(bare) == first["values"]


@pytest.mark.costly
@pytest.mark.parametrize(
    ("play", "algorithm", "more"),
    [
        ("sharded", "scaffold", ""),
        ("sharded_late", "fedprox", "mu = 2.0"),
        ("replicated", "fedavg", ""),
        ("interleaved", "fedavg", ""),
        ("in_background", "fedavg", ""),
    ],
)
async def test_ranks_train_like_one_process(job: Job, tmp_path: Path, play: str, algorithm: str, more: str) -> None:
    hub, client = places(tmp_path, algorithm, more)
    first, second = await beside(job, play, client, hub)
    assert first["values"] == second["values"] == await expected(tmp_path, algorithm, more)
    if play == "replicated":
        assert job.log.read_text().count("different numbers of examples (8, 9)") == 1


@pytest.mark.costly
async def test_shards_may_be_bfloat16(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path, "fedprox", "mu = 2.0")
    first, second = await beside(job, "half", client, hub, dtype=torch.bfloat16)
    plain = await expected(tmp_path, "fedprox", "mu = 2.0")
    assert first["values"] == second["values"] == pytest.approx(plain.expected, abs=0.02)


async def test_ranks_that_train_apart_are_warned_once(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    first, second = await beside(job, "apart", client, hub)
    assert first["values"] == second["values"]
    assert job.log.read_text().count("apart, and only") == 1


@pytest.mark.costly
async def test_ranks_are_warned_if_they_still_differ_at_the_first_round(job: Job, tmp_path: Path) -> None:
    for play, warnings in (("unseeded", 0), ("unequal", 1)):
        hub, client = places(tmp_path / play)
        first, second = await beside(job, play, client, hub)
        assert first["values"] == second["values"]
        assert job.log.read_text().count("different values of 2.weight") == warnings


async def test_plain_shards_do_not_start_a_course(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    waiting = asyncio.create_task(alone(client, 1))
    try:
        first, second = await job.play("plain_shards", hub)
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])
    assert first == second
    assert first["error"] == "ConfigError" and "2.weight" in first["sentence"]


@pytest.mark.costly
async def test_a_break_waits_for_no_rank_and_each_goes_back(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    async with asyncio.TaskGroup() as group:
        group.create_task(alone(hub, 1))
        for found in await job.play("leaving", client):
            assert found["values"] == found["begun"] != values(network())
        first, second = await job.play("sharded", client)
    assert first["values"] == second["values"]
    assert second["same"]["seen"][0][0] > 1, "it has resumed"


@pytest.mark.costly
async def test_all_ranks_get_the_refusal_of_an_update(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    first, second = await beside(job, "diverging", client, hub)
    assert first["errors"] == second["errors"]
    assert ["'2.bias'" in error for error in second["errors"]] == [True] * 3
    assert second["values"] == await expected(tmp_path)


async def test_all_ranks_get_the_error_of_the_node(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    waiting = asyncio.create_task(alone(hub, 1))
    try:
        first, second = await job.play("misfit", client)
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])
    assert first == second
    assert second["error"] == "ConfigError"
    assert "frozen" in second["sentence"]


@pytest.mark.costly
async def test_a_rank_that_fails_or_gives_up_waits_for_no_other(job: Job, tmp_path: Path) -> None:
    hub, client = places(tmp_path)
    first, second = await job.play("impatient", client)
    assert (first["error"], second) == ("RankLost", {})
    waiting = asyncio.create_task(alone(hub, 1))
    try:
        first, second = await job.play("failing", client)
        await job.play("interrupted", client)
        assert "may still hold" in job.log.read_text()
    finally:
        waiting.cancel()
        await asyncio.wait([waiting])
    assert (first["error"], second) == ("RankLost", {"went_back": True})


@pytest.mark.costly
async def test_the_ranks_may_be_a_node_in_gossip(job: Job, tmp_path: Path) -> None:
    async def final(home: Path, site: Callable[[dict[str, Any]], Awaitable[Any]]) -> Any:
        hub, client = places(home, "dpsgd")
        async with asyncio.TaskGroup() as group:
            group.create_task(alone(hub, 1))
            return await site(client)

    first, second = await final(tmp_path / "ranks", partial(job.play, "sharded"))
    plain = await final(tmp_path / "plain", partial(alone, site=0))
    assert first["values"] == second["values"] == pytest.approx(plain, abs=1e-5)


@pytest.mark.costly
async def test_a_killed_rank_ends_only_its_site_which_then_returns(tmp_path: Path, job: Job) -> None:
    """It is the last test, since it uses up the job."""
    hub, client = places(tmp_path)
    async with asyncio.TaskGroup() as group:
        other = group.create_task(alone(hub, 1))
        first, second = await job.play("killed", client)
        assert (first["error"], second) == ("RankLost", None)
        returned = await alone(client, 0)
    assert returned == other.result()
