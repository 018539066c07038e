"""The command `p2pfl tune`: simulates a course with many settings, and writes a course file with the best ones."""

import hashlib
from collections.abc import Sequence
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson

from p2pfl.cli.main import loading
from p2pfl.cli.tune_options import PAUSING, TuneOptions, plan, warnings_of
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import entry_of
from p2pfl.course.compute_options import compute_on
from p2pfl.course.config import Config, check_end, idle_notes, to_mapping, with_settings
from p2pfl.course.identity import short_name
from p2pfl.course.kinds import kind_of_family
from p2pfl.course.options import parse_options, unnamed_data_notes
from p2pfl.course.permission import code_notes
from p2pfl.course.progress.words import command_line
from p2pfl.course.simulation.arguments import refuse_script
from p2pfl.course.tuning.inputs import code_of, inputs_of
from p2pfl.course.tuning.options import Variants
from p2pfl.course.tuning.record import Record, goal_entries, stored_search, unknown_notes
from p2pfl.course.tuning.search import SearchPlan, TrialSearch
from p2pfl.course.tuning.space import Choices, Point, Space
from p2pfl.course.tuning.worker import TrialWorker
from p2pfl.data.described import reading_notes
from p2pfl.errors import require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.import_path import forget_loaded
from p2pfl.sim.availability import Availability
from p2pfl.terminal.console import Display
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.help import HelpPage

__all__ = ["tune_command"]

_HELP = HelpPage("over scheduler trials workers metric course.rounds run verbose json")


def tune_command(arguments: list[str], reading: tuple[Any, ...] = ()) -> int:
    """Run the command, and return its exit code. `arguments`: a course file and options; `reading`: see DataSpec."""
    refuse_script(next(iter(arguments), None), "p2pfl tune")
    with loading():  # the algorithm of the course
        options: TuneOptions = parse_options(TuneOptions, arguments, "p2pfl tune", _HELP)
    options = replace(options, config=_with_reading(options.config, reading))
    make_reproducible()
    forget_loaded()

    def read(more: Sequence[str]) -> Config[Any]:
        again: TuneOptions = parse_options(TuneOptions, [*arguments, *more], "p2pfl tune") if more else options
        return _with_reading(again.config, reading)

    variants = Variants(options.over, read)
    planned = plan(options, variants)
    configs = [variants.config(point) for point in planned.points]
    _check(options, planned, variants.space, configs)
    data_notes = dict.fromkeys(note for config in configs for note in unnamed_data_notes(config, arguments))
    data_notes |= dict.fromkeys(note for config in configs for note in idle_notes(config))
    search: dict[str, Any] = {
        "course": to_mapping(options.config),
        "over": {name: str(some) for name, some in variants.space.items()},
        "scheduler": [options.scheduler, options.eta, *(rungs[0].rounds for rungs in planned.ladders)],
        "goal": goal_entries(options.goal),
    }
    if "seed" in variants.space and options.scheduler == "random":  # a stored search without this drew other trials
        search["over_seeds"] = "mean"
    folder = _folder_of(options, search)
    stored = tuple(stored_search(folder).get("course", {}).get("data", {}).get("reading", ()))
    if stored and stored != options.config.data.reading:
        return tune_command(arguments, stored)  # all trials must read their data as the first ones did
    inputs, read_notes = _prepare(planned, variants.space, configs)
    with (
        Record(folder, search, config=options.config) as record,
        ExitStack() as ending,
        Display(as_json=options.json, total=planned.rounds, verbose=options.verbose) as display,
    ):
        record.check_inputs(inputs)
        workers = [ending.enter_context(closing(TrialWorker(record.lock))) for _ in range(options.workers)]
        notes = (
            *code_notes(options.config),
            *data_notes,
            *read_notes,
            *unknown_notes(inputs),
            *variants.notes(),
            *warnings_of(options.config, options.goal),
        )
        display.lines((*planned.lines(), *(f"note: {note}" for note in notes)))
        if record.findings:
            display.line(f"resuming {record.path}, which has the results of {len(record.findings)} steps")
        try:
            TrialSearch(planned, variants, options.goal, record, display).run(workers, options.compute.device)
        except KeyboardInterrupt:
            display.line(f"interrupted; the same command resumes {record.path}")
            raise
    code = ("--code", *options.code) if options.code else ()
    display.line(f"the best settings: {command_line('simulate', record.path / 'best.toml', *code)}")
    return Exit.DONE


