"""The command `p2pfl node`. `p2pfl host` and `p2pfl join` run it with other defaults."""

import logging
from contextlib import AbstractContextManager, nullcontext
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.cli.main import loading
from p2pfl.course.config import Config, written_tables
from p2pfl.course.hosting.node_process.process import HostProgram, Preview, run_program
from p2pfl.course.hosting.node_process.supervisor import supervise
from p2pfl.course.hosting.options import NODE, NodeOptions, Preset, host_command
from p2pfl.course.hosting.trainer_node import TrainerNode
from p2pfl.course.shape import SCRIPT_MODEL, CourseShape
from p2pfl.errors import require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.parser import last_value

if TYPE_CHECKING:
    from p2pfl.course.tuning.on_hosts import HubSearch

__all__ = ["run_host"]

log = logging.getLogger("p2pfl.app")


def run_host(arguments: list[str], preset: Preset = NODE) -> int:
    """Parse options, run the course or the search, handle signals. Returns the exit code; raises UserError."""
    file = last_value("--course", arguments) or preset.course
    written = written_tables(Path(file)) if file else {}
    require(
        [*written] != ["topology"],
        f'{file} has only a topology; for sites with a script, add [model] and name = "script"',
    )
    if file and CourseShape(written).model_name == SCRIPT_MODEL:
        with loading():
            from p2pfl.script.course_backend.serving.coordinator import coordinator_command  # noqa: PLC0415 - loads torch
        return coordinator_command(["--course", file, *arguments], preset)
    death = supervise(arguments)
    if isinstance(death, Exit):
        return death
    with loading():  # the algorithm of the course
        options, config, data = host_command(arguments, preset)
    make_reproducible()

    def make(given: NodeOptions) -> HostProgram:
        nonlocal death
        if death is not None:
            log.warning("%s; it starts again", death)
            death = None
        given, course = (given, config) if search is None else search.trial(given)
        host = TrainerNode(given, course, data)
        return Preview(host.node, host.preview) if given.dry_run else host

    with _search(options, config) as search:
        if search is not None and not search.advance():
            return Exit.DONE
        return run_program(options, make, supervised=options.restarts > 0, more=search.advance if search else None)


def _search(options: NodeOptions, config: Config[Any] | None) -> AbstractContextManager[HubSearch | None]:
    if config is None or not options.tuning.over:
        return nullcontext()
    from p2pfl.cli.hub_search import open_search  # noqa: PLC0415 - loads the simulator and all of `tune`

    return open_search(options, config)
