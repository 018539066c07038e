"""The nodes of a script's course that have neither the script nor data: its server, and edge servers."""

import asyncio
import shlex
from collections.abc import Callable, Sequence
from contextlib import AbstractAsyncContextManager, closing, nullcontext
from copy import copy
from dataclasses import dataclass, fields, replace
from functools import partial
from pathlib import Path
from typing import Self

from p2pfl.course.building.script_tables import chosen_tables, with_sites
from p2pfl.course.hosting.node_process.network_access import by_ip_address, offer
from p2pfl.course.hosting.node_process.process import NextProgram, NodeProcess, run_program
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.options import NodeOptions, Preset
from p2pfl.course.own_code import why_not_script
from p2pfl.course.progress.words import command_line
from p2pfl.course.runs.script_folders import COURSE_RUN, course_home
from p2pfl.course.runs.tracker_processes import RunOutcome, tracked
from p2pfl.errors import ConfigError, CourseError, JournalError, require
from p2pfl.host.monitoring.words import number
from p2pfl.link.address import parse_address
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.peer_protocol.status.notices import ScriptWarning
from p2pfl.peer_protocol.status.pooled import MEAN, PooledResult
from p2pfl.remedy import Remedy, render
from p2pfl.script.backend.best_models import BestModels, BestPlace
from p2pfl.script.course_backend.hooks import NodeHooks
from p2pfl.script.course_backend.options import with_course_settings
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.finished_runs import FinishedRuns
from p2pfl.script.course_backend.run.messages import ScriptSeated, SeatScript
from p2pfl.script.course_backend.run.record import RunHome, homes_in
from p2pfl.script.course_backend.seat import ScriptSeat, SeatOwner, at_home
from p2pfl.script.course_backend.serving.server_runs import Lobby, ServerRuns
from p2pfl.script.places.variables import COURSE_TABLES
from p2pfl.terminal.options import with_values
from p2pfl.terminal.parser import values_of
from p2pfl.text import plain

__all__ = ["DESERTED", "coordinate_trial", "coordinator_command"]

_ARRIVAL_SECONDS = 10.0  # for the sites of a run to dial its new node, before the site of another run calls it away
DESERTED = "all scripts have left before the last round"


@dataclass(frozen=True, slots=True, kw_only=True)
class CoordinatorOptions(ProcessOptions):
    """Coordinate sites that run a script. With --peers, be an edge server below that server."""

    course: Path
    """The course file, with model.name = "script". Its settings are options too, and must be the same at all nodes."""
    unmasked: bool = False
    """Turn secure aggregation off, as all sites must too. This node then sees each site's update."""
    invite: bool = False
    """Make the invitation that `p2pfl invite` prints. This needs --network-key."""
    gone: tuple[str, ...] = ()
    """The first characters of the ids of sites that will not return. Others may take their seats."""
    stay: bool = False
    """Wait for the sites' next run when one has ended, as a script with several folds or seeds needs."""
    run: str = ""
    """Name of this server's folder in --runs; by default that of the course file. The sites name the runs in it."""
    fresh: bool = False
    """Set finished runs aside, and let the sites use a name again once none of them is in the run of that name."""
    keep_every: int = 0
    """Keep the model after every so many rounds; 0: only the last one."""


def coordinator_command(arguments: list[str], preset: Preset) -> int:
    """Run `p2pfl node` or `p2pfl host` for the course of a script. Returns the exit code; raises UserError."""
    typed, settings = with_course_settings(CoordinatorOptions, arguments, preset.program)
    usual = {(name,): value for name, value in {"patience_seconds": 0, **preset.values}.items()}
    given: CoordinatorOptions = with_values(CoordinatorOptions, usual | typed)
    require(bool(given.listen or given.peers or given.relay), "--listen is missing; give one such as 0.0.0.0:7700")
    course = ScriptCourse(with_sites(chosen_tables(given.course, settings), None), masked=not given.unmasked)
    runs = ServerRuns(given.runs / (given.run or given.course.stem), course, is_fresh=given.fresh)
    if not homes_in(runs.folder) and (refusal := why_not_script(course.config())):  # it would wait for ever
        raise ConfigError(refusal)
    shared = {each.name for each in fields(NodeOptions)} & {each.name for each in fields(given)}
    options = NodeOptions(**{name: getattr(given, name) for name in shared})
    words = ["--course", given.course.name, *_course_words(arguments), *["--unmasked"] * given.unmasked]
    return run_program(options, _Coordinator(runs, options, shlex.join(words), stays=given.stay).with_new_node)


