"""The command `p2pfl`. Each subcommand loads only what it needs."""

import codecs
import gc
import importlib
import io
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from typing import NoReturn

import p2pfl
from p2pfl.errors import P2pflError, UserError, require_posix
from p2pfl.terminal.early_stop import exit_on_sigterm
from p2pfl.terminal.exit_codes import EXIT_CODES, Exit, exit_of, leaving

__all__ = ["COMMANDS", "loading", "main", "run", "usage"]


_FOR_SCRIPTS = {
    "simulate SCRIPT.py --nodes N": "simulate N sites: as peers, a star or a ring",
    "launch N SCRIPT.py [ARGUMENTS]": "run it as N real processes on this host",
    "key FILE": "make a network key, to copy to each host",
    "node SCRIPT.py --peers ...": "run the script as one site, on each host",
    "view [RUN ...]": "show or compare stored runs in the browser",
    "report RUN ...": "compare runs in a table, or with charts",
    "status [ADDRESS | RUN]": "show how a run stands, and who is missing",
    "export RUN": "write a run's model for other programs",
}
"""The commands that `p2pfl --help` explains. It only names the others, so that it fits on a screen of 24 lines."""
_FURTHER = {
    "train from a course file": ("init", "simulate", "host", "join", "predict", "evaluate"),
    "prepare and test a course": ("sample", "data", "topology", "check", "tune", "audit", "fuzz"),
    "run studies on standing sites": ("serve", "sites", "submit", "jobs", "publish"),
    "admit and connect sites": ("invite", "remove", "leave-out", "relay", "doctor", "id"),
    "bring other training code": ("client", "flower", "emulator"),
    "list or remove stored runs": ("runs",),
}
_ELSEWHERE = {
    "host": "host:hub_command",
    "join": "host:join_command",
    "leave-out": "leave_out:leave_out_command",
    "remove": "invite:remove_command",
    **{name: f"studies:{name}_command" for name in ("sites", "submit", "jobs", "publish")},
    "doctor": "doctor.doctor:doctor_command",
    "node": "node:run_host",
    "key": "keys:key_command",
    "id": "keys:id_command",
    "data": "preview:data_command",
    "check": "preview:check_command",
}
COMMANDS = {
    name: "cli." + _ELSEWHERE.get(name, f"{name}:{name}_command")
    for name in (form.partition(" ")[0] for forms in (_FOR_SCRIPTS, *_FURTHER.values()) for form in forms)
}
"""The function that takes the arguments of a command and returns its exit code, as module:name below p2pfl."""
_OF_SCRIPTS = {
    "node": "cli.node_script:node_script_command",
    "simulate": "cli.simulate_script:simulate_script_command",
}
"""The same for the commands that may be given a Python file."""
_NAMING_CODE = ("--code", "--data", "--model")
"""The beginnings of a course's options after which a Python file is a value, and no script."""
_PORTABLE = ("predict", "evaluate", "export", "view", "report", "runs", "status", "sample", "topology")
"""The commands that need neither the file locks nor the signals of POSIX."""
_NODES = ("node", "host", "join", "client", "serve", "relay", "flower host", "flower join")
"""The commands that run a node, for which SIGTERM is a regular way to end."""
_BEYOND_CORE = ("fastexcel", "networkx", "pandas", "polars", "rich", "torch", "uvloop")
"""The packages of the usual install that requirements-core.txt leaves out."""


def usage() -> str:
    """The text of `p2pfl --help`."""
    explained = "\n".join(f"  {form:<30}  {does}" for form, does in _FOR_SCRIPTS.items())
    named = "\n".join(f"  {purpose:<30}  {' '.join(names)}" for purpose, names in _FURTHER.items())
    return f"""\
usage: p2pfl COMMAND ...

you bring a script, which uses p2pfl.Group:
{explained}

further commands, to:
{named}

p2pfl COMMAND --help explains a command and its options.
p2pfl --version shows the version."""


