"""Runs a node as a process on this host: links, monitoring, output, signals and exit codes.

Nothing here needs torch.
"""

import asyncio
import logging
import os
import signal
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from p2pfl.course.hosting.node_process.contact import remembered
from p2pfl.course.hosting.node_process.event_loop import run_until_stopped
from p2pfl.course.hosting.node_process.folder_identities import KeyOwner
from p2pfl.course.hosting.node_process.narrator import Narrator
from p2pfl.course.hosting.node_process.process_options import ProcessOptions, SiteOptions
from p2pfl.course.hosting.node_process.site_access import SiteAccess
from p2pfl.course.hosting.node_process.supervisor import PASSED_ON
from p2pfl.course.progress.long_rounds import showing_long_rounds
from p2pfl.course.runs.run_folder import RunFolder, read_mark
from p2pfl.course.runs.script_folders import course_home, is_course_run
from p2pfl.course.status.monitor import Monitor
from p2pfl.errors import P2pflError, RunReplaced
from p2pfl.host.access_files import ACCESS
from p2pfl.host.addresses import HostAddresses
from p2pfl.host.host import open_host
from p2pfl.host.interruption import interrupted_by
from p2pfl.host.isolation_timeout import isolated
from p2pfl.host.known_addresses import dial_remembered
from p2pfl.host.link_options import TransportType, own_identity
from p2pfl.host.monitoring.monitor import live_page_line
from p2pfl.link.address import Address, parse_address
from p2pfl.node.events import Listening, RoundEnded, RoundStarted
from p2pfl.node.naming import peer_name
from p2pfl.node.node import Node
from p2pfl.node.run_links import COURSE_CAPS
from p2pfl.node.waiting import Patience
from p2pfl.rounds.script_hooks import script_of
from p2pfl.system.forks import handle_signals
from p2pfl.terminal.console import Display, LoggedDisplay
from p2pfl.terminal.exit_codes import Exit, at_last, exit_of
from p2pfl.terminal.logs import StderrLog

__all__ = ["HostProgram", "NextProgram", "NodeProcess", "Preview", "loop_factory", "run_program"]


_log = logging.getLogger("p2pfl.app")


