"""The command `p2pfl fuzz`: runs a course under random faults, and finds the fewest faults that break it.

Each seed is one run on virtual time with a tiny model; see Trial. A failure can be repeated with its seed.
"""

import gc
import logging
import math
import os
import shlex
import signal
import time
from collections.abc import Collection, Iterator, Sequence
from contextvars import ContextVar
from dataclasses import dataclass, replace
from functools import partial
from itertools import repeat
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.cli.main import loading
from p2pfl.compute.daemons import spawning
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, is_course_file, load_config
from p2pfl.course.kinds import kind_of_algorithm
from p2pfl.course.message_flow.modules import load_module
from p2pfl.course.permission import refuse_code_from_elsewhere
from p2pfl.errors import ConfigError, require
from p2pfl.learn.arithmetic import make_reproducible
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.sim.faults.invariants import checked, checked_when_open, has_one_server
from p2pfl.sim.faults.nemesis import FAULTS, Fault, schedule, shrink
from p2pfl.sim.faults.sickness import RESTARTS, SICKNESS, WRONG_SLICES
from p2pfl.sim.faults.turnover import AMBUSHES, TURNOVER
from p2pfl.terminal.console import Display
from p2pfl.terminal.exit_codes import Exit
from p2pfl.terminal.options import Positional
from p2pfl.terminal.parser import parse
from p2pfl.terminal.shared_options import CodeOptions
from p2pfl.topology.families import AnySchedule, build
from p2pfl.topology.file import loads
from p2pfl.topology.graph import OPEN, Topology

if TYPE_CHECKING:
    from p2pfl.course.simulation.fault_trial import Trial
    from p2pfl.sim.faults.checkers import Violation

__all__ = ["Failure", "fuzz_command", "try_seed"]

_SEED = "P2PFL_SEED"
_PREFIX = "fuzzed."
# The seats by family, if --topologies gives no number
_SEATS = {"star": 5, "hierarchy": 7, "ring": 6, "regular": 8, "torus": 9, "full": 5}
_SOME_SEATS = 6
_MAX_SEATS = 32  # for the topology of a course file: thousands would take hours, and find no more
_MAX_LINES = 40  # of a failure's history to print


@dataclass(frozen=True, slots=True)
class Failure:
    """A seed under which the course violates an invariant."""

    seed: int
    violations: tuple[Violation, ...]
    faults: tuple[Fault, ...]
    """The smallest set of faults found that still breaks the course."""
    drawn: int
    """The number of faults that the seed has drawn."""
    history: tuple[str, ...]
    """The part of the history under these faults that may explain the failure."""

    def lines(self) -> Iterator[str]:
        """The text that describes the failure."""
        yield from (str(violation) for violation in self.violations)
        few = f"it breaks with {len(self.faults)} of this seed's {self.drawn} faults:"
        yield few if self.faults else "it fails without any fault:"
        yield from (f"    {fault}" for fault in self.faults)
        yield "history of the run:"
        yield from (f"    {line}" for line in self.history)


def try_seed(trial: Trial, kinds: Sequence[str], seed: int) -> Failure | None:
    """Run one seed. If it fails, repeat it with fewer faults until no fault can be left out."""
    faults = schedule(seed, trial.ground, kinds)
    found, history = trial.violations(seed, faults)
    if not found:
        return None
    broken = {violation.invariant for violation in found}

    def fails(fewer: Sequence[Fault]) -> bool:
        return not broken.isdisjoint(violation.invariant for violation in trial.violations(seed, fewer)[0])

    few = shrink(faults, fails)
    found, history = trial.violations(seed, few)
    culprits = [entry for violation in found for entry in violation.entries]
    shown = tuple(str(entry) for entry in history.around(culprits, _MAX_LINES))
    return Failure(seed, tuple(found), few, len(faults), shown)


@dataclass(frozen=True, slots=True)
class FuzzOptions(CodeOptions):
    """Run a course many times, each time with other random faults, and check that its invariants hold."""

    course: Positional[str]
    """A course file, the name of an algorithm, or a module with an Algorithm."""
    seeds: int = 200
    """The number of seeds to run, starting with 0."""
    seed: int | None = None
    """Run only this seed; the environment variable P2PFL_SEED does the same."""
    faults: str = ""
    """Kinds of faults, separated by commas: crash, vanish, cut, partition, oneway, delay, flip, repeat, disk, rot,
    clock, swizzle; with one server also raise, hang, crawl, nan, full, and if it is closed restart, wipe; with an
    elected one ambush, slice; in an open course join, leave, remove. By default all."""
    topologies: str = ""
    """Families and their seats, such as star:5,ring:6; by default the topology of the course."""
    invariants: str = ""
    """The invariants to check, such as I8,I11; by default all that apply."""
    seconds: float = 0.0
    """Start no more runs after this time; 0: no limit."""
    jobs: int = 1
    """The number of parallel processes."""

    def __post_init__(self) -> None:
        require(self.seeds >= 1, f"--seeds is {self.seeds}; it must be at least 1")
        require(self.jobs >= 1, f"--jobs is {self.jobs}; it must be at least 1")


