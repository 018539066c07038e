"""The command `p2pfl simulate`: runs a course file in one process, and writes a run folder with a report."""

import asyncio
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import asdict, dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

from p2pfl.bounds import bounded, check_bounds
from p2pfl.cli.main import loading
from p2pfl.consensus.events import LeaderElected
from p2pfl.course.build import Setup, prepare
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.compute_options import ComputeOptions, device_lines, device_usage, make_compute
from p2pfl.course.config import check_config, check_end, check_new_run, load_config, to_mapping
from p2pfl.course.graph_seed import with_graph_seed
from p2pfl.course.model_inputs import WHOLE, ModelInputs
from p2pfl.course.options import CourseOptions, parse_options, unnamed_data_notes
from p2pfl.course.progress.long_rounds import showing_long_rounds
from p2pfl.course.progress.round_counts import only_counts_round
from p2pfl.course.progress.words import command_line, measured, measured_by_group
from p2pfl.course.references import seal_code
from p2pfl.course.run_files import CHECKPOINT, REPORT
from p2pfl.course.runs.kept_models import ModelKeeper
from p2pfl.course.runs.method_results import outcome_line, print_outcome, print_result
from p2pfl.course.runs.run_folder import RunFolder, set_aside
from p2pfl.course.runs.tracker_processes import TrackerName, check_trackers, tracked
from p2pfl.course.runs.verdict_lines import print_verdict
from p2pfl.course.seal import is_sealed
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.missing_lines import MissingLines
from p2pfl.course.simulation.notebook import round_cells
from p2pfl.course.simulation.notes import SHOWN, failure_lines, round_lines, start_lines
from p2pfl.course.simulation.own_models import MAX_BYTES, store_own_models
from p2pfl.course.simulation.profile import Profile, profile_table, profiling
from p2pfl.course.simulation.report import report_entries
from p2pfl.course.simulation.run import Outcome, simulate
from p2pfl.course.trained_models.run_setup import first_file_hashes, simulated_again
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, require
from p2pfl.host.monitoring.words import counted
from p2pfl.journal.json_lines import object_of
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.learn.evaluation.fairness import spreads
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.node.events import CourseEnded, Event, UpdateMissing
from p2pfl.rounds.algorithm import Resumes
from p2pfl.rounds.client_metrics import ClientsEvaluated
from p2pfl.rounds.finish.events import ModelAgreed
from p2pfl.rounds.secure.cuts import SumDistorted
from p2pfl.sim.availability import Availability
from p2pfl.sim.report import Round, Unbalanced
from p2pfl.sim.world import Observer
from p2pfl.tables.vertical.matching import IdsEncrypted, RowsMatched
from p2pfl.terminal.console import Display, spread_table, table
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.help import HelpPage
from p2pfl.terminal.parser import last_value
from p2pfl.terminal.shared_options import WorldOptions

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute
    from p2pfl.course.status.simulated import LiveSimulation

__all__ = ["SimulateOptions", "WorldOptions", "simulate_command"]


_MAX_DISTORTIONS = 5  # warnings about one setting to print
_SHOWN_OF_FIRST = (ModelAgreed, IdsEncrypted, RowsMatched)
"""Events that are equal for all seats, and printed for seat 0 only or, with an elected leader, for the first."""
_HELP = HelpPage(
    "course.name course.rounds topology.family topology.n data.source data.label partition.scheme model.name "
    "train.epochs train.batch-size train.lr seed run resume live verbose json",
    script_usage="p2pfl simulate SCRIPT.py --nodes N",
)


