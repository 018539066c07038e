"""The command `p2pfl launch`: tries a script as several processes on this host."""

import asyncio
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import takewhile
from pathlib import Path
from tempfile import TemporaryDirectory

from p2pfl.course.progress.words import command_line
from p2pfl.crypto.identity import NetworkKey
from p2pfl.errors import CourseError, require
from p2pfl.host.launched import Launched
from p2pfl.privacy.words import checked_words
from p2pfl.script.course_backend.options import with_course_settings
from p2pfl.script.places.start_up import loop_environment
from p2pfl.script.places.variables import COURSE_TABLES, TopologyChoice
from p2pfl.system.capacity import allow_open_files, gpu_share, thread_share
from p2pfl.system.forks import handle_signals
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.labelled_output import LabelledOutput
from p2pfl.terminal.options import Hidden, Positional, Remainder, with_values
from p2pfl.terminal.script_file import python_words

__all__ = ["launch_command"]

_GRACE_SECONDS = 10.0  # for a script to say goodbye
_FILES_OF_SCRIPT = 2  # its output, and the descriptor by which asyncio sees its end
_OWN_OPTIONS = ("--course", "--unmasked", "--may-be-left-out", "--fresh", "--run")  # and those of COURSE_TABLES


@dataclass(frozen=True, slots=True)
class LaunchOptions(TopologyChoice):
    """Run a script with a Group as several local processes. This command's options come before SCRIPT."""

    nodes: Positional[int]
    """The number of processes; each finds its rank in P2PFL_RANK."""
    script: Positional[Path]
    """The Python file, or -m and a module such as package.train. Its addresses, keys and folder are replaced."""
    arguments: Remainder = ()
    """For the script; {rank} becomes 0, 1 and so on."""
    fresh: bool = False
    """Begin a new run, even if one is unfinished. Otherwise only a normal end of all sites does that."""
    run: str = ""
    """Name of the run folder; by default script, number of processes and topology. It is never replaced unasked."""
    is_module: Hidden[bool] = False
    """Whether -m precedes the script."""


