"""The command `p2pfl simulate SCRIPT.py`: runs a script as all members of a group, and writes a run folder."""

import math
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, redirect_stdout
from dataclasses import dataclass, field
from pathlib import Path

import msgspec

from p2pfl.course.progress.words import command_line
from p2pfl.course.runs.rehearsal_text import duration, summary_lines
from p2pfl.course.runs.rehearsals import REHEARSAL
from p2pfl.course.runs.run_folder import fresh_folder, name_aside
from p2pfl.errors import ConfigError, require
from p2pfl.script.course_backend.options import with_course_settings
from p2pfl.script.simulation.record import GroupRecord
from p2pfl.script.simulation.script import UserScript
from p2pfl.script.simulation.settings import ScriptSettings
from p2pfl.script.simulation.simulation import ScriptSimulation
from p2pfl.script.simulation.world import ScriptFailed
from p2pfl.terminal.console import plain_console
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.options import Hidden, Positional, ScriptArguments
from p2pfl.terminal.shared_options import WorldOptions
from p2pfl.text import json_line

__all__ = ["simulate_script_command"]

_PROGRESS_SECONDS = 5.0  # of real time between two lines
_CHECK_EXITS = {"agrees": Exit.DONE, "differs": Exit.FAILED, "stops": Exit.FAILED, "unknown": Exit.MISTAKE}
_HELP = HelpPage(
    "nodes course unmasked seed train-seconds baselines check-restart parallel world.profile network.latency-ms "
    "network.uplink-mbps network.downlink-mbps devices.spread availability.online-seconds "
    "availability.offline-seconds may-be-left-out run json",
    note="The sites are equal peers, unless you choose a topology: --topology.family star adds a server, and with "
    "--topology.family ring --unmasked, each site averages with its two neighbours. --course.name sets the algorithm.",
)


@dataclass(frozen=True, slots=True, kw_only=True)
class SimulateScriptOptions(ScriptSettings):
    """Run a script at several sites, each in its own process, on a simulated network and clock."""

    script: Positional[Path]
    """The Python file, which enters a p2pfl.Group, or -m and a module such as package.train. Its
    addresses, keys and folder are replaced."""
    arguments: ScriptArguments = ()
    """For the script; {rank} becomes each site's index. If one begins with a hyphen, they come last, after --."""
    world: WorldOptions = field(default_factory=WorldOptions)
    runs: Path = Path("runs")
    """Folder in which run folders are made."""
    run: str = ""
    """Name of the run folder; by default script and date."""
    json: bool = False
    """Print the summary as one JSON object, and the script's output on stderr."""
    is_module: Hidden[bool] = False
    """Whether -m precedes the script."""


def simulate_script_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    parsed, of_course = with_course_settings(SimulateScriptOptions, arguments, "p2pfl simulate", page=_HELP)
    given = {".".join(path): value for path, value in parsed.items()}
    path = given.pop("script")
    script = UserScript(path, given.pop("arguments", ()), given.pop("is_module", False))
    runs = given.pop("runs", Path("runs"))
    name = given.pop("run", "")
    as_json = given.pop("json", False)
    progress = _Progress()
    simulation = ScriptSimulation(script, ScriptSettings.of(given | of_course), progress.show)
    folder = _new_folder(runs, name, path.name if script.is_module else path.stem)
    try:
        with redirect_stdout(sys.stderr) if as_json else nullcontext(), progress.on_terminal():
            rehearsal = simulation.run(folder.absolute())
    except ScriptFailed as failure:
        return _tell_of(failure)
    except KeyboardInterrupt:
        sys.stderr.write(f"interrupted; the rounds so far are in {folder}\n")
        raise
    if as_json:
        sys.stdout.write(json_line(msgspec.json.encode({**msgspec.structs.asdict(rehearsal), "folder": str(folder)})))
    else:
        lines = summary_lines(rehearsal)
        sys.stdout.writelines(f"{line}\n" for line in (*lines, f"next: {command_line('view', folder)}"))
    return Exit.DONE if rehearsal.restart_check is None else _CHECK_EXITS[rehearsal.restart_check.verdict]


def _new_folder(runs: Path, name: str, script: str) -> Path:
    """An earlier simulation with this name is set aside, since its members would resume it."""
    try:
        if name and (earlier := runs / name).exists():
            require((earlier / REHEARSAL).exists(), f"--run: {earlier} exists already; give another name")
            sys.stderr.write(f"{earlier} has an earlier run, now in {earlier.rename(name_aside(earlier, 'earlier'))}\n")
        return fresh_folder(runs, name or f"{script}-{time.strftime('%Y%m%d-%H%M%S')}")
    except OSError as error:
        raise ConfigError(f"--runs: {runs} cannot be written ({error.strerror}); name another folder") from error


def _tell_of(failure: ScriptFailed) -> Exit:
    error = failure.error
    if isinstance(error, SystemExit):
        sys.stderr.write(f"failed: the script of {failure.site} has exited with {error.code}, so all are stopped\n")
        return Exit.FAILED
    if failure.refusal:
        sys.stderr.write(f"{failure.site}: {failure.refusal}\n")
        return Exit.FAILED
    sys.stderr.write(failure.traceback)
    sys.stderr.write(f"failed: the script of {failure.site} has raised this error, so all are stopped\n")
    return Exit.FAILED


class _Progress:
    """Shows how far a long simulation is: on one line in a terminal, and otherwise in a new line now and then."""

    def __init__(self) -> None:
        self._shown_at = time.monotonic()
        self._first_mean_at = 0.0  # of the present run; the time before it is mostly that of loading
        self._update: Callable[[str], None] = self._write

    @contextmanager
    def on_terminal(self) -> Iterator[None]:
        """During the block, the members' lines appear above the line of progress."""
        if not sys.stderr.isatty():
            yield
            return
        from rich.live import Live  # noqa: PLC0415 - only a terminal needs it

        console = plain_console(stderr=True)
        with Live(
            "the sites are in their first round",
            console=console,
            transient=True,
            redirect_stdout=sys.stdout.isatty(),
        ) as live:
            if console.is_interactive:
                self._update = live.update
            yield

    def show(self, run: GroupRecord) -> None:
        now = time.monotonic()
        if run.means == 1:
            self._first_mean_at = now
        left = run.planned_means - run.means
        planned = f" of {run.planned_means:,}" if left >= 0 else ""
        text = f"round {run.means:,}{planned}"
        if not run.is_shown:
            text = f"{run.name}: {text}"
        if left > 0 and run.means > 1:
            seconds = left * (now - self._first_mean_at) / (run.means - 1)
            text += f", about {duration(math.ceil(seconds))} to go"
        self._update(f"{text} ({duration(run.progressed_at)} simulated)")

    def _write(self, text: str) -> None:
        if time.monotonic() - self._shown_at >= _PROGRESS_SECONDS:
            self._shown_at = time.monotonic()
            sys.stderr.write(f"{text}\n")