@dataclass(frozen=True, slots=True)
class SimulateOptions(CourseOptions):
    """To simulate a script, see `p2pfl simulate SCRIPT.py --help`. The options below simulate a course file."""

    runs: Path = Path("runs")
    """Folder in which run folders are made."""
    run: str = ""
    """Name of the run folder; by default course, hash and date."""
    compute: ComputeOptions = field(default_factory=ComputeOptions)
    world: WorldOptions = field(default_factory=WorldOptions)
    checkpoint_every: int = bounded(0, least=0)
    """Write a checkpoint after every so many rounds; 0: never. All nodes pause at a checkpoint."""
    resume: bool = False
    """Resume a run from its last checkpoint. Give its run folder instead of the course file. With a higher
    --course.rounds, a run that has ended goes on."""
    keep_every: int = bounded(0, least=0)
    """Keep the model after every so many rounds, in the folder models of the run; 0: only the last one."""
    profile: bool = False
    """Show how much time training, messages and other work took. This makes the run about 3% slower."""
    track: tuple[TrackerName, ...] = ()
    """Experiment trackers that get the metrics: tensorboard, mlflow, wandb. Each reads its usual environment variables,
    such as MLFLOW_TRACKING_URI and WANDB_MODE; wandb is offline by default."""
    live: bool = False
    """Serve a page that shows the run as seat 0 sees it, and print its address."""
    live_listen: str = ":0"
    """The address of that page; by default a free port for this host only."""
    live_token: Path | None = None
    """A file with the token that other hosts need for that page; it is created if it does not exist."""
    live_round_seconds: float = bounded(3.0, least=0, most=3600)
    """With --live, a round takes at least so many real seconds; 0: full speed. The result stays the same."""
    verbose: bool = False
    """Print more details, and a table of the rounds."""
    compare_alone: Literal["auto", "always", "never"] = "auto"
    """After the run, train each site alone and all rows in one place, to show whether the sites have gained. auto: only
    if that takes a few seconds."""
    folds: int = 0
    """After the run, cross-validate it in so many folds of whole persons, or else of rows. Each fold of a series in
    data.timeline is a period, which is predicted from the earlier ones."""
    leave_site_out: bool = False
    """After the run, repeat it without each site, and measure on all rows of that site."""

    def __post_init__(self) -> None:
        check_bounds(self, "--")
        require(self.folds == 0 or self.folds > 1, f"--folds is {self.folds}; give 2 or more, such as 5")
        require(not (self.folds and self.leave_site_out), "--folds and --leave-site-out are both given; choose one")
        check_trackers(self.track)
        unused = "--live-listen and --live-token have no effect without --live; add it"
        require(self.live or (self.live_listen == ":0" and self.live_token is None), unused)
        remote = f"--live-listen is {self.live_listen}, but other hosts need a token; add --live-token FILE"
        require(self.live_token is not None or is_loopback(parse_address(self.live_listen).host), remote)


def simulate_command(arguments: list[str]) -> int:
    """Run the command. `arguments`: a course file and options. Returns the exit code."""
    with loading():  # the algorithm of the course
        options = parse_options(SimulateOptions, arguments, "p2pfl simulate", _HELP)
    if last_value("--seed", arguments) and not options.resume:
        options = replace(options, config=with_graph_seed(options.config))
    where = Path(arguments[0])
    if options.resume and (code := _tell_again(options, where)) is not None:
        return code
    make_reproducible()
    with profiling() if options.profile else nullcontext() as profile:
        return _run(options, where, profile, unnamed_data_notes(options.config, arguments))


def _prepared(options: SimulateOptions, where: Path) -> Setup:
    if not options.resume:
        check_new_run(options.config)
    setup = simulated_again(where, options.config) if options.resume else prepare(options.config)
    _check(options, setup)
    return setup