def _with_reading(config: Config[Any], reading: tuple[Any, ...]) -> Config[Any]:
    return replace(config, data=replace(config.data, reading=reading)) if reading else config


def _folder_of(options: TuneOptions, search: dict[str, Any]) -> Path:
    """The folder that has this search, or else a new one. A setting that p2pfl adds changes the digest in its name."""
    if options.run:
        return options.runs / options.run
    stem = f"tune-{short_name(options.config.course.name)}"
    ignored: dict[str, Any] = {"course.data.reading": []}
    wanted = with_settings(orjson.loads(orjson.dumps(search)), ignored)
    for folder in sorted(options.runs.glob(f"{stem}-*")):
        if with_settings(stored_search(folder, options.config), ignored) == wanted:
            return folder
    return options.runs / f"{stem}-{hashlib.blake2b(orjson.dumps(search), digest_size=3).hexdigest()}"


def _check(options: TuneOptions, planned: SearchPlan, space: Space, configs: Sequence[Config[Any]]) -> None:
    """Raise ConfigError for trials that cannot be compared."""
    for name in {config.course.name for config in configs}:
        require(
            kind_of_family(entry_of(name).kind).measures_rounds,
            f"course.name is {name!r}, which has no metric to tune; use p2pfl simulate",
        )
    compute_on(options.compute.device, configs[0], field="--compute.device")  # or each trial would fail on its own
    if options.scheduler in PAUSING:
        where = f"--scheduler {options.scheduler}"
        require("course.rounds" not in space, f"{where} chooses the rounds itself; remove course.rounds from --over")
        private = f"{where} pauses trials, which loses the privacy ledgers of a simulation; use --scheduler random"
        require(all(config.privacy.plain for config in configs), private)
        elected = any(config.shape.settings.is_elected for config in configs)
        require(
            not elected,
            f"{where} pauses trials, which a course among peers does not allow; use --scheduler random",
        )
    paused = [rung.rounds for rungs in planned.ladders for rung in rungs[:-1]]
    for course in (config.shape.settings for config in configs):
        blind = course.never_evaluates and not options.goal.by
        require(
            not blind, "course.evaluate is 'none', so trials cannot be compared; set it, or choose another --metric"
        )
        every = course.evaluate_every
        late = [rounds for rounds in paused if rounds % every]
        fix = f"course.evaluate_every is {every}; set --rounds to a multiple of it"
        require(not late, f"trials are compared after round {min(late, default=0)}, and {fix}")


def _prepare(planned: SearchPlan, space: Space, configs: Sequence[Config[Any]]) -> tuple[dict[str, str], list[str]]:
    """Raise ConfigError for settings that a simulation would reject.

    Returns hashes of the trials' code and data, and notes on how the data were read.
    """
    inputs: dict[str, str] = {}
    notes: list[str] = []
    corners = _corners(planned.points, space)
    for number in corners:  # first, because loading data and building models may change the globals of the code
        inputs |= code_of(configs[number])
    for number in corners:
        check_end(configs[number])
        setup = prepare(configs[number])
        Availability(setup.config.availability, setup.config.seed, setup.topology.n)
        inputs |= inputs_of(setup)
        notes += reading_notes(setup.dataset.columns, setup.dataset.notes, standardised=True)
    return inputs, list(dict.fromkeys(notes))


def _corners(points: Sequence[Point], space: Space) -> list[int]:
    """Choose points that cover all listed values and the ends of each range. Preparing every point can take long.

    >>> _corners([{"a": 1}, {"a": 2}, {"a": 1}], {"a": Choices((1, 2))})
    [0, 1]
    """
    corners: set[int] = set()
    for name, some in space.items():
        values = [point.get(name) for point in points]  # None: this point's algorithm does not have the setting
        there = [value for value in values if value is not None]
        ends = some.values if isinstance(some, Choices) else (min(there), max(there)) if there else ()
        corners.update(values.index(value) for value in ends if value in there)
    return sorted(corners)
