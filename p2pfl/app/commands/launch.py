"""The command `p2pfl launch`: tries a script with `p2pfl.join` as several processes on this host."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import sys
from asyncio.subprocess import DEVNULL, PIPE, STDOUT, Process
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from p2pfl.app.client.launched import Launched
from p2pfl.app.terminal.exit_codes import Exit
from p2pfl.app.terminal.options import Positional, Remainder
from p2pfl.app.terminal.parser import parse
from p2pfl.capacity import available_cpus
from p2pfl.errors import CourseError, require
from p2pfl.forks import handle_signals

__all__ = ["launch_command"]

_GRACE_SECONDS = 10.0  # for a script to say goodbye
_CHUNK = 1 << 16


@dataclass(frozen=True, slots=True)
class LaunchOptions:
    """Try a script with p2pfl.join as several local processes. The options of this command come before SCRIPT."""

    nodes: Positional[int]
    """The number of processes; each finds its rank in P2PFL_RANK."""
    script: Positional[Path]
    """The Python file."""
    arguments: Remainder = ()
    """For the script; {rank} becomes 0, 1 and so on."""
    course: str = ""
    """The course file, instead of the script's; without any: fedavg."""
    fresh: bool = False
    """Begin a new run, even if one is unfinished."""


def launch_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError, and CourseError if a script fails."""
    options = parse(LaunchOptions, arguments, "p2pfl launch")
    require(options.nodes >= 2, f"the number of processes is {options.nodes}; a course needs at least 2")
    require(options.script.is_file(), f"there is no script {options.script}; give the path of a Python file")
    with socket.create_server(("127.0.0.1", 0)) as free:
        hub = f"127.0.0.1:{free.getsockname()[1]}"
    places = [Launched(rank, options.nodes, hub, options.course, options.fresh) for rank in range(options.nodes)]
    try:
        asyncio.run(_launch(places, [str(options.script), *options.arguments]))
    except asyncio.CancelledError:
        return Exit.INTERRUPTED
    return Exit.DONE


async def _launch(places: list[Launched], command: list[str]) -> None:
    """Run all scripts to their end. The first failure, or a signal, stops the others."""
    task = asyncio.current_task()
    assert task is not None
    handle_signals(asyncio.get_running_loop(), (signal.SIGINT, signal.SIGTERM), task.cancel)
    try:
        async with asyncio.TaskGroup() as group:
            for place in places:
                group.create_task(_script(place, [word.replace("{rank}", str(place.rank)) for word in command]))
    except* CourseError as failures:
        raise failures.exceptions[0] from None


async def _script(place: Launched, command: list[str]) -> None:
    threads = str(max(1, available_cpus() // place.size))
    variables = {"OMP_NUM_THREADS": threads, "PYTHONUNBUFFERED": "1", **os.environ, **place.environment}
    process = await asyncio.create_subprocess_exec(
        sys.executable, *command, env=variables, stdin=DEVNULL, stdout=PIPE, stderr=STDOUT
    )
    showing = asyncio.create_task(_show(process, f"[{place.rank}] ".encode()))
    try:
        code = await process.wait()
    finally:
        await _stop(process)
        await asyncio.wait([showing], timeout=1)  # its own children may keep the pipe open
        showing.cancel()
    if code:
        raise CourseError(
            f"the script of rank {place.rank} has ended with the code {code}, so all are stopped; its lines above say "
            "why, and the same command continues the run"
        )


async def _show(process: Process, prefix: bytes) -> None:
    """Print the lines of a process, each after the prefix."""
    assert process.stdout is not None
    rest = b""
    while chunk := await process.stdout.read(_CHUNK) or (rest and b"\n"):
        *lines, rest = (rest + chunk).replace(b"\r", b"\n").split(b"\n")
        sys.stdout.write(b"".join(prefix + line + b"\n" for line in lines if line).decode(errors="replace"))
        sys.stdout.flush()


async def _stop(process: Process) -> None:
    if process.returncode is None:
        with suppress(ProcessLookupError, TimeoutError):
            process.terminate()
            async with asyncio.timeout(_GRACE_SECONDS):
                await process.wait()
        with suppress(ProcessLookupError):
            process.kill()
        await process.wait()