def _run(options: SimulateOptions, where: Path, profile: Profile | None, notes: list[str]) -> int:
    started = time.perf_counter()
    compute = make_compute(options.compute, auto=options.config.shape.kind.compute)
    check_end(options.config)
    start = _start(options, where)
    check_config(options.config, checkpoints=start.standing.every > 0)
    setup = _prepared(options, where)
    display = Display(as_json=options.json, total=options.config.course.rounds, verbose=options.verbose)
    missing = MissingLines(display.line)
    with (
        showing_long_rounds(display) as long_rounds,
        _started(compute, setup),
        _live(options, display) as live,
        _folder(options, where, start) as folder,
        tracked(folder.path, options.track, display.line),
        display,
    ):
        display.log_to(folder.log)
        if options.checkpoint_every and setup.algorithm.has_model:  # a resumed run needs the ids
            _keep_inputs(folder, setup)
        _show_start(display, setup, compute, start)
        display.lines(f"note: {note}" for note in notes)
        try:
            outcome = simulate(
                setup,
                compute,
                lambda done: _show_round(display, folder, done, setup, missing),
                _told(display, folder, missing, setup),
                start,
                lambda reached: reached.save(folder.path),
                learned=ModelKeeper(folder, setup.layout, options.keep_every).keep if options.keep_every else None,
                made=None if live is None else live.watcher(setup, folder),
            )
        except KeyboardInterrupt:
            display.line(f"interrupted; the rounds so far are in {folder.path}")
            if (folder.path / CHECKPOINT).exists():
                display.line(f"to resume from the last checkpoint: {command_line('simulate', folder.path, '--resume')}")
            raise
        outcome = replace(outcome, rounds=[*(Round(**row) for row in folder.earlier), *outcome.rounds])
        display.line(str(CourseEnded(outcome.end.standing.round, outcome.reason)))
        seconds = time.perf_counter() - started
        results: dict[str, Any] = report_entries(setup, outcome, seconds) | device_usage(compute, seconds)
        if profile is not None:
            results["profile"] = profile.entries()
        long_rounds.end_course()
        if not setup.algorithm.has_model:
            from p2pfl.course.verdict.of_tables import table_verdict  # noqa: PLC0415 - loads the engine for tables

            folder.inputs({WHOLE: ModelInputs(DataSchema(), spellings=setup.record.spellings)})
            results |= table_verdict(setup, results, options.compare_alone)
        elif len(outcome.params):  # roles of one's own may have no model
            _keep_models(display, folder, setup, outcome)
            results["verdict"] = _verdict(options, setup, compute, outcome)
        folder.report(results)
        if options.folds or options.leave_site_out:
            long_rounds.end_course(folds=True)
            _cross_validate(display, folder, setup, compute, results, options.folds)
        if reached := results["seconds_to_accuracy"]:
            display.detail("accuracy " + ", ".join(f"{level} after {at:.2f} s" for level, at in reached.items()))
    _show_end(display, outcome, results, folder)
    if (privacy := setup.report()) is not None:
        display.line(str(privacy))
    return _exit_code(display, outcome, folder)


def _check(options: SimulateOptions, setup: Setup) -> None:
    """Raise ConfigError for what cannot work, before the files of an earlier run with this name are deleted."""
    modelless = f"--keep-every is set, but {setup.algorithm.name} has no weights to keep; leave it out"
    require(setup.algorithm.has_model or not options.keep_every, modelless)
    if options.folds or options.leave_site_out:
        from p2pfl.course.simulation.folds import check_folds  # noqa: PLC0415 - few runs need it

        check_folds(setup, options.folds)
    Availability(options.config.availability, options.config.seed, setup.topology.n)


@contextmanager
def _started(compute: Compute, setup: Setup) -> Iterator[None]:
    if hasattr(compute, "start"):  # processes are forked, which must come before any threads
        variants = [setup] if setup.variants is None else setup.variants.different
        compute.start([thing for each in variants for thing in (each.model, each.dataset)])
    try:
        yield
    finally:
        asyncio.run(compute.close())


