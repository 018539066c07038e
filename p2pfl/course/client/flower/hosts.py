"""The hub and the sites of a Flower app, as processes on hosts."""

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import asdict, dataclass, replace
from functools import partial
from typing import Any

import msgspec
import orjson

from p2pfl.compute.daemons import Daemons
from p2pfl.course.client.flower.course import AppCourse, app_breaches, run_id_of
from p2pfl.course.client.flower.project import FlowerProject, Setting, arguments_of
from p2pfl.course.client.flower.roles import AppClient, AppServer
from p2pfl.course.client.flower.simulation import tell_result
from p2pfl.course.hosting.joining.driver import Joiner, JoiningSite
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, checked_tables, readable
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import begin, begun
from p2pfl.course.hosting.joining.seats import SeatAllocator, hub_seat
from p2pfl.course.hosting.joining.steps import Accepted, Offered, Ready, Seated
from p2pfl.course.hosting.node_process.network_access import directions, offer
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions, SiteOptions
from p2pfl.course.hosting.node_process.site_access import appoint_managers, new_run
from p2pfl.course.hosting.running import run_roles
from p2pfl.course.identity import agreed_hash, differences
from p2pfl.course.policy.rules import Breach
from p2pfl.course.runs.run_folder import RunFolder, RunMark
from p2pfl.course.runs.tracker_processes import tracked
from p2pfl.course.status.facts import CourseFacts
from p2pfl.errors import CourseError
from p2pfl.node.node import Node
from p2pfl.privacy.gate import Gate
from p2pfl.terminal.exit_codes import at_last
from p2pfl.wire.reveals import Reveals

__all__ = ["AppHub", "AppSite", "Quorum"]

_SENT = (Reveals.NOTHING, Reveals.NODE, Reveals.REFUSAL, Reveals.FAILURE, Reveals.COURSE, Reveals.APP_MESSAGE)
_BARRED = frozenset({*Reveals, None} - {*_SENT})
_TERMS = (
    "Whatever the ClientApp puts into its replies leaves this site, and the hub can read it.",
    "The policy cannot see into these messages. sent.jsonl records their times and sizes.",
    "Other nodes learn this node's name, addresses and software. The hub learns the kind of an error, not its text.",
)


@dataclass(frozen=True, slots=True)
class Quorum:
    """The clients that a hub waits for."""

    nodes: int
    at_start: int
    rejoin_seconds: float


class AppHub:
    """One run of a hub, which runs the ServerApp. Its state is in the app's own variables, so it cannot resume."""

    def __init__(self, options: ProcessOptions, project: FlowerProject, quorum: Quorum) -> None:
        """Raises UserError for an app that cannot be imported, and for invalid keys and trust policies."""
        self._app = project.load("serverapp")
        self._options, self._project, self._quorum = replace(options, fresh=True), project, quorum
        self._course = AppCourse.of(project, quorum.nodes)
        self._process = NodeProcess(self._options, bar=False, resumes=False)  # the app prints
        self.node, self._display = self._process.node, self._process.display
        self.node.announce_pauses()  # and may hold the GIL

    async def run(self) -> RunFolder:
        """Run the app to its end. Returns the run folder. Raises CourseError if the app fails."""
        tables, nodes, run = self._course.tables, self._quorum.nodes, new_run()
        with ExitStack() as held:  # the node writes to the folder until it has stopped
            async with self._process.up() as node:
                signer = node.transport.signer
                course = CourseText(orjson.dumps(tables).decode(), agreed_hash(tables), node.id, run).signed(signer)
                never_resumed = RunMark(run, course.hash, node.id, 0, ended=True, grant=hub_seat(run, 0, signer).grant)
                kept = begin(self._options, never_resumed, tables)
                held.enter_context(kept.folder)
                held.enter_context(tracked(kept.folder.path, self._options.track, self._display.line))
                allocator = SeatAllocator(course.hash, nodes + 1, 0, {}, node.members, run_name=run, signer=signer)
                allocator.when_full = "start the hub again, which frees all seats; a higher --nodes adds more"
                allocator.removed = lambda peer_id: node.peer(peer_id).removed
                appoint_managers(node, node.id, course.text, run)
                node.dispatch.barred = _BARRED
                facts = replace(CourseFacts.of_client(tables, 0), view="server", above=None, below=range(1, nodes + 1))
                self._process.board.begin(facts, kept.folder)
                self._invite()
                self._display.row("course", hash=course.hash, run=run, course=tables)
                server = _Serving(self._app, self._quorum, run_id_of(run), self._project.run_config)
                ran = await run_roles(node, kept, self._display, (CourseServer(course), allocator, server))
            tell_result(kept.folder, self._display, ran.entries(kept.mark, {}))
        return kept.folder

    def _invite(self) -> None:
        self._process.board.command = "p2pfl flower join INVITATION APP"
        invitation = offer(self._options, self.node.id, self.node.given_addresses)
        given = {name: value for name, value in self._course.needs_consent.items() if name in self._project.overrides}
        needed = (self._project.folder.resolve().name, *arguments_of(given))
        if texts := ", ".join(name for name in self._project.run_config if name not in self._course.run_config):
            self._display.line(f"note: each site uses its own {texts}; to ask for one value, give it with --run-config")
        lines = ["others join with `p2pfl flower join` and the invitation that `p2pfl invite` prints in this folder"]
        if self._display.is_terminal:  # other output may be stored, and the invitation has the network's key
            lines = directions(invitation, needed, command="p2pfl flower join")
        self._display.lines(lines)


