"""The command `p2pfl`. Each subcommand loads only what it needs."""

from __future__ import annotations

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
from p2pfl.app.terminal.early_stop import exit_on_sigterm
from p2pfl.app.terminal.exit_codes import EXIT_CODES, Exit, exit_of, leaving
from p2pfl.errors import P2pflError, UserError, require_posix

__all__ = ["COMMANDS", "loading", "main", "run", "usage"]


_GROUPS = {
    "you bring a script, which uses p2pfl.Group": {
        "simulate SCRIPT.py --nodes N": "simulate N sites: as peers, a star or a ring",
        "launch N SCRIPT.py [ARGUMENTS]": "run it as N real processes on this host",
        "key FILE": "make a network key, to copy to each host",
        "node SCRIPT.py --peers ...": "run the script as one site, on each host",
        "view [RUN ...]": "show or compare stored runs in the browser",
        "report RUN ...": "compare runs in a table, or with charts",
        "status [ADDRESS | RUN] [--watch]": "show how a run stands, and who is missing",
        "export RUN": "write a run's model for other programs",
    },
    "p2pfl trains for you, from a course file": {
        "init [FOLDER] [--data FILE]": "write a course file that fits your data",
        "simulate COURSE.toml [OPTIONS]": "run a course in one process, on virtual time",
        "host [COURSE.toml]": "start a course, and print its invitation",
        "join INVITATION --data FILE": "take part in a course, with your own data",
        "predict RUN DATA": "apply the model of a run to new data",
    },
    "studies on standing sites": {
        "serve [INVITATION] --data N=FILE": "stay online, and answer the jobs of studies",
        "sites": "who is online, with which data",
        "submit COURSE.toml --data N": "give a course to the sites that offer these data",
        "jobs [show | approve | ...]": "list jobs; show, approve, refuse, cancel or fetch one",
        "publish N": "serve the present content of a data set's file",
    },
    "stored runs": {
        "evaluate RUN [--data DATA]": "measure the model of a run on labelled data",
        "runs [remove ...]": "list the runs of this folder, or remove old ones",
    },
    "sites and links": {
        "init --policy": "write policy.toml: the rules for what may leave this site",
        "invite [--name SITE]": "print an invitation: for anyone, or for one site",
        "invite --list": "list the invitations and removals",
        "remove SITE": "put a site out of the course, at all nodes",
        "leave-out FOLDER [SITE ...]": "let a masked run go on without a site, which exposes it",
        "relay KEY": "connect nodes that are behind routers, without joining them",
        "doctor --peers ADDRESS ...": "test the links to other nodes, and explain problems",
        "node [OPTIONS]": "run a node of a course (as python -m p2pfl.node)",
        "id FILE": "the peer id of an identity file; creates a missing file",
    },
    "other training code": {
        "client --peers ADDRESS --fit F": "join a course with your own numpy function, without torch",
        "flower simulate APP": "run a whole Flower app in one process, without Ray",
        "flower host APP": "run its ServerApp, and show the others how to join",
        "flower join INVITATION APP": "run its ClientApp at this site",
        "emulator MODEL --to FOLDER": "write a part of a language model, whose ends sites can train",
    },
    "prepare and test a course": {
        "sample FILE.csv": "write a table of made-up patients, to try things with",
        "data show COURSE.toml": "one example as the model gets it, and each client's share",
        "topology show FILE": "table, spectral gap and drawing of a topology",
        "topology list": "all built-in topologies and topology families",
        "check COURSE.toml | MODULE": "check the settings of a course, and draw its message flow",
        "tune COURSE.toml --over ...": "search for the best settings of a course",
        "audit COURSE.toml": "attack a simulated course, and show what its updates reveal",
        "fuzz COURSE.toml | MODULE": "run a course with random faults, and check its guarantees",
    },
}
"""A summary of each form of each command, as `p2pfl --help` lists them."""
_ELSEWHERE = {
    "host": "app.commands.host:hub_command",
    "join": "app.commands.host:join_command",
    "leave-out": "app.commands.leave_out:leave_out_command",
    "remove": "app.commands.invite:remove_command",
    **{name: f"studies.commands:{name}_command" for name in ("sites", "submit", "jobs", "publish")},
    "runs": "studies.runs_command:runs_command",
    "serve": "studies.serve_command:serve_command",
    "doctor": "app.host.doctor.doctor:doctor_command",
    "node": "app.commands.node:run_host",
    "relay": "app.host.relay_command:relay_command",
    "key": "app.commands.keys:key_command",
    "id": "app.commands.keys:id_command",
    "data": "app.commands.preview:data_command",
    "check": "app.commands.preview:check_command",
}
COMMANDS = {
    name: _ELSEWHERE.get(name, f"app.commands.{name}:{name}_command")
    for name in (form.partition(" ")[0] for title in _GROUPS for form in _GROUPS[title])
}
"""The function that takes the arguments of a command and returns its exit code, as module:name below p2pfl."""
_OF_SCRIPTS = {
    "node": "app.commands.node_script:node_script_command",
    "simulate": "app.commands.simulate_script:simulate_script_command",
}
"""The same for the commands whose first argument may be a Python file."""
_PORTABLE = ("predict", "evaluate", "export", "view", "report", "runs", "status", "sample", "topology")
"""The commands that need neither the file locks nor the signals of POSIX."""
_NODES = ("node", "host", "join", "client", "serve", "relay", "flower host", "flower join")
"""The commands that run a node, for which SIGTERM is a regular way to end."""
_BEYOND_CORE = ("fastexcel", "networkx", "pandas", "polars", "rich", "torch", "uvloop")
"""The packages of the usual install that requirements-core.txt leaves out."""


def usage() -> str:
    """The text of `p2pfl --help`."""
    groups = {title: [f"  {form:<32}  {does}" for form, does in forms.items()] for title, forms in _GROUPS.items()}
    listed = "\n\n".join("\n".join([f"{title}:", *rows]) for title, rows in groups.items())
    return f"""\
usage: p2pfl COMMAND ...

{listed}

COURSE.toml is a file of yours, or the name of an example, such as digits.
p2pfl COMMAND --help shows the options of a command; p2pfl --version the version.

{EXIT_CODES}"""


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
    command = _OF_SCRIPTS[name] if name in _OF_SCRIPTS and _names_script(rest) else COMMANDS.get(name)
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


def _names_script(arguments: list[str]) -> bool:
    """Whether a Python file is the first argument, or the command has an option that only a script has."""
    if "-m" in arguments:
        return True
    files = [place for place, each in enumerate(arguments) if each.lower().endswith(".py") and each[0] != "-"]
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