def _cross_validate(
    display: Display, folder: RunFolder, setup: Setup, compute: Compute, results: dict[str, Any], folds: int
) -> None:
    """Add the folds to the results and to their report."""
    from p2pfl.course.simulation.folds import cross_validation  # noqa: PLC0415 - few runs need it

    def step(name: str, done: Round) -> None:
        if done.round == 1:
            display.progress(f"cross-validation: training without {name}")
        display.step(done.round, f"without {name}, round {done.round}")

    try:
        results["cross_validation"] = cross_validation(setup, compute, results, folds, step)
    except KeyboardInterrupt:
        display.line(f"interrupted; the run is complete in {folder.path}, without its cross-validation")
        raise
    folder.report(results)


def _last_metrics(outcome: Outcome) -> dict[str, float]:
    return next((dict(done.metrics) for done in reversed(outcome.rounds) if done.metrics), {})


def _verdict(options: SimulateOptions, setup: Setup, compute: Compute, outcome: Outcome) -> dict[str, Any]:
    from p2pfl.course.verdict.judge import Judge  # noqa: PLC0415 - loads torch
    from p2pfl.course.verdict.last_round import common_test_rows  # noqa: PLC0415 - the same

    last = {} if outcome.divergence else _last_metrics(outcome)  # those of another model
    compare = "never" if outcome.divergence else options.compare_alone
    judge = Judge(setup, compute, outcome.params, last, compare, own=outcome.own, divergence=outcome.divergence)
    judge = replace(judge, rounds=outcome.end.standing.round, are_models_apart=outcome.are_models_apart)
    if setup.parts:
        judge = replace(judge, tested=common_test_rows(setup.dataset, outcome.end.roles[0][0]))
    return asyncio.run(judge.verdict())


def _exit_code(display: Display, outcome: Outcome, folder: RunFolder) -> int:
    """Print why the run has failed, or else the next command."""
    failures = failure_lines(outcome)
    display.lines(failures)
    if failures or (outcome.balance is not None and outcome.balance.broken):
        return Exit.FAILED
    display.line(f"next: {command_line('view', folder.path)}")
    return Exit.DONE


def show_course(display: Display, setup: Setup, course: str, compute: object, start: Checkpoint) -> None:
    """Print the words for a course that trains, with its examples and its model."""
    data = setup.dataset
    trained, tested = len(data.train_indices), len(data.test_indices)
    if setup.course_tests and setup.variants is None:  # `data` is that of the first site
        trained, tested = sum(map(len, setup.shards.values())), sum(map(len, setup.course_tests))
    elif data.items is not None:  # `data` only describes the ratings of the sites
        trained = sum(map(len, setup.shards.values()))
        tested = sum(len(shard.dataset.test_indices) for shard in setup.shards.values())
    parts = f"{trained:,} examples to train and {tested:,} to test"
    display.line(f"{course}; data {data.name}, {parts}")
    others = {each.dataset.name: each.dataset for each in (setup.variants.different if setup.variants else ())}
    for other in (each for name, each in others.items() if name != data.name and each.items is None):
        display.line(f"some seats have data {other.name}, {len(other.train_indices):,} examples to train")
    display.detail(f"{setup.topology!r}, {data!r}, {setup.model!r}")
    display.detail(f"training tier {setup.tier}, computed by {compute!r}")


def _show_start(display: Display, setup: Setup, compute: object, start: Checkpoint) -> None:
    config = setup.config
    course = f"{config.course.name} on {counted(setup.topology.n, 'node')} ({setup.graph_name})"
    if setup.kind.trains:
        show_course(display, setup, course, compute, start)
    else:
        rows = sum(map(len, setup.tables.values()))
        display.line(f"{course}; {counted(rows, 'row')} at {counted(len(setup.tables), 'site')}")
        display.detail(repr(setup.topology))
    display.lines(start_lines(setup))
    if start.standing.round:
        display.line(f"resuming after round {start.standing.round}")