def _course_words(arguments: Sequence[str]) -> list[str]:
    names = (word.partition("=")[0].replace("_", "-") for word in arguments)
    settings = dict.fromkeys(name for name in names if name.startswith(tuple(f"--{each}." for each in COURSE_TABLES)))
    return [word for name in settings for word in (name, *values_of(name, arguments)[-1])]


class _Coordinator:
    """Has a new node for each run, and one for each wait between two runs. All have the same id and port."""

    def __init__(self, runs: ServerRuns, options: NodeOptions, course_words: str, *, stays: bool) -> None:
        self._runs = runs
        self._course = runs.course
        self._options = options
        self._course_words = course_words
        self._stays = stays
        self._is_edge = bool(options.peers)
        self._home = runs.interrupted()
        """The run of the next node; None lets it wait for one."""
        self._next: RunHome | None = None  # the run for which a site has called the server away
        self._command = ""
        self._process: NodeProcess

    def with_new_node(self, _: NodeOptions) -> Self:
        self._process = NodeProcess(self._options_at(self._home))
        self._process.is_introduced = bool(self._command)
        return self

    def _options_at(self, home: RunHome | None) -> NodeOptions:
        if home is not None:
            return at_home(self._options, home.path)
        return replace(self._options, runs=course_home(self._runs.folder, ""), run=COURSE_RUN, fresh=True)

    @property
    def node(self) -> Node:
        return self._process.node

    async def run(self) -> None:
        """Raises NextProgram unless the command is done."""
        if self._home is None:
            self._home = await self._wait_for_run()
            raise NextProgram
        self._next = None
        has_ended = await self._serve(self._home)
        if self._stays or not has_ended:
            self._home = self._next
            raise NextProgram

    async def _wait_for_run(self) -> RunHome:
        finished = FinishedRuns(self.node, self._course, self._runs.folder, self._options)
        lobby = Lobby(self.node, self._runs, finished, is_edge=self._is_edge)
        best = BestModels(BestPlace(self.node, home=None, partners=list, finished_home=finished.folder_for))
        self.node.add(lobby, finished, best)
        async with self._process.up():
            self._introduce()
            return await lobby.next_run()

    async def _serve(self, home: RunHome) -> bool:
        """Coordinate one run. Returns False if the other nodes have gone to another one before its end."""
        options = self._options_at(home)
        display = self._process.display
        home.make_latest()
        other_runs = partial(self._answer_other_run, asyncio.get_running_loop().time())
        owner = SeatOwner(is_own_program=True, other_runs=other_runs, is_fresh=self._runs.is_fresh)
        seat = ScriptSeat(copy(self._course), options, self._process, owner)  # Each run has sites of its own.
        seat.results.history.follow(partial(self._show, seat.results.step))

        def outcome() -> RunOutcome:
            return "finished" if seat.home.facts.has_left else "killed"

        with tracked(options.runs, options.track, display.line, outcome):
            async with seat.running(trains=False):
                self._introduce()
                display.line(plain(f"run {home.facts.name or ''!r}, in {home.path}"))
                try:
                    await seat.tasks.result_of(_coordinate(seat), unless=partial(self._is_called_away, seat))
                except JournalError as error:
                    await _outlast_full_disk(seat, error)
                    self._next = home
                    return False
                if self._is_called_away(seat):
                    display.line("the sites are in another run now; this one resumes when they ask for it again")
                    return False
        self._tell_of_end(seat)
        return True

    def _is_called_away(self, seat: ScriptSeat) -> bool:
        if self._is_edge:
            return seat.meeting.is_hub_elsewhere and not seat.meeting.is_over
        return self._next is not None

    def _answer_other_run(self, opened: float, seat: ScriptSeat, request: SeatScript, peer: Peer) -> ScriptSeated:
        """Go to the run that a site asks for, or let that site wait, or refuse it."""
        name = request.run
        if name is None or self._next is not None:
            return ScriptSeated()
        if refusal := self._runs.refusal(request, name):
            return ScriptSeated(refusal=refusal)
        if request.resumes and self._runs.named(name).facts.has_left:  # `FinishedRuns` gives it all that it needs
            return ScriptSeated()
        if asyncio.get_running_loop().time() < opened + _ARRIVAL_SECONDS and not seat.meeting.has_sites:
            return ScriptSeated()
        own_name = seat.home.facts.name or ""
        if self._may_leave(seat, self._runs.named(name)):
            self._next = self._runs.for_site(request, name, peer)
            self.node.notify_change()
        elif not (request.resumes or seat.meeting.is_over or seat.meeting.seat_of(peer)):  # probably a misspelt name
            cure = render(t"give all the same {Remedy('run')}", request.wording)
            return ScriptSeated(refusal=f"run is {name!r}, but the server and other sites are in {own_name!r}; {cure}")
        return ScriptSeated(busy_with=own_name)

    def _may_leave(self, seat: ScriptSeat, other: RunHome) -> bool:
        if seat.meeting.has_sites:
            # The rounds of this run may wait for the very site that must first finish an earlier fold.
            return seat.home.facts.rounds is None and other.facts.rounds is not None
        is_ending = len(seat.referee.unfinished) < len(seat.meeting.roster.expected)  # it must be stored as finished
        return not is_ending

    def _show(self, known_step: int, result: PooledResult) -> None:
        if result.step > known_step and MEAN not in result.numbers:
            display = self._process.display
            values = "  ".join(f"{name} {number(value)}" for name, value in result.shown.items())
            where = f"round {result.round}" if result.round else "outside of rounds"
            display.line(f"{where}, pooled from {len(result.counted)} sites: {values}")
            display.row("pooled", round=result.round, numbers=result.shown, counted=result.counted)

    def _tell_of_end(self, seat: ScriptSeat) -> None:
        """Raises CourseError for an unfinished run, unless this node stays."""
        display = self._process.display
        if not seat.meeting.is_over:
            if not self._stays:
                raise CourseError(f"{DESERTED}; to resume the run, start all nodes again")
            display.line(f"{DESERTED}; to resume the run, start them again")
            return
        if owed := seat.home.facts.owed:
            start = "their command again" if self._stays else "this command again, and then theirs"
            display.line(f"{seat.progress.names(owed)} may lack the final model; to hand it out, start {start}")
        folder = self._runs.folder
        display.line(f"next: {command_line('view', folder if len(homes_in(folder)) == 1 else seat.home.path)}")
        if not self._stays:
            display.line("for the sites' next run, start this command again; with --stay, it waits for that by itself")

    def _introduce(self) -> None:
        """Say once how sites join, and keep a port that the system has chosen, since they know only that one."""
        if self._is_edge:
            return
        if not self._command:
            self._show_command()
            listen = self._options.listen
            if len(listen) == 1 and listen[0].endswith(":0"):
                port = parse_address(self.node.addresses[0]).port
                self._options = replace(self._options, listen=(f"{listen[0].removesuffix('0')}{port}",))
        self._process.board.command = self._command

    def _show_command(self) -> None:
        options, node, display = self._options, self.node, self._process.display
        if options.invite:
            offer(options, node.id, node.given_addresses)
            place = "--network-key invitation.txt"
            display.line(
                "`p2pfl invite` prints the text for invitation.txt; it holds the key, so send it in a safe way"
            )
        else:
            address = (*options.advertise, *map(by_ip_address, node.given_addresses), *options.relay)[0]
            unlisted = replace(options, trust=(), allow=(), allow_file=None)  # sites must not get their ids from here
            place = f"--{'relay' if address in options.relay else 'peers'} {address}{unlisted.for_others(node.id)}"
            if "allow_list" in options.policies:
                place += " --allow-file ids.txt"
        self._command = f"python -m p2pfl.node SCRIPT.py {self._course_words} {place}"
        display.line(f"{len(self._course.sites)} sites join with: {self._command}")


