"""Keeps the runs of a script's server under the sites' names, and chooses the one in which the server is.

A node is in one run at a time. The server follows its sites, and an edge server follows the server.
"""

import asyncio
import sys
from pathlib import Path

from p2pfl.course.runs.run_folder import name_aside
from p2pfl.course.runs.script_folders import course_home
from p2pfl.errors import ConfigError, JournalError, require
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.remedy import render
from p2pfl.script.course_backend.run.admission import objection_to
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.finished_runs import FinishedRuns
from p2pfl.script.course_backend.run.meeting import ANEW
from p2pfl.script.course_backend.run.messages import RunNews, ScriptSeated, SeatScript
from p2pfl.script.course_backend.run.record import RunHome, homes_in, upgrade_runs
from p2pfl.script.course_backend.seat import make_home

__all__ = ["Lobby", "ServerRuns"]

_FULL_DISK_SECONDS = 5.0  # between two attempts to begin a run, since no event tells of room on a disk


class ServerRuns:
    """The runs in the folder of a server or an edge server. All methods raise JournalError."""

    def __init__(self, folder: Path, course: ScriptCourse, *, is_fresh: bool) -> None:
        self.folder = folder
        self.course = course
        self.is_fresh = is_fresh
        self.beginners: dict[str, set[Peer]] = {}
        """By the name of a stored run: the sites that would begin it anew under --fresh."""
        homes = homes_in(folder)
        if is_fresh and homes and all(RunHome(home).facts.is_done for home in homes):
            sys.stderr.write(f"{folder} has an earlier run, now in {folder.rename(name_aside(folder, 'earlier'))}\n")
        upgrade_runs(folder)

    def named(self, name: str) -> RunHome:
        return RunHome(course_home(self.folder, name))

    def interrupted(self) -> RunHome | None:
        """The run in which this node was last, unless that is done. With --fresh, only the sites can tell."""
        homes = homes_in(self.folder)
        if self.is_fresh or not homes:
            return None
        latest = RunHome(homes[0])
        return latest if latest.facts.run and not latest.facts.is_done else None

    def refusal(self, request: SeatScript, name: str) -> str:
        """The reason why a site cannot have the run with this name; empty if it can."""
        anew = render(ANEW, request.wording)
        facts = self.named(name).facts
        has_begun = facts.rounds is not None and not (self.is_fresh and not request.resumes)
        if objection := objection_to(request, self.course, has_begun=has_begun):
            return objection
        if request.resumes and request.resumes != facts.run:
            return f"the server has lost this site's run {name!r}, or set it aside; restore its folder, or {anew}"
        if not facts.run or (self.is_fresh and not request.resumes):
            return ""
        stored = self.course.at_own_size(facts.settings) if has_begun else facts.settings
        if said := self.course.differences(stored, request.wording):
            return f"the server has the run {name!r} with other settings ({said}); restore them, or {anew}"
        if facts.has_left and not request.resumes:
            return (
                f"the run {name!r} has finished, and this site's folder lacks it; get its model with `p2pfl export` at "
                f"the server, or {anew}"
            )
        return ""

    def for_site(self, request: SeatScript, name: str, peer: Peer) -> RunHome | None:
        """The run for a site without a `refusal`; None if it has finished, or while --fresh waits for other sites."""
        home = self.named(name)
        if self.is_fresh and home.facts.run and not request.resumes:
            beginners = self.beginners.setdefault(name, set())
            beginners.add(peer)
            if sum(each.connected for each in beginners) < len(self.course.sites):
                return None  # a site that is in that run may only be slower to dial
            return self._anew(name)
        if home.facts.has_left:  # `FinishedRuns` gives the site all that it needs
            return None
        return _begun(home, name)

    def for_edge(self, news: RunNews, name: str) -> RunHome | None:
        """The run of the server; None if that has ended, since sites then need no edge. Raises ConfigError."""
        if news.is_over or news.is_closed:
            return None
        stored = map(RunHome, homes_in(self.folder))  # The id tells a run, also one without a stored name.
        home = next((each for each in stored if each.facts.run == news.run), self.named(name))
        if home.facts.run not in ("", news.run):
            require(self.is_fresh, f"the server has begun the run in {home.path} anew; add --fresh here too")
            return self._anew(name)
        return None if home.facts.is_done else _begun(home, name)

    def _anew(self, name: str) -> RunHome:
        home = self.named(name).path
        aside = course_home(name_aside(self.folder, "earlier"), name)
        make_home(aside)
        sys.stderr.write(f"{home} has an earlier run, now in {home.replace(aside)}\n")
        self.beginners.clear()
        return _begun(self.named(name), name)


def _begun(home: RunHome, name: str) -> RunHome:
    """Raises JournalError if the disk is full."""
    try:
        make_home(home.path)
    except ConfigError as error:
        raise JournalError(str(error)) from error.__cause__
    home.update(name=name)
    return home


class Lobby:
    """The role of a server or an edge server that is in no run. It learns which one comes next."""

    def __init__(self, node: Node, runs: ServerRuns, finished: FinishedRuns, *, is_edge: bool) -> None:
        self._node = node
        self._runs = runs
        self._finished = finished
        self._is_edge = is_edge
        self._next: RunHome | None = None
        self._news: RunNews | None = None  # the server's last

    async def next_run(self) -> RunHome:
        """Raises ConfigError."""
        while self._next is None:
            try:
                with self._node.waiting(self._awaited):
                    await wait_while(self._node, lambda: self._chosen() is None, None)  # both handlers notify
            except JournalError as error:
                if error.disk != "full":
                    raise
                with self._node.waiting(f"room on the disk ({error})"):
                    await asyncio.sleep(_FULL_DISK_SECONDS)
        return self._next

    def _chosen(self) -> RunHome | None:
        if self._next is None and self._news is not None:
            self._next = self._runs.for_edge(self._news, self._news.name or "")
        return self._next

    def _awaited(self) -> str:
        if self._is_edge:
            return "the server to begin a run"
        if self._runs.beginners:
            return "all sites, since --fresh keeps a run that one of them may be in; or give them another --run"
        return "a site to name its run"

    @SeatScript.handler
    async def seat_script(self, request: SeatScript, peer: Peer) -> ScriptSeated:
        """Only a finished run has its seats here. For any other, the site asks again, and meets the server in it."""
        if self._is_edge or request.run is None or self._next is not None:
            return ScriptSeated()
        late = None if self._runs.is_fresh else self._finished.seat_for(request, peer)
        if late is not None:
            return late
        if refusal := self._runs.refusal(request, request.run):
            return ScriptSeated(refusal=refusal)
        self._next = self._runs.for_site(request, request.run, peer)
        self._node.notify_change()
        return ScriptSeated()

    @RunNews.handler
    def news(self, news: RunNews, peer: Peer) -> None:
        if self._is_edge and news.name is not None:
            self._news = news
            self._node.notify_change()