@contextmanager
def _live(options: SimulateOptions, display: Display) -> Iterator[LiveSimulation | None]:
    """Serve the live page during the block, if the options ask for it."""
    if not options.live:
        yield None
        return
    from p2pfl.course.status.simulated import LiveSimulation  # noqa: PLC0415 - loads aiohttp

    where, seconds = parse_address(options.live_listen), options.live_round_seconds
    with LiveSimulation(where, options.runs, options.live_token, seconds) as live:
        display.line(f"live page {live.url}")
        display.row("live", url=live.url)
        if seconds:
            display.line(f"note: each round is slowed to {seconds:g} s; --live-round-seconds 0 gives full speed")
        yield live


def _keep_inputs(folder: RunFolder, setup: Setup) -> None:
    from p2pfl.course.trained_models.data_description import inputs_of  # noqa: PLC0415 - loads torch

    parts = inputs_of(setup)
    first = next(iter(parts))
    parts[first] = replace(parts[first], file_hashes=first_file_hashes(folder.path, setup.config))
    folder.inputs(parts)


def _keep_models(display: Display, folder: RunFolder, setup: Setup, outcome: Outcome) -> None:
    """Write the final model, and those of the seats that end with a model of their own, for `p2pfl predict`."""
    _keep_inputs(folder, setup)
    folder.model(setup.layout, outcome.params.numpy())
    folder.adapter(setup.model.module)
    if not outcome.divergence and _can_go_on(setup, outcome.end):
        outcome.end.save(folder.path)
    display.lines(store_own_models(folder, setup, outcome))


def _can_go_on(setup: Setup, end: Checkpoint) -> bool:
    """Whether a finished run stores its last state, so that it can be prolonged."""
    from torch import Tensor  # noqa: PLC0415 - a method on tables runs without it

    values = (value for states in end.roles.values() for state in states for value in state.values())
    size = sum(4 * value.numel() for value in values if isinstance(value, Tensor))
    if setup.parts or not end.roles or not setup.config.privacy.plain or size > MAX_BYTES:
        return False
    try:
        check_config(setup.config, checkpoints=True)
    except ConfigError:  # the algorithm has a state that is not stored
        return False
    return True


def _tell_again(options: SimulateOptions, where: Path) -> Exit | None:
    """Print the result of a run that has ended, if nothing was changed. Returns its exit code; None if it goes on."""
    results = object_of(where / REPORT)
    if not results or options.config != load_config(where, code=options.code):
        return None
    with Display(as_json=options.json, total=0) as display:
        display.row("report", **results, folder=str(where))
        divergence = results.get("divergence")
        can_go_on = "model_hash" in results and not divergence and (where / CHECKPOINT).exists()
        more = "; to go on, add --course.rounds with a higher number" * can_go_on
        display.line(f"this run has ended{more}")
        print_result(display, results)
        print_verdict(display, results)
        display.line(outcome_line(results))
        if divergence:
            display.line(f"FAILED: {divergence}")
    return Exit.FAILED if divergence else Exit.DONE


def _start(options: SimulateOptions, where: Path) -> Checkpoint:
    """The checkpoint at which the run begins. Raises ConfigError if --resume is impossible."""
    if not options.resume:
        return Checkpoint(RunTotals(every=options.checkpoint_every))
    instead = f"--resume needs the folder of a run, but {where} is none; write p2pfl simulate runs/NAME --resume"
    require(where.is_dir(), instead)
    stored, rounds = load_config(where, code=options.code), options.config.course.rounds
    longer = replace(stored, course=replace(stored.course, rounds=rounds))
    others = options.config != longer or options.checkpoint_every or options.run
    require(
        options.config.privacy.plain,
        "--resume does not work with noise, because a simulation does not store its privacy ledgers; start again",
    )
    require(
        not others,
        f"--resume continues the run in {where} unchanged; leave out all options that change the course or the run, "
        "except for --course.rounds",
    )
    algorithm = ALGORITHMS[stored.course.name]
    require(
        not algorithm.has_own_roles or any(issubclass(role, Resumes) for role in algorithm.roles),
        f"--resume: no role of {stored.course.name} saves its state; give it `state` and `resume`, and start again",
    )
    start = Checkpoint.load(where)
    done = start.standing.round
    require(done < rounds, f"{where} has run {done} rounds; to go on, write --course.rounds with a higher number")
    return start


