"""The pages of a node in a course, with its stored runs and with what it has sent."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from functools import partial
from pathlib import Path

from p2pfl.course.runs.script_folders import COURSE_RUN, is_course_run, member_folder
from p2pfl.course.status.board import StatusBoard
from p2pfl.course.status.sent import read_sent
from p2pfl.course.status.stored_runs import folder_named, runs_answer, runs_in
from p2pfl.host.monitoring.monitor import NodeMonitor
from p2pfl.host.monitoring.progress import CourseProgress
from p2pfl.host.token_file import MonitorOptions
from p2pfl.journal.sent import SentItem
from p2pfl.node.node import Node

__all__ = ["Monitor"]


class Monitor(NodeMonitor):
    """Also keeps the node's status in its run folder."""

    def __init__(
        self, node: Node, options: MonitorOptions, runs: Path = Path("runs"), *, proxied: bool = False
    ) -> None:
        """See NodeMonitor. `runs`: has the run folders."""
        progress = CourseProgress()
        node.observe(progress)
        self.board = StatusBoard(node)
        if is_course_run(runs / COURSE_RUN):  # a script gives each of its runs such a folder
            runs = runs.parent
        stored = partial(runs_answer, runs)
        sent = partial(self._sent, runs)
        super().__init__(node, options, self.board, progress, proxied=proxied, runs=stored, sent=sent)

    @asynccontextmanager
    async def up(self) -> AsyncIterator[None]:
        """See NodeMonitor. The last status says how the block has ended."""
        saving = asyncio.create_task(self.board.keep_saved())
        try:
            async with super().up():
                yield
            self.board.end("finished")
        finally:
            saving.cancel()
            self.board.end("stopped", self._reason or "this node was stopped; the same command continues the run")

    def _sent(self, runs: Path, run: str, skip: int) -> list[SentItem]:
        if run:
            return read_sent(member_folder(folder_named(runs_in(runs), run)), skip)
        return [] if self.board.folder is None else read_sent(self.board.folder.path, skip)