def launch_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError, and CourseError if a script fails."""
    given, settings = with_course_settings(LaunchOptions, _with_joined_words(arguments), "p2pfl launch")
    options: LaunchOptions = with_values(LaunchOptions, given | {("course_settings",): settings})
    require(options.nodes >= 2, f"the number of processes is {options.nodes}; give at least 2")
    script = python_words(options.script, is_module=options.is_module)
    if options.course:
        from p2pfl.course.building.script_tables import check_file  # noqa: PLC0415 - --help needs none of it

        check_file(options.course, settings)
    loop = loop_environment()
    _tell_of_late_options(options)
    allow_open_files(options.nodes, _FILES_OF_SCRIPT)
    folder = _group_folder(options)
    own_arguments = options.arguments[1:] if options.arguments[:1] == ("--",) else options.arguments
    with TemporaryDirectory(prefix="p2pfl-") as secrets, _free_addresses(options.nodes) as hosts:
        key = Path(secrets, "network.key")
        NetworkKey.generate().save(key)
        course = str(options.course.absolute() if options.course and options.course.exists() else options.course or "")
        first = Launched(0, len(hosts), hosts[0], course, hosts, str(folder.absolute()), str(key))
        first = replace(first, settings=settings, unmasked=options.unmasked, may_be_left_out=options.may_be_left_out)
        run_list = Path(secrets, "runs")
        run_list.touch()
        first = replace(first, accept=checked_words(options.accept), run_list=str(run_list))
        places = [replace(first, rank=rank) for rank in range(options.nodes)]
        sys.stderr.write(f"to follow this run: {command_line('status', folder, '--watch')}\n")
        try:
            asyncio.run(_launch(places, [*script, *own_arguments], loop))
        except asyncio.CancelledError:
            sys.stderr.write("interrupted; the same command continues the run\n")
            return Exit.INTERRUPTED
        from p2pfl.script.loop.last_start import mark_ended  # noqa: PLC0415 - --help needs no numpy

        mark_ended(first.listed_runs())
    if folder.exists():
        sys.stdout.write(f"next: {command_line('view', folder)}\n")
    return Exit.DONE


def _with_joined_words(arguments: list[str]) -> list[str]:
    """Tie the words to `--accept`. It takes a list, and so would take the number and the script after them too."""
    own = [*takewhile(lambda each: each != "-m" and not each.endswith(".py"), arguments)]
    if "--accept" not in own:
        return arguments
    at = own.index("--accept")
    words = [*takewhile(lambda each: each[:1].isalpha(), own[at + 1 :])]
    if not words:
        return arguments
    return [*arguments[:at], f"--accept={','.join(words)}", *arguments[at + 1 + len(words) :]]


def _tell_of_late_options(options: LaunchOptions) -> None:
    """A script that ignores its arguments would run in another topology than the user thinks."""
    tables = tuple(f"--{table}." for table in COURSE_TABLES)
    for word in takewhile(lambda word: word != "--", options.arguments):
        name = word.partition("=")[0]
        if name in _OWN_OPTIONS or name.startswith(tables):
            sys.stderr.write(
                f"note: {name} follows the script, so the script gets it; if it is for p2pfl launch, put it before "
                "the script, and otherwise after --\n"
            )


def _group_folder(options: LaunchOptions) -> Path:
    """The folder in which the members of a group make theirs."""
    chosen = (options.course, *map(options.course_settings.get, ("topology.family", "topology.file", "course.name")))
    words = "".join(f"-{Path(each).stem}" for each in chosen if each) or "-course" * bool(options.course_settings)
    stem = options.script.name if options.is_module else options.script.stem
    folder = Path("runs", options.run or f"{stem}-launch-{options.nodes}{words}")
    is_foreign = any((folder / file).exists() for file in ("rehearsal.json", "course.json"))
    require(not is_foreign, f"--run: {folder} has a run of another command; give another name")
    if not folder.exists():
        return folder
    from p2pfl.course.runs.run_folder import name_aside  # noqa: PLC0415 - --help needs no numpy
    from p2pfl.formats.door import upgraded  # noqa: PLC0415 - likewise
    from p2pfl.script.loop.last_start import have_all_ended  # noqa: PLC0415 - likewise

    upgraded(folder).save()  # as a whole, since no site can tell how the others have ended
    means_old_run = bool(options.run) or "changed_run" in options.accept  # the sites then judge it, as on hosts
    if options.fresh or (have_all_ended(folder) and not means_old_run):
        sys.stderr.write(f"{folder} has an earlier run, now in {folder.rename(name_aside(folder, 'earlier'))}\n")
    else:
        sys.stderr.write(f"{folder} has a run, which goes on if it is unfinished; for a new one, add --fresh\n")
    return folder


@contextmanager
def _free_addresses(count: int) -> Iterator[tuple[str, ...]]:
    """They stay bound, so that no other program gets one while the sites start."""
    with ExitStack() as held:
        sockets = [held.enter_context(socket.socket()) for _ in range(count)]
        for each in sockets:
            each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            each.bind(("127.0.0.1", 0))
        addresses = tuple(f"127.0.0.1:{each.getsockname()[1]}" for each in sockets)
        if sys.platform != "linux":  # only there can a site listen at a port that stays bound
            held.close()
        yield addresses


async def _launch(places: list[Launched], command: list[str], loop: dict[str, str]) -> None:
    """Run all scripts to their end. The first failure, or a signal, stops the others."""
    task = asyncio.current_task()
    assert task is not None
    handle_signals(asyncio.get_running_loop(), (signal.SIGINT, signal.SIGTERM), task.cancel)
    output = LabelledOutput()
    try:
        async with asyncio.TaskGroup() as group:
            for place in places:
                words = [word.replace("{rank}", str(place.rank)) for word in command]
                group.create_task(_script(place, words, output, loop))
    except* CourseError as failures:
        raise failures.exceptions[0] from None


async def _script(place: Launched, command: list[str], output: LabelledOutput, loop: dict[str, str]) -> None:
    shares = thread_share(place.size) | gpu_share(place.rank)
    variables = {"PYTHONUNBUFFERED": "1", **os.environ, **shares, **place.environment, **loop}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, env=variables, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
    )
    assert process.stdout is not None, "it is a pipe"
    showing = asyncio.create_task(output.show(place.rank, process.stdout))
    try:
        code = await process.wait()
    finally:
        await _stop(process)
        await asyncio.wait([showing], timeout=1)  # its own children may keep the pipe open
        showing.cancel()
    if code < 0:  # it has had no time to say why
        raise CourseError(
            f"the script of site-{place.rank} was killed by signal {-code}, as when memory runs out, so all are "
            "stopped; the same command continues the run"
        )
    if code:
        raise CourseError(
            f"the script of site-{place.rank} has ended with the code {code}, so all are stopped; mend what its "
            "lines above name; the same command continues an unfinished run, and --fresh begins a new one"
        )


async def _stop(process: Process) -> None:
    if process.returncode is None:
        with suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            async with asyncio.timeout(_GRACE_SECONDS):
                await process.wait()
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