@dataclass(frozen=True, slots=True)
class _Serving:
    """The role that waits for the clients, and runs the ServerApp."""

    app: Callable[..., Any]
    quorum: Quorum
    run_id: int
    run_config: Mapping[str, Setting]

    async def run(self, node: Node) -> None:
        from p2pfl.course.client.flower.grid import serve  # noqa: PLC0415 - needs flwr

        await node.meet(range(1, self.quorum.nodes + 1), self.quorum.at_start)
        server = AppServer(node, self.quorum.nodes, self.quorum.rejoin_seconds)
        await serve(self.app, server, self.run_id, self.run_config)


class AppSite:
    """One run of a site, which runs the ClientApp of its own folder."""

    def __init__(self, options: SiteOptions, project: FlowerProject, node_config: Mapping[str, Setting]) -> None:
        """Raises UserError for an app that cannot be imported, and for invalid keys and trust policies."""
        self._app = project.load("clientapp")
        self._options, self._project, self._node_config = options, project, node_config
        self._process = NodeProcess(options, bar=False)  # the app prints
        self.node, self._display = self._process.node, self._process.display
        self.node.announce_pauses()  # and may hold the GIL
        self._joiner = Joiner(PolicyCheck(self.node, options, self._display, self._process.board.sent))
        self.node.dispatch.barred = _BARRED

    async def preview(self) -> None:
        """Print the terms of the course, without joining it. Raises UserError if this site would refuse it."""
        async with self._process.up():
            offered = await self._offer()
        site = _FlowerSite(self._joiner, self._project, offered)
        found = site.review()
        self._display.lines(_TERMS)
        self._display.row("terms", text="\n".join(_TERMS), breaches=list(map(asdict, found)))
        await site.confirm(offered.accept(found))
        for breach in found:
            self._joiner.policy.tell(breach)

    async def run(self) -> RunFolder:
        """Answer the ServerApp until it ends. Returns the run folder. Raises CourseError if either app has failed."""
        from p2pfl.course.client.flower.grid import ClientRunner  # noqa: PLC0415 - needs flwr

        with closing(self._joiner.files), ExitStack() as held:  # the node writes to the folder until it has stopped
            async with self._process.up() as node:
                read = partial(_FlowerSite, self._joiner, self._project)
                ready = await self._joiner.join(await self._offer(), read)
                text, kept = ready.courier.course, ready.kept
                Gate(self._options, kept.folder.path).record("unmasked")  # no site of an app joins without it
                course = _app_course(text)
                run_config = course.run_config_at(self._project)
                seat, thread = kept.mark.seat, Daemons(1)
                held.callback(thread.shutdown, wait=False)
                context = {"run_config": run_config, "node_config": course.node_config(seat, self._node_config)}
                runner = ClientRunner(self._app, run_id_of(text.run), seat, context)
                runner.identify()
                client = AppClient(runner, thread, kept.journal)
                self._display.line(f"seat {seat}")
                self._process.board.begin(CourseFacts.of_client(course.tables, seat), kept.folder)
                ran = await run_roles(node, kept, self._display, (ready.courier, client))
                _check_end(client, kept.folder)
            tell_result(kept.folder, self._display, ran.entries(kept.mark, {}))
        return kept.folder

    async def _offer(self) -> Offered:
        return await self._joiner.offer(begun(self._options, self.node.id), flower=True)


class _FlowerSite(JoiningSite[Ready]):
    """Checks and opens the course of a Flower app, between the steps of joining. It is never a draft."""

    def __init__(self, joiner: Joiner, project: FlowerProject, offered: Offered) -> None:
        self.joiner, self.project, self.text, self.course = joiner, project, offered.course, _app_course(offered.course)

    def review(self) -> Sequence[Breach]:
        text, course, display = self.text, self.course, self.joiner.display
        display.line(f"Flower app {course.app[:100]!r} {text.hash[:8]}, with {course.nodes} nodes")
        display.row("course", hash=text.hash, run=text.run, course=course.tables)
        return app_breaches(self.joiner.options)

    async def confirm(self, accepted: Accepted) -> None:
        version, project, run_config = self.course.version, self.project, self.course.run_config_at(self.project)
        if version != project.version:
            self.joiner.policy.warn(f"the hub has version {version[:40]!r} of the app, this site {project.version!r}")
        if changed := differences(run_config, project.run_config):
            self.joiner.display.line(f"the hub sets {changed}")

    async def load(self, seated: Seated) -> Ready:
        return seated.ready(await self.joiner.open(seated, self.course.tables))


def _app_course(text: CourseText) -> AppCourse:
    with readable():
        return msgspec.convert(checked_tables(text)["course"], AppCourse)


def _check_end(client: AppClient, folder: RunFolder) -> None:
    if client.end is None:
        raise CourseError("this node stopped before the app had ended; start it again")
    if client.failure is not None or client.end.failed:
        at_last(folder.end)
        cause = "the ServerApp failed; the hub's log has the details"
        raise CourseError(cause if client.failure is None else f"no message succeeded on this node: {client.failure}")