class NodeProcess:
    """A node with its monitor and its output, which start and end together."""

    def __init__(
        self,
        options: ProcessOptions,
        *,
        bar: bool = True,
        data: str = "",
        resumes: bool = True,
        transport_type: TransportType = None,
        is_embedded: bool = False,
        access: Path = ACCESS,
    ) -> None:
        """`bar`: whether to show a progress bar, which takes over the terminal; `data`: the source of its own data;
        `resumes`: whether the same command continues its work after an interruption; `is_embedded`: whether it logs
        in place of printing, unless the options ask for output; `access`: the folder of its invitations and removals.

        Raises UserError for addresses, keys, trust policies and certificates that cannot work.
        """
        addresses = _addresses(options)
        addresses.check("--advertise")
        self.is_introduced = False
        """Whether an earlier node of this process has printed the same addresses, id and live page."""
        self._options = options
        self._previews = isinstance(options, SiteOptions) and options.dry_run
        self._resumes = resumes and not self._previews
        quiet = options.logs.log == "json"
        self.display = Display(as_json=options.json, total=0, quiet=quiet, bar=bar, verbose=options.verbose)
        if is_embedded and not (options.json or options.verbose):
            self.display = LoggedDisplay()
        security = options.security()
        identity, held = own_identity(options.identity, _key_owner(options, data))
        with held:  # releases the identity if the node cannot be made
            fresh, who = options.fresh, identity.peer_id
            self._remembered = {} if fresh else remembered(options.runs, who, options.run, options.peers)
            self._host = open_host(
                identity, security, addresses, name=options.name, caps=COURSE_CAPS, transport_type=transport_type
            )
            self.node: Node = self._host.node
            self.node.dispatch.private = (Exception,)
            self.probed = self._host.probed
            self._access = SiteAccess(self.node, options, addresses.relays, access)
            held.callback(self._access.close)
            is_proxied = addresses.is_proxied(has_certificate=security.has_certificate)
            self._monitor = Monitor(self.node, options.monitor, options.runs, proxied=is_proxied)
            self.board = self._monitor.board
            self._host.serve(self._monitor.pages)
            self._held = held.pop_all()

    def close(self) -> None:
        """Release the identity of a node that was never started."""
        self._held.close()

    @asynccontextmanager
    async def up(self) -> AsyncIterator[Node]:
        """Run the node during the block. Raises PeersLost in the block after too long without any peer."""
        with self._held, self.display, showing_long_rounds(self.display), self.node.events() as events:
            stored = self._remembered.keys() - set(self._options.peers) | set(self.node.relay.doors)
            narrator = Narrator(self.node, self._display_of_events(), lambda: self.board.tracker.facts, stored)
            narrator.is_introduced = self.is_introduced
            self.node.observe(narrator)
            watching = asyncio.create_task(self._watch(events))
            try:
                async with self._monitor, self._host.running(lambda: self._access.run) as node, self._monitor.up():
                    dial_remembered(node, self._remembered)
                    if not self.is_introduced:
                        self.display.line(f"peer id {node.id}")
                    self.display.row("node", id=node.id, addresses=node.addresses, metrics=self._monitor.where)
                    if isinstance(self.display, LoggedDisplay):
                        self._monitor.note_address()
                    elif self._monitor.where:
                        port = parse_address(self._monitor.where.removeprefix("http://"))
                        self._tell_of_page(port.host, port, allowed=True)
                    async with narrator.telling(), self._guarded(node):
                        yield node
                    if not self._previews:
                        self._access.finish()
            except asyncio.CancelledError:
                # An endless course reports its newest model instead.
                reports = self.board.tracker.facts.shape.is_endless and not script_of(self.node).traits.owns_run
                if self._resumes and not reports:
                    self.display.line("stopped; the same command resumes")
                raise
            finally:
                watching.cancel()

    def _display_of_events(self) -> Display:
        """An embedded node logs its events at their own levels, so its narrator only writes log.txt."""
        if not isinstance(self.display, LoggedDisplay):
            return self.display
        from p2pfl.peer_protocol.member.quiet_log import QuietLog  # noqa: PLC0415 - loads the consensus

        self.node.observe(QuietLog(self.node, self._options.peers, lambda: self.node.seat is not None))
        silent = Display(as_json=False, total=0, quiet=True)
        silent.log_to(lambda text, _: self.display.log(text))
        return silent

    def _guarded(self, node: Node) -> AbstractAsyncContextManager[None]:
        """End a block if the node is alone for too long, has a twin, or is removed from the course."""
        alone = partial(isolated, node, self._options.patience_seconds, resuming=bool(self._remembered))
        return interrupted_by(alone, self._host.trouble, self._access.watch)

    async def _watch(self, events: Any) -> None:
        patience = Patience()
        async for event in events:
            if patience.tells(event) and not isinstance(event, (RoundEnded, RoundStarted)):
                named = {"name": name} if (name := peer_name(event, self.node.members)) else {}
                self.display.row("event", event=type(event).__name__, text=str(event), **named)
            if isinstance(event, Listening) and not self._monitor.where:
                own = parse_address(event.addresses[0])
                bound = parse_address(next(iter(self._options.listen), "127.0.0.1:0"))  # it has chosen the port itself
                self._tell_of_page(bound.host, own, allowed=self._monitor.open_here)

    def _tell_of_page(self, bound: str, port: Address, *, allowed: bool) -> None:
        """Print the URL of the live page on a port that is `bound` to a host. `allowed`: this host may open it."""
        has_token = self._options.monitor.live_token is not None
        if (allowed or has_token) and not self.is_introduced:
            self.display.line(live_page_line(bound, port, has_token=has_token))


