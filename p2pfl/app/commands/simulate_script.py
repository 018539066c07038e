"""The command `p2pfl simulate SCRIPT.py`: runs a script as all members of a group, and writes a run folder."""

from __future__ import annotations

import sys
import time
import traceback
from contextlib import nullcontext, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from p2pfl.app.commands.main import loading
from p2pfl.app.runs.rehearsal_text import duration, summary_lines
from p2pfl.app.runs.rehearsals import REHEARSAL
from p2pfl.app.runs.run_folder import fresh_folder, name_aside
from p2pfl.app.simulation.scripts.process_state import is_users_file, load_torch
from p2pfl.app.simulation.scripts.script import UserScript
from p2pfl.app.simulation.scripts.settings import ScriptSettings
from p2pfl.app.simulation.scripts.simulation import ScriptSimulation
from p2pfl.app.simulation.scripts.world import ScriptFailed
from p2pfl.app.terminal.exit_codes import Exit
from p2pfl.app.terminal.help import HelpPage
from p2pfl.app.terminal.options import Positional, ScriptArguments
from p2pfl.app.terminal.parser import given_options
from p2pfl.app.terminal.shared_options import WorldOptions
from p2pfl.app.terminal.words import command_line
from p2pfl.errors import ConfigError, P2pflError, require
from p2pfl.text import json_line

__all__ = ["simulate_script_command"]

_PROGRESS_SECONDS = 5.0  # of real time between two lines
_HELP = HelpPage(
    "nodes seed train-seconds baselines world.profile network.latency-ms network.uplink-mbps network.downlink-mbps "
    "devices.spread availability.online-seconds availability.offline-seconds run json"
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulateScriptOptions(ScriptSettings):
    """Run a script as all members of a group in one process, with secure aggregation and votes, on virtual time."""

    script: Positional[Path]
    """The Python file, which enters a p2pfl.Group. Its addresses, keys and folder are replaced."""
    arguments: ScriptArguments = ()
    """For the script; {rank} becomes each member's index. If one begins with a hyphen, they come last, after --."""
    world: WorldOptions = field(default_factory=WorldOptions)
    runs: Path = Path("runs")
    """Folder in which run folders are made."""
    run: str = ""
    """Name of the run folder; by default script and date."""
    json: bool = False
    """Print the summary as one JSON object, and the script's output on stderr."""


def simulate_script_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    parsed = given_options(SimulateScriptOptions, arguments, "p2pfl simulate", page=_HELP)
    given = {".".join(path): value for path, value in parsed.items()}
    path = given.pop("script")
    script = UserScript(path, given.pop("arguments", ()))
    runs = given.pop("runs", Path("runs"))
    name = given.pop("run", "")
    as_json = given.pop("json", False)
    simulation = ScriptSimulation(script, ScriptSettings.of(given), _Progress().show)
    with loading():
        load_torch()
    folder = _new_folder(runs, name, path)
    try:
        with redirect_stdout(sys.stderr) if as_json else nullcontext():
            rehearsal = simulation.run(folder.absolute())
    except ScriptFailed as failure:
        return _tell_of(failure)
    except KeyboardInterrupt:
        sys.stderr.write(f"interrupted; the rounds so far are in {folder}\n")
        raise
    if as_json:
        sys.stdout.write(json_line(msgspec.json.encode({**msgspec.structs.asdict(rehearsal), "folder": str(folder)})))
        return Exit.DONE
    lines = summary_lines(rehearsal)
    if "train_seconds" not in given:
        lines.append("note: the time of a training is only a guess from its weight; give it with --train-seconds")
    sys.stdout.writelines(f"{line}\n" for line in (*lines, f"next: {command_line('view', folder)}"))
    return Exit.DONE


def _new_folder(runs: Path, name: str, script: Path) -> Path:
    """An earlier simulation with this name is set aside, since its members would resume it."""
    try:
        if name and (earlier := runs / name).exists():
            require((earlier / REHEARSAL).exists(), f"--run: {earlier} exists already; give another name")
            sys.stderr.write(f"{earlier} has an earlier run, now in {earlier.rename(name_aside(earlier, 'earlier'))}\n")
        return fresh_folder(runs, name or f"{script.stem}-{time.strftime('%Y%m%d-%H%M%S')}")
    except OSError as error:
        raise ConfigError(f"--runs: {runs} cannot be written ({error.strerror}); name another folder") from error


def _tell_of(failure: ScriptFailed) -> Exit:
    """Print a member's error as Python would, from the script's first frame on."""
    error = failure.error
    if isinstance(error, SystemExit):
        sys.stderr.write(f"failed: the script of {failure.site} has exited with {error.code}, so all are stopped\n")
        return Exit.FAILED
    trace = error.__traceback__
    while trace is not None and not is_users_file(trace.tb_frame.f_code.co_filename):
        trace = trace.tb_next
    report = traceback.TracebackException(type(error), error, trace)
    while isinstance(error, P2pflError) and report.stack and not is_users_file(report.stack[-1].filename):
        report.stack.pop()  # its sentence says all
    sys.stderr.writelines(report.format())
    sys.stderr.write(f"failed: the script of {failure.site} has raised this error, so all are stopped\n")
    return Exit.FAILED


class _Progress:
    """Shows that a long simulation goes on, also if its script prints nothing."""

    def __init__(self) -> None:
        self._stream = sys.stderr  # without the label of the member that calls
        self._shown_at = time.monotonic()

    def show(self, run: str, seconds: float, means: int) -> None:
        if time.monotonic() - self._shown_at >= _PROGRESS_SECONDS:
            self._shown_at = time.monotonic()
            self._stream.write(f"{run}: mean {means:,} after {duration(seconds)} of virtual time\n")
