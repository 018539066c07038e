"""The command `p2pfl`. Each subcommand loads only what it needs."""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import NoReturn

import p2pfl
from p2pfl.app.terminal.exit_codes import EXIT_CODES, Exit, exit_of, leaving
from p2pfl.errors import P2pflError, UserError

__all__ = ["loading", "main", "run"]

USAGE = f"""\
usage: p2pfl COMMAND ...

  init [FOLDER] [--data FILE]      write a course file that fits your data
  init --policy                    write policy.toml: the rules for what may leave this site
  sample FILE.csv                  write a table of made-up patients, to try things with
  simulate COURSE.toml [OPTIONS]   run a course in one process, on virtual time
  host [COURSE.toml]               lead a course on several machines, and show the others how to join
  join INVITATION --data FILE      take part in a course, with your own data
  invite                           print the invitation to the hub of this folder
  node [OPTIONS]                   run a node on this host (as python -m p2pfl.node)
  client --peers ADDRESS --fit F   join a course with your own numpy training function, without torch
  status [ADDRESS | RUN] [--watch] show how a run stands, and who is missing
  tune COURSE.toml --over ...      search for the best settings of a course
  predict RUN DATA                 apply the model of a run to new data, as a CSV file
  evaluate RUN [--data DATA]       measure the model of a run on labelled data
  view [RUN ...]                   show a stored run in the browser, or compare several
  report RUN ...                   compare runs: a table, or a page with charts
  runs [remove ...]                list the runs of this folder, or remove old ones
  check COURSE.toml | MODULE       check the settings and the message flow of a course, and draw the flow
  doctor --peers ADDRESS ...       test the links to other nodes, and explain problems
  fuzz COURSE.toml | MODULE        run a course with random faults, and check that it keeps its guarantees
  topology show FILE [--to PICTURE]  table, spectral gap and drawing of a topology
  topology list                    all built-in topologies and topology families
  data show COURSE.toml [--to PICTURE]  how the data are partitioned among the clients
  key FILE                         make a network key
  id FILE                          the peer id of an identity file; creates the file if it does not exist

COURSE.toml is a file of yours, or the name of an example, such as digits.
p2pfl COMMAND --help shows the options of a command; p2pfl --version the version.

{EXIT_CODES}"""


def run(arguments: Sequence[str] | None = None) -> NoReturn:
    """Run a command line and end the process with its exit code."""
    with leaving():
        sys.exit(main(arguments))


def main(arguments: Sequence[str] | None = None) -> int:
    """Run a command line. Returns the exit code; see Exit."""
    given = list(sys.argv[1:] if arguments is None else arguments)
    name, rest = (given[0], given[1:]) if given else ("--help", [])
    if name in ("-h", "--help"):
        sys.stdout.write(USAGE + "\n")
        return Exit.DONE
    if name == "--version":
        sys.stdout.write(f"p2pfl {p2pfl.__version__}\n")
        return Exit.DONE
    command = COMMANDS.get(name)
    try:
        if command is None:
            raise UserError(f"there is no command {name!r}; p2pfl --help lists them")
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


def _called(command: Callable[[list[str]], int], arguments: list[str]) -> int:
    try:
        return command(arguments)
    except SystemExit as end:
        if not end.code:  # after --help
            sys.stdout.write(f"\n{EXIT_CODES}\n")
        raise


@contextmanager
def loading() -> Iterator[None]:
    """Let an interrupt end the process at once during the block: torch takes seconds to load, and may swallow a SIGINT.

    Garbage collection is off during the block. It would find nothing, and takes a tenth of a second with torch.
    """
    before = signal.signal(signal.SIGINT, lambda number, frame: os._exit(Exit.INTERRUPTED))
    first = "torch" not in sys.modules
    gc.disable()
    try:
        yield
    finally:
        if first:
            gc.freeze()  # or the next collections would search all that was loaded
        gc.enable()
        signal.signal(signal.SIGINT, before)