def fuzz_command(arguments: list[str]) -> int:
    """Run the command. Returns the exit code; raises UserError."""
    options = parse(FuzzOptions, arguments, "p2pfl fuzz")
    if options.seed is None and (seed := os.environ.get(_SEED)):
        require(seed.isdecimal(), f"{_SEED} is {seed!r}; set it to a whole number, or unset it")
        options = replace(options, seed=int(seed))
    with loading():
        from p2pfl.course.simulation.fault_trial import settled_memory  # noqa: PLC0415 - loads torch
    trials, kinds = _subject(options)
    course, invariants, topologies = trials[0].course, trials[0].invariants, [trial.topology for trial in trials]
    seeds = range(options.seeds) if options.seed is None else range(options.seed, options.seed + 1)
    total, done, failed = len(seeds) * len(trials), 0, 0
    with settled_memory(), Display(as_json=False, total=total) as display:
        display.line(f"{course.name} on {', '.join(map(repr, topologies))}: {', '.join(invariants)} must hold")
        for trial, failure in _in_time(_attempts(trials, kinds, seeds, options), options.seconds):
            done, failed = done + 1, failed + (failure is not None)
            display.step(done, f"{failed} failed")
            if failure is not None:
                _show(display, failure, trial, options)
        display.line(f"{done} of {total} runs, of which {failed} failed")
    return Exit.FAILED if failed else Exit.DONE


def _subject(options: FuzzOptions) -> Subject:
    """Prepare this process, and make the trials that the options ask for. Raises ConfigError."""
    from p2pfl.course.hosting.hosted_world import HostedWorld  # noqa: PLC0415 - loads torch
    from p2pfl.course.simulation.fault_trial import Trial  # noqa: PLC0415 - loads torch
    from p2pfl.sim.faults.checkers import CHECKERS  # noqa: PLC0415 - loads torch

    make_reproducible()
    # Failing handlers are a part of the test, and not worth a log line.
    logging.getLogger("p2pfl").addHandler(logging.NullHandler())
    course, config, own = _course(options.course, options.code)
    trains = kind_of_algorithm(course).trains
    require(trains, f"{course.name} has no model, whose safety fuzz checks; name another algorithm")
    opening = config.topology if config.topology.open else None
    asked = _asked_faults(options.faults, course, config)
    require(opening is None or not options.topologies, "--topologies is given, but an open course has no fixed graph")
    settings, privacy, compress = config.course, config.privacy, config.compress
    holds = checked(course, settings, privacy, compress)
    holds = holds if opening is None else checked_when_open(holds)
    invariants = _names("--invariants", options.invariants, CHECKERS) or holds
    topologies = [_topology(text) for text in options.topologies.split(",")] if options.topologies else [own]
    trials = [
        Trial(
            course,
            settings,
            topology,
            invariants,
            metrics=config.metrics,
            privacy=privacy,
            compress=compress,
            opening=opening,
            hosts=HostedWorld,
        )
        for topology in topologies
    ]
    return trials, asked or trials[0].bears


def _asked_faults(given: str, course: Algorithm, config: Config[Any]) -> tuple[str, ...]:
    """The kinds that --faults names. Raises ConfigError for one that this course cannot have."""
    is_open, is_elected = config.topology.open, config.shape.settings.is_elected
    needs: list[tuple[Collection[str], bool, str]] = [
        (TURNOVER, is_open, "an open course; name a course file with topology.open = true"),
        ((*AMBUSHES, *WRONG_SLICES), is_elected, "an elected leader; name a course with course.coordinator = 'peers'"),
        ((*SICKNESS, *RESTARTS), has_one_server(course), f"one server with synchronous rounds, unlike {course.name}"),
        (RESTARTS, not is_open, "a closed course; use crash, leave and join"),
    ]
    asked = _names("--faults", given, {**FAULTS, **SICKNESS, **RESTARTS, **AMBUSHES, **WRONG_SLICES, **TURNOVER})
    for kind in asked:
        for kinds, is_met, what in needs:
            require(is_met or kind not in kinds, f"--faults has {kind}, which needs {what}")
    return asked


