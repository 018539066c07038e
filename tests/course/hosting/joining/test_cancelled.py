"""A host that is cancelled at any point of its way into a run leaves no file open."""

import asyncio
import threading
from collections.abc import Coroutine, Generator
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from itertools import count
from pathlib import Path
from typing import Any

import psutil
import pytest

from p2pfl.course.hosting.joining.resume import RunFiles
from p2pfl.errors import LinkClosed
from tests.course.hosting.kit import Sites, course, patients

NOISE = {"mode": "ldp", "noise_multiplier": 1.0}  # so that a ledger is opened too


@dataclass
class CancelledAt:
    """Runs a coroutine, and cancels its task when it is suspended for the `times`-th time."""

    work: Coroutine[Any, Any, Any]
    times: int

    def __await__(self) -> Generator[Any, None, Any]:
        error = None
        for suspended in count(1):
            try:
                awaited = self.work.send(None) if error is None else self.work.throw(error)
            except StopIteration as done:
                return done.value
            if suspended == self.times:
                asyncio.get_running_loop().call_soon(asyncio.current_task().cancel)
            try:
                error = yield awaited
            except asyncio.CancelledError as cancelled:
                error = cancelled


def open_logs(folder: Path) -> list[Path]:
    """The open files of lines, which hold the locks. A thread may still be writing a file of the journal."""
    files = (Path(file.path) for file in psutil.Process().open_files())
    return [file for file in files if file.is_relative_to(folder) and file.suffix in (".txt", ".jsonl")]


async def is_cancelled(sites: Sites, node: Any, times: int, data: str = "") -> bool:
    """Enrol, and cancel that. False if it has ended before. Either way, nothing may stay open."""
    enrolment = sites.enrolment(node, data)

    async def enrol() -> None:
        (await CancelledAt(enrolment.enrol(), times)).close()

    await asyncio.wait([task := asyncio.create_task(enrol())])
    assert not open_logs(sites.base / node.name), f"after {times} awaits"
    return task.cancelled() or bool(task.result())


@pytest.mark.slow
async def test_a_hub_and_a_site_are_cancelled_at_each_await(tmp_path: Path) -> None:
    config, own = course(patients(tmp_path / "hub.csv"), data={"prepare": "alone"}, privacy=NOISE), tmp_path / "a.csv"
    for times in count(1):
        async with (sites := Sites(tmp_path / f"founding-{times}", config)).node("hub") as hub:
            if not await is_cancelled(sites, hub, times):
                break
    assert times > 5
    for times in count(1):
        sites = Sites(tmp_path / f"joining-{times}", config)
        async with sites.node("hub") as hub, sites.node("a") as site:
            await sites.enrol(hub)
            if not await is_cancelled(sites, site, times, patients(own)):
                break
    assert times > 5


async def test_closing_waits_for_the_thread_that_opens(tmp_path: Path) -> None:
    files, began, cancelled, opened = RunFiles(), threading.Event(), threading.Event(), []

    def work(held: ExitStack) -> None:
        began.set()
        cancelled.wait()
        opened.append(held.enter_context((tmp_path / "log.txt").open("w")))

    opening = asyncio.create_task(files.open(work))
    await asyncio.sleep(0)
    began.wait()
    opening.cancel()
    with suppress(asyncio.CancelledError):
        await opening
    cancelled.set()
    files.close()
    assert [file.closed for file in opened] == [True]
    with pytest.raises(LinkClosed):
        await files.open(work)