def _addresses(options: ProcessOptions) -> HostAddresses:
    return HostAddresses(
        options.listen, options.advertise, options.peers, options.relays, options.discover, options.hole_punching
    )


def _key_owner(options: ProcessOptions, data: str) -> KeyOwner:
    seat = "" if options.seat is None else str(options.seat)
    listen = " ".join(address for address in options.listen if not address.endswith(":0"))
    peers = " ".join(options.peers)
    runs = options.runs
    if is_course_run(runs / options.run):  # a script's server must get the same key in all its runs
        runs = course_home(runs.parent.parent, "")
    return KeyOwner(not peers, options.name, seat, data, listen, str(runs), options.run, peers)


class NextProgram(Exception):
    """Ends a HostProgram so that `run_program` makes another one."""


class HostProgram(Protocol):
    """A program that runs a course on a NodeProcess."""

    @property
    def node(self) -> Node:
        """The node that runs the course."""

    async def run(self) -> RunFolder | None:
        """Run the course to its end. Returns the run folder, if the caller shall mark it as ended."""


@dataclass(frozen=True, slots=True)
class Preview:
    """A program that only prints the terms of the course."""

    node: Node
    run: Callable[[], Coroutine[Any, Any, None]]


def run_program[OptionsT: ProcessOptions](
    options: OptionsT,
    make: Callable[[OptionsT], HostProgram],
    *,
    supervised: bool = False,
    more: Callable[[], bool] | None = None,
) -> int:
    """Make a program, run it and handle signals, until the process can end. Returns the exit code; raises UserError.

    A client whose server has begun another run starts again and joins the new run, as the same command would. So does
    a site after a trial of a search. `more`: for the hub of a search; says after each trial whether another one is due.
    """
    with StderrLog(options.logs) as log:
        try:
            while True:
                program = make(options)
                log.follow(program.node)
                try:
                    work = _with_signals(program, supervised=supervised)
                    folder = run_until_stopped(work, loop_factory(options.loop))
                    if folder is None or not _goes_on(folder, more):
                        break
                    options = replace(options, fresh=False)
                except NextProgram:
                    continue
                except RunReplaced as replaced:
                    _log.warning("%s; this node joins that run", replaced)
                    options = replace(options, fresh=False)  # the new run must protect no less than this one
            if folder is not None:
                at_last(folder.end)
            return Exit.DONE
        except P2pflError as error:
            if not log.last_words(error):
                raise
            return exit_of(error)


def _goes_on(folder: RunFolder, more: Callable[[], bool] | None) -> bool:
    """End the run if it is a trial of a search, and say whether another one follows."""
    mark = read_mark(folder.path)
    if mark is None or not mark.search or (more is None and mark.is_last_trial):
        return False
    folder.end()
    return more is None or more()


def loop_factory(name: str) -> Callable[[], asyncio.AbstractEventLoop]:
    """The function that makes the event loop with this name."""
    if name == "asyncio":
        return asyncio.EventLoop  # In a script, `new_event_loop` may make uvloop's.
    import uvloop  # noqa: PLC0415 - only hosts use it, and some platforms lack it

    return uvloop.new_event_loop


async def _with_signals(program: HostProgram, *, supervised: bool = False) -> RunFolder | None:
    """Run a program and handle signals.

    The first SIGINT or SIGTERM lets the node say goodbye, and leaves the run unfinished. The second one ends the
    process at once with exit code 130.
    """
    loop = asyncio.get_running_loop()
    work = asyncio.current_task()
    assert work is not None
    asked: set[str] = set()

    def stop(sender: str) -> None:
        if sender in asked:
            os._exit(Exit.INTERRUPTED)
        if not asked:
            work.cancel()
        asked.add(sender)

    handle_signals(loop, (signal.SIGINT, signal.SIGTERM), partial(stop, "user"))
    if supervised:
        handle_signals(loop, (PASSED_ON,), partial(stop, "supervisor"))
    try:
        return await program.run()
    except asyncio.CancelledError:
        if not asked:
            raise
        return None