async def _coordinate(seat: ScriptSeat) -> None:
    """Do all the work of a seat without a script."""
    await seat.take_seat(None)
    seat.tasks.start(partial(seat.run_course, NodeHooks(seat)))
    await seat.leave()


async def _outlast_full_disk(seat: ScriptSeat, error: JournalError) -> None:
    """Wait for room after a step that must be recorded, such as the start of a run. Raises any other error again.

    The caller then resumes the run from its folder, as after a restart.
    """
    if not error.disk:
        raise error
    seat.node.emit(ScriptWarning(f"{error}; this server goes on once the disk has room"))
    await seat.await_room()


async def coordinate_trial(
    course: ScriptCourse,
    options: NodeOptions,
    new_process: Callable[[NodeOptions], NodeProcess],
    beside: Callable[[ScriptSeat], AbstractAsyncContextManager[object]] = nullcontext,
    *,
    is_own_program: bool = False,
) -> None:
    """Be such a node in one run, unless that is over. `beside`: is entered while its node runs."""
    owner = SeatOwner(is_own_program=is_own_program)
    while not RunHome(options.runs).facts.is_done:
        with closing(new_process(options)) as process:
            # A script in this process may have the same course.
            seat = ScriptSeat(copy(course), options, process, owner)
            async with seat.running(trains=False), beside(seat):
                try:
                    return await _coordinate(seat)
                except JournalError as error:
                    await _outlast_full_disk(seat, error)
    return None