def _folder(options: SimulateOptions, where: Path, start: Checkpoint) -> RunFolder:
    course, own = to_mapping(options.config), not options.resume or is_sealed(where)
    if options.resume:
        folder = RunFolder.reopen(where, start.standing.round, course)
    else:
        set_aside(options.runs, options.run)
        folder = RunFolder(options.runs, course, options.run)
    if own:
        seal_code(folder.path, course)
    return folder


def _show_round(display: Display, folder: RunFolder, done: Round, setup: Setup, missing: MissingLines) -> None:
    missing.sum_up()
    folder.metrics(**asdict(done))
    display.row("round", **asdict(done))
    shown = measured(done.metrics)
    if setup.kind.measures_rounds or display.verbose:
        display.progress(f"round {done.round:4d}  {done.virtual_seconds:10.2f} s  {done.bytes / 1e6:9.2f} MB  {shown}")
    for line in measured_by_group(done.metrics) if setup.variants is not None else ():
        display.progress(f"  of {line}")
    display.step(done.round, f"round {done.round}  {measured(done.metrics, 2)}")
    display.lines(round_lines(setup, done))


def _told(display: Display, folder: RunFolder, missing: MissingLines, setup: Setup) -> Observer:
    """Log and print events."""
    distortions: Counter[str] = Counter()  # by setting
    speakers: dict[type, int] = {}  # by kind of event
    has_metrics = setup.kind.measures_rounds
    elects = setup.config.shape.settings.is_elected

    def told(seconds: float, seat: int, event: Event) -> None:
        if isinstance(event, Unbalanced):
            folder.log(f"{seconds:.6f} {event}")
            display.line(f"{seconds:.2f} s  {event}")
            return
        if not only_counts_round(event, has_metrics=has_metrics) or display.verbose:
            folder.log(f"{seconds:.6f} seat {seat}: {event}")
        if isinstance(event, ClientsEvaluated):
            folder.clients(event.round, event.clients)
        if isinstance(event, UpdateMissing) and not missing.admits(event):
            return
        if isinstance(event, CourseEnded):
            missing.sum_up()
        if isinstance(event, SumDistorted):
            distortions[event.setting] += 1
        takes_over = isinstance(event, LeaderElected) and event.seat == seat and event.term > 1
        is_shown = takes_over or isinstance(event, SHOWN)
        if is_shown or (isinstance(event, SumDistorted) and distortions[event.setting] <= _MAX_DISTORTIONS):
            display.line(f"{seconds:.2f} s  seat {seat}: {event}")
        elif isinstance(event, _SHOWN_OF_FIRST) and seat == speakers.setdefault(type(event), seat if elects else 0):
            display.line(str(event))

    return told


def _show_end(display: Display, outcome: Outcome, results: dict[str, Any], folder: RunFolder) -> None:
    if "profile" in results:
        profiled = results.pop("profile")
        display.row("profile", **profiled)
        display.table(profile_table(profiled))
    display.row("report", **results, folder=str(folder.path))
    if display.verbose:
        names, rows = round_cells(outcome.rounds)
        shown = rows if len(rows) <= 12 else [*rows[:3], *rows[-8:]]
        display.table(table("report", ["round", "virtual s", "MB", *names], shown))
    found = spreads(outcome.rounds[-1].metrics if outcome.rounds else {})
    if any("std" in spread for spread in found.values()):
        display.table(spread_table(found))
    display.line(
        f"{outcome.virtual_seconds:.2f} virtual seconds in {results['seconds']:.2f} real ones, "
        f"{outcome.bytes / 1e6:.2f} MB"
    )
    display.lines(device_lines(results))
    if outcome.balance is not None:
        display.line(str(outcome.balance))
    print_outcome(display, results, _last_metrics(outcome), folder.path)