def _init(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.init import init_command  # noqa: PLC0415 - loads torch

    return init_command(arguments)


def _sample(arguments: list[str]) -> int:
    from p2pfl.app.commands.sample import sample_command  # noqa: PLC0415 - only this command needs it

    return sample_command(arguments)


def _simulate(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.simulate import simulate_command  # noqa: PLC0415 - loads torch

    return simulate_command(arguments)


def _tune(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.tune import tune_command  # noqa: PLC0415 - loads torch

    return tune_command(arguments)


def _node(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.host.trainer_node import run_host  # noqa: PLC0415 - loads torch

    return run_host(arguments)


def _host(arguments: list[str]) -> int:
    from p2pfl.app.commands.host import host_arguments  # noqa: PLC0415 - loads nacl

    return _node(host_arguments(arguments))


def _join(arguments: list[str]) -> int:
    from p2pfl.app.commands.join import join_arguments  # noqa: PLC0415 - loads nacl

    return _node(join_arguments(arguments))


def _invite(arguments: list[str]) -> int:
    from p2pfl.app.commands.invite import invite_command  # noqa: PLC0415 - loads nacl

    return invite_command(arguments)


def _client(arguments: list[str]) -> int:
    from p2pfl.app.commands.client import client_command  # noqa: PLC0415 - loads aiohttp and numpy

    return client_command(arguments)


def _report(arguments: list[str]) -> int:
    from p2pfl.app.commands.report import report_command  # noqa: PLC0415 - loads rich

    return report_command(arguments)


def _runs(arguments: list[str]) -> int:
    from p2pfl.app.commands.runs import runs_command  # noqa: PLC0415 - loads numpy

    return runs_command(arguments)


def _view(arguments: list[str]) -> int:
    from p2pfl.app.commands.view import view_command  # noqa: PLC0415 - loads aiohttp

    return view_command(arguments)


def _predict(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.predict import predict_command  # noqa: PLC0415 - loads torch

    return predict_command(arguments)


def _evaluate(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.evaluate import evaluate_command  # noqa: PLC0415 - loads torch

    return evaluate_command(arguments)


def _check(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.preview import check_command  # noqa: PLC0415 - loads torch

    return check_command(arguments)


def _doctor(arguments: list[str]) -> int:
    from p2pfl.app.host.doctor.doctor import doctor_command  # noqa: PLC0415 - loads aiohttp

    return doctor_command(arguments)


def _fuzz(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.fuzz import fuzz_command  # noqa: PLC0415 - loads torch

    return fuzz_command(arguments)


def _topology(arguments: list[str]) -> int:
    from p2pfl.app.commands.topology import topology_command  # noqa: PLC0415 - loads networkx

    return topology_command(arguments)


def _data(arguments: list[str]) -> int:
    with loading():
        from p2pfl.app.commands.preview import data_command  # noqa: PLC0415 - loads torch

    return data_command(arguments)


def _status(arguments: list[str]) -> int:
    from p2pfl.app.commands.status import status_command  # noqa: PLC0415 - loads aiohttp

    return status_command(arguments)


def _key(arguments: list[str]) -> int:
    from p2pfl.app.commands.keys import key_command  # noqa: PLC0415 - loads nacl

    return key_command(arguments)


def _identity(arguments: list[str]) -> int:
    from p2pfl.app.commands.keys import id_command  # noqa: PLC0415 - loads nacl

    return id_command(arguments)


COMMANDS: dict[str, Callable[[list[str]], int]] = {
    "init": _init,
    "sample": _sample,
    "simulate": _simulate,
    "tune": _tune,
    "host": _host,
    "join": _join,
    "invite": _invite,
    "node": _node,
    "client": _client,
    "status": _status,
    "predict": _predict,
    "evaluate": _evaluate,
    "view": _view,
    "report": _report,
    "runs": _runs,
    "check": _check,
    "doctor": _doctor,
    "fuzz": _fuzz,
    "topology": _topology,
    "data": _data,
    "key": _key,
    "id": _identity,
}