def _course(name: str, code: Sequence[str] = ()) -> tuple[Algorithm, Config[Any], AnySchedule]:
    """Find an algorithm by course file, name or module. Returns it with its settings and its default topology."""
    if is_course_file(name):
        config = load_config(Path(name), code=code)
        refuse_code_from_elsewhere(Path(name), config, code)
        course, spec = ALGORITHMS[config.course.name], config.topology
        if spec.file:
            return course, config, loads(spec.text).schedule
        if spec.open and course.traits is not None and not course.traits.server:
            return course, config, Topology(((),) * min(spec.n, _MAX_SEATS), family=OPEN)
        return course, config, build(spec.family or course.family, min(spec.n, _MAX_SEATS), **spec.parameters)
    course = ALGORITHMS[name] if name in ALGORITHMS else _course_of_module(name)
    return course, Config(course.settings()), _topology(course.family)


def _course_of_module(name: str) -> Algorithm:
    values = vars(load_module(name, _PREFIX)).values()
    courses = [value for value in values if isinstance(value, Algorithm) and value not in ALGORITHMS.values()]
    if len(courses) != 1:
        raise ConfigError(f"{name} defines {len(courses)} algorithms; give a module that defines exactly one Algorithm")
    return courses[0]


def _topology(text: str) -> AnySchedule:
    family, _, n = text.partition(":")
    require(not n or n.isdecimal(), f"--topologies has {text!r}; write a family and a number of seats, such as ring:6")
    return build(
        family, int(n) if n else _SEATS.get(family, _SOME_SEATS), **({"degree": 3} if family == "regular" else {})
    )


def _names(option: str, given: str, known: Collection[str]) -> tuple[str, ...]:
    names = tuple(given.split(",")) if given else ()
    for name in names:
        require(name in known, f"{option} has {name!r}; choose from {', '.join(known)}")
    return names


Attempt = tuple["Trial", Failure | None]
Subject = tuple[Sequence["Trial"], Sequence[str]]  # the trials, and the kinds of faults
_SUBJECT: ContextVar[Subject] = ContextVar("subject")  # what a worker process runs


def _attempts(
    trials: Sequence[Trial], kinds: Sequence[str], seeds: Sequence[int], options: FuzzOptions
) -> Iterator[Attempt]:
    """Run each trial with each seed, in order."""
    if options.jobs == 1:
        yield from ((trial, try_seed(trial, kinds, seed)) for trial in trials for seed in seeds)
        return
    from concurrent.futures import ProcessPoolExecutor  # noqa: PLC0415 - only --jobs needs it

    with spawning() as spawn:
        pool = ProcessPoolExecutor(options.jobs, spawn, _begin, (options,))
    with pool:
        for number, trial in enumerate(trials):
            with spawning():  # the pool starts its processes when it gets work
                failures = pool.map(partial(_try_subject, number), seeds, chunksize=4)
            yield from zip(repeat(trial), failures)


def _begin(options: FuzzOptions) -> None:
    """Prepare a worker process. It loads the course itself, because a user's algorithm may not be picklable."""
    _SUBJECT.set(_subject(options))
    gc.freeze()
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # drops a Ctrl-C from the time of loading; the parent has answered it
    signal.pthread_sigmask(signal.SIG_UNBLOCK, {signal.SIGINT})
    signal.signal(signal.SIGINT, signal.default_int_handler)  # from now on it ends a run, even an endless one


def _try_subject(number: int, seed: int) -> Failure | None:
    trials, kinds = _SUBJECT.get()
    return try_seed(trials[number], kinds, seed)


def _in_time(attempts: Iterator[Attempt], seconds: float) -> Iterator[Attempt]:
    """Stop taking attempts after so many seconds; 0: take all."""
    end = time.monotonic() + (seconds or math.inf)
    while time.monotonic() < end and (attempt := next(attempts, None)) is not None:
        yield attempt


def _show(display: Display, failure: Failure, trial: Trial, options: FuzzOptions) -> None:
    display.line(f"\n{_SEED}={failure.seed} fails on {trial.topology!r}")
    display.lines(failure.lines(), "  ")
    words = ["p2pfl", "fuzz", options.course]
    words += ["--topologies", f"{trial.topology.family}:{trial.n}"] if options.topologies else []
    words += ["--faults", options.faults] if options.faults else []
    words += ["--invariants", options.invariants] if options.invariants else []
    words += ["--code", *options.code] if options.code else []
    display.line(f"  to repeat it: {_SEED}={failure.seed} {shlex.join(words)}\n")
