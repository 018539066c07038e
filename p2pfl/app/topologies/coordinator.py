"""The nodes of a script's course that have neither the script nor data: its server, and edge servers."""

from __future__ import annotations

import shlex
import sys
from collections.abc import Callable, Sequence
from contextlib import closing
from dataclasses import dataclass, fields, replace
from pathlib import Path

from p2pfl.app.course.building.script_tables import chosen_tables, with_sites
from p2pfl.app.host.options import NodeOptions, Preset
from p2pfl.app.host.service.network_access import by_ip_address, offer
from p2pfl.app.host.service.process import NodeProcess, run_program
from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.app.runs.run_folder import name_aside
from p2pfl.app.runs.script_folders import course_home
from p2pfl.app.terminal.exit_codes import Exit
from p2pfl.app.terminal.options import with_values
from p2pfl.app.terminal.parser import values_of
from p2pfl.app.terminal.words import command_line
from p2pfl.app.topologies.course import ScriptCourse
from p2pfl.app.topologies.options import with_course_settings
from p2pfl.app.topologies.record import RunHome
from p2pfl.app.topologies.seat import ScriptSeat, at_home
from p2pfl.errors import CourseError, require
from p2pfl.group.places.variables import COURSE_TABLES
from p2pfl.group.status.pooled import MEAN, PooledResult
from p2pfl.host.status.words import number
from p2pfl.host.tracker_processes import tracked

__all__ = ["coordinate_trial", "coordinator_command"]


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
    keep_every: int = 0
    """Keep the model after every so many rounds; 0: only the last one."""


def coordinator_command(arguments: list[str], preset: Preset) -> int:
    """Run `p2pfl node` or `p2pfl host` for the course of a script. Returns the exit code; raises UserError."""
    typed, settings = with_course_settings(CoordinatorOptions, arguments, preset.program)
    usual = {(name,): value for name, value in {"patience_seconds": 0, **preset.values}.items()}
    given: CoordinatorOptions = with_values(CoordinatorOptions, usual | typed)
    require(bool(given.listen or given.peers or given.relay), "--listen is missing; give one such as 0.0.0.0:7700")
    course = ScriptCourse(with_sites(chosen_tables(given.course, settings), None), masked=not given.unmasked)
    folder = given.runs / (given.run or given.course.stem)
    home = course_home(folder, "")
    if home.exists() and given.fresh:
        sys.stderr.write(f"{folder} has an earlier run, now in {folder.rename(name_aside(folder, 'earlier'))}\n")
    if RunHome(home).facts.is_done:
        sys.stderr.write(f"{folder} has a finished run; for a new one, add --fresh, and give the sites another run=\n")
        return Exit.DONE
    shared = {each.name for each in fields(NodeOptions)} & {each.name for each in fields(given)}
    options = at_home(NodeOptions(**{name: getattr(given, name) for name in shared}), home)
    words = ["--course", given.course.name, *_course_words(arguments), *["--unmasked"] * given.unmasked]
    return run_program(options, lambda options: _CoordinatorProgram(course, options, shlex.join(words)))


def _course_words(arguments: Sequence[str]) -> list[str]:
    names = (word.partition("=")[0].replace("_", "-") for word in arguments)
    settings = dict.fromkeys(name for name in names if name.startswith(tuple(f"--{each}." for each in COURSE_TABLES)))
    return [word for name in settings for word in (name, *values_of(name, arguments)[-1])]


class _CoordinatorProgram:
    def __init__(self, course: ScriptCourse, options: NodeOptions, course_words: str) -> None:
        self._options = options
        self._course_words = course_words
        self._process = NodeProcess(options)
        self._course = course
        self.node = self._process.node

    async def run(self) -> None:
        options, display = self._options, self._process.display
        seat = ScriptSeat(self._course, options, self._process)
        known = seat.results.step

        def show(result: PooledResult) -> None:
            if result.step > known and MEAN not in result.numbers:
                values = "  ".join(f"{name} {number(value)}" for name, value in result.numbers.items())
                where = f"round {result.round}" if result.round else "outside of rounds"
                display.line(f"{where}, pooled from {len(result.counted)} sites: {values}")
                display.row("pooled", round=result.round, numbers=result.numbers, counted=result.counted)

        seat.results.history.follow(show)
        with tracked(options.runs, options.track, display.line, lambda: seat.home.facts.has_left):
            async with seat.running(trains=False):
                if not options.peers:
                    self._show_command()
                await seat.coordinate()
        if not seat.meeting.is_over:
            raise CourseError("all scripts have left before the last round; to resume the run, start all nodes again")
        if owed := seat.home.facts.owed:
            names = seat.places.names(owed)
            display.line(f"{names} may lack the final model; to hand it out, start this command again, and then theirs")
        display.line(f"next: {command_line('view', options.runs.parent.parent)}")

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
        command = self._process.board.command = f"python -m p2pfl.node SCRIPT.py {self._course_words} {place}"
        display.line(f"{len(self._course.sites)} sites join with: {command}")


async def coordinate_trial(
    course: ScriptCourse, options: NodeOptions, new_process: Callable[[NodeOptions], NodeProcess]
) -> None:
    """Be such a node in a simulated or launched run, unless that is over."""
    if not RunHome(options.runs).facts.is_done:
        with closing(new_process(options)) as process:
            seat = ScriptSeat(course, options, process)
            async with seat.running(trains=False):
                await seat.coordinate()