def run(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run a command line and end the process with its exit code."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    if any(given[: len(words)] == words for words in map(str.split, _NODES)):
        exit_on_sigterm()
    codecs.register_error("p2pfl.escape", _escaped)
    for stream in (sys.stdout, sys.stderr):
        if isinstance(stream, io.TextIOWrapper) and not codecs.lookup(stream.encoding).name.startswith("utf"):
            stream.reconfigure(errors="p2pfl.escape")
    with leaving():
        sys.exit(main(given))


def _escaped(error: UnicodeError) -> tuple[str, int]:
    """Spell the characters that an encoding lacks as JSON does, so that `--json` keeps its values."""
    import json  # noqa: PLC0415 - few outputs need it

    assert isinstance(error, UnicodeEncodeError), "the streams only write"
    return json.dumps(error.object[error.start : error.end])[1:-1], error.end


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line. Returns the exit code; see Exit."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    name, rest = (given[0], given[1:]) if given else ("--help", [])
    if name in ("-h", "--help"):
        sys.stdout.write(usage() + "\n")
        return Exit.DONE
    if name == "--version":
        sys.stdout.write(f"p2pfl {p2pfl.__version__}\n")
        return Exit.DONE
    command = _OF_SCRIPTS[name] if name in _OF_SCRIPTS and _names_script(name, rest) else COMMANDS.get(name)
    try:
        if command is None:
            raise UserError(f"there is no command {name!r}; {_advice(name)}")
        if name not in _PORTABLE:
            require_posix(f"p2pfl {name}")
        with _needing_packages(name):
            return _called(command, rest)
    except P2pflError as error:
        code = exit_of(error)
        sys.stderr.write(f"{'error' if code is Exit.MISTAKE else 'failed'}: {error}\n")
        return code
    except KeyboardInterrupt:
        return Exit.INTERRUPTED
    except BrokenPipeError:  # the reader of our output has closed it, as `head` does
        os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())  # else the flush at exit would fail again
        return Exit.FAILED


@contextmanager
def _needing_packages(name: str) -> Iterator[None]:
    try:
        yield
    except ModuleNotFoundError as error:
        if error.name not in _BEYOND_CORE:
            raise
        raise UserError(f"p2pfl {name} needs {error.name}; install p2pfl with all its dependencies") from error


def _names_script(command: str, arguments: list[str]) -> bool:
    """Whether a Python file stands where a script can, or the command has an option that only a script has."""
    if "-m" in arguments:
        return True
    files = [place for place, each in enumerate(arguments) if each.lower().endswith(".py") and each[0] != "-"]
    if command == "node":  # an image has its options first, and its user appends the script
        return any(place == 0 or not arguments[place - 1].startswith(_NAMING_CODE) for place in files)
    return 0 in files or (bool(files) and "--nodes" in arguments)


def _advice(name: str) -> str:
    from difflib import get_close_matches  # noqa: PLC0415 - only a mistake needs it

    close = get_close_matches(name, COMMANDS, 1)
    return f"did you mean {close[0]}?" if close else "p2pfl --help lists them"


def _called(command: str, arguments: list[str]) -> int:
    module, _, name = command.partition(":")
    module = f"p2pfl.{module}"
    with loading(module):
        function: Callable[[list[str]], int] = getattr(importlib.import_module(module), name)
    try:
        return function(arguments)
    except SystemExit as end:
        if not end.code:  # after --help
            sys.stdout.write(f"\n{EXIT_CODES}\n")
        raise


@contextmanager
def loading(module: str = "torch") -> Iterator[None]:
    """Prepare for a block that may load `module`, which can take seconds.

    An interrupt ends the process at once, because torch may swallow a SIGINT while it loads. Garbage collection is off:
    it would find nothing, in a tenth of the time.
    """
    first = sys.modules.keys().isdisjoint((module, "torch"))  # else this runs within a program that has its own garbage
    with ExitStack() as undo:
        with suppress(ValueError):  # only the main thread has signals
            before = signal.signal(signal.SIGINT, lambda number, frame: os._exit(Exit.INTERRUPTED))
            undo.callback(signal.signal, signal.SIGINT, before)
        gc.disable()
        undo.callback(gc.enable)
        yield
        if first:
            gc.freeze()  # or the next collections would search all that was loaded
