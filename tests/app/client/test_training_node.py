"""A training node in an application: it hands out the newest model, and continues after a restart."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from torch import nn

import p2pfl
from tests.end_to_end.process import free_port

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]

COURSE = '[course]\nname = "dpsgd"\nrounds = 4\nrejoin_seconds = 60\n[topology]\nfamily = "full"\nn = 2\n'


async def test_a_restarted_application_has_its_model_and_its_run(tmp_path: Path) -> None:
    (file := tmp_path / "course.toml").write_text(COURSE)
    hub, held, go_on = f"127.0.0.1:{free_port()}", threading.Event(), threading.Event()

    def node(name: str) -> p2pfl.TrainingNode[nn.Linear]:
        def train(model: nn.Linear, round: Any) -> tuple[int, dict[str, float]]:
            if (name, round.number) == ("a", 3):
                held.set()
                go_on.wait(60)
            if (name, round.number) == ("b again", 3):
                go_on.set()
            model.bias.data += 1
            return 20, {}

        model = nn.Linear(1, 1)
        model.bias.data[:] = 0
        return p2pfl.TrainingNode(
            hub, model, train, folder=tmp_path / name[0], course=file, listen=hub if name == "a" else ":0"
        )

    async with asyncio.timeout(60), node("a") as first:
        async with node("b") as second:
            await asyncio.to_thread(held.wait, 60)
            before = first.model
            assert (first.round, before.bias.item(), before.training) == (2, 2, False)
            while second.round < 2:  # noqa: ASYNC110 - another thread sets it
                await asyncio.sleep(0.01)
        async with node("b again") as again:
            assert (again.round, again.model.bias.item()) == (2, 2), "before any peer answers"
            await again.finished()
        await first.finished()
    assert before.bias.item() == 2, "a model that was handed out never changes"
    assert first.is_over and first.model.bias.item() == 4
    assert len(list((tmp_path / "b" / "runs").iterdir())) == 1
    async with node("b") as last:
        await last.finished()
        assert (last.is_over, last.round, last.model.bias.item()) == (True, 4, again.model.bias.item())
    wrapped = nn.DataParallel(nn.Linear(1, 1))
    async with p2pfl.TrainingNode(hub, wrapped, lambda *_: (1, {}), folder=tmp_path / "b") as other:
        assert other.model.module.bias.item() == last.model.bias.item()
    with pytest.raises(p2pfl.ConfigError, match="folder"):
        async with p2pfl.TrainingNode(hub, nn.Linear(2, 2), lambda *_: (1, {}), folder=tmp_path / "b"):
            pass


async def test_a_peer_whose_only_neighbour_leaves_reports_that_it_trained_alone(tmp_path: Path, caplog) -> None:
    caplog.set_level("INFO")
    (file := tmp_path / "course.toml").write_text(COURSE.replace("60", "1").replace("rounds = 4", "rounds = 8"))
    hub, held, go_on = f"127.0.0.1:{free_port()}", threading.Event(), threading.Event()

    def node(name: str) -> p2pfl.TrainingNode[nn.Linear]:
        def train(model: nn.Linear, round: Any) -> tuple[int, dict[str, float]]:
            if (name, round.number) == ("a", 2):
                held.set()
                go_on.wait(60)
            return 20, {}

        listen = hub if name == "a" else ":0"
        return p2pfl.TrainingNode(hub, nn.Linear(1, 1), train, folder=tmp_path / name, course=file, listen=listen)

    async with asyncio.timeout(60), node("a") as first:
        async with node("b"):
            await asyncio.to_thread(held.wait, 60)
        go_on.set()
        await first.finished()
    (run,) = (tmp_path / "a" / "runs").iterdir()
    assert "trained alone" in json.loads((run / "report.json").read_bytes())["warning"]
    assert "rounds are done" not in (run / "log.txt").read_text()
    assert "num_examples" in caplog.text, "peers count equally, and the run says so"


async def test_a_failed_training_leaves_the_application_running(tmp_path: Path) -> None:
    options: dict[str, Any] = {"folder": tmp_path, "course": tmp_path / "none.toml", "listen": ":0"}
    async with p2pfl.TrainingNode(None, nn.Linear(1, 1), lambda *_: (1, {}), **options) as node:
        with pytest.raises(p2pfl.ConfigError, match=r"none\.toml"):
            await node.finished()


@pytest.mark.costly
async def test_an_application_joins_an_open_course_whose_author_has_gone(tmp_path: Path) -> None:
    (file := tmp_path / "course.toml").write_text('[course]\nname = "dpsgd"\nrounds = 9999\n[topology]\nopen = true\n')
    hub, second = (f"127.0.0.1:{free_port()}" for _ in range(2))

    def train(model: nn.Linear, round: Any) -> tuple[int, dict[str, float]]:
        model.bias.data += 1
        time.sleep(0.02)
        return 20, {}

    def node(name: str, peers: str | None, bias: float, **options: Any) -> p2pfl.TrainingNode[nn.Linear]:
        model = nn.Linear(1, 1)
        model.bias.data[:] = bias
        return p2pfl.TrainingNode(peers, model, train, folder=tmp_path / name, **options)

    async def reaches(node: p2pfl.TrainingNode[nn.Linear], round: int) -> None:
        while node.round < round:
            with suppress(TimeoutError):
                async with asyncio.timeout(0.02):
                    await node.finished()

    began = time.time()
    assert (node("idle", hub, 0).neighbors, node("idle", hub, 0).mixed_at) == ((), None)
    async with asyncio.timeout(60), node("b", hub, -7, listen=second) as member:
        async with node("a", None, 0, course=file, listen=hub):
            await reaches(member, 5)
            assert len(member.neighbors) == 1 and began < member.mixed_at <= time.time()
        while member.neighbors:  # noqa: ASYNC110 - another thread sets it
            await asyncio.sleep(0.01)
        async with node("c", second, -1000) as late:
            await reaches(late, member.round + 10)
    assert late.model.bias.item() == pytest.approx(late.round, abs=3), "it has the model of the course, not its own"
