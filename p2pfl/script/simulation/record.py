"""Collects what the members of a simulated group do: their bytes, their training and their results."""

import asyncio
import logging
import math
import sys
from collections import Counter, defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from msgspec.structs import replace

from p2pfl.course.runs.rehearsals import SimulatedSite
from p2pfl.host.launched import coordinator_name, site_name
from p2pfl.peer_protocol.status.pooled import MEAN, PooledHistory, PooledNumber, PooledResult
from p2pfl.sums.absences.notices import SiteAwaited
from p2pfl.text import log_line, log_note

__all__ = ["CourseRun", "GroupRecord", "RoundModels", "RoundPlace", "SiteRecord", "drop_advice", "node_name"]

_ECHO_SECONDS = 60.0  # in which all members notice the same thing


def node_name(index: int) -> str:
    """A node without a script has the index -1 - its seat."""
    return site_name(index) if index >= 0 else coordinator_name(-1 - index)


def drop_advice(record: logging.LogRecord) -> None:
    """Take the ways on out of the line about a missing site. Nobody can act on them, and each site has its own."""
    match record.args:
        case (SiteAwaited() as awaited,):
            record.args = (awaited.sentence.partition(f" {awaited.advice}")[0],)


class CourseRun(NamedTuple):
    """The options of the scripts' `Group` that their server needs."""

    name: str
    folder: str
    masked: bool


class RoundPlace(NamedTuple):
    """A round of a script. Both numbers count from 1, and the loops over all of the script's runs."""

    loop: int
    round: int


class RoundModels(NamedTuple):
    """A site's part in a round: the hashes of its model before and after the training, and its weight."""

    start: str
    trained: str
    weight: float


@dataclass(slots=True, eq=False)
class SiteRecord:
    """One member, over all starts of its script."""

    index: int
    sent_bytes: int = 0
    training_seconds: float = 0.0
    trains_until: float = 0.0
    optimizer_steps: int = 0
    starts: int = 0
    started_for: set[CourseRun | None] = field(default_factory=set)
    """A server is started anew for each run of the script, which is no restart. A site has only None."""
    ended_at: float | None = None
    """The virtual time at which its script has come to its end."""
    result: object = None
    """What its function has returned."""
    first_weight: float | None = None
    """That of its first mean of a model."""
    weights: dict[int, float | None] = field(default_factory=dict)
    """Its weight in each step of its last run; None in a sum."""
    folder: str = ""
    """That of its last run, within the folder of the simulation."""
    reached: tuple[int, int] = (0, 0)
    """The number of that run, and of its last step."""
    first_models: list[str] = field(default_factory=list)
    """The hashes of its model before and after a first training."""
    written_files: set[str] = field(default_factory=set)
    read_files: dict[str, bool] = field(default_factory=dict)
    """For each, whether this member had written it before."""
    kills_due: set[RoundPlace] = field(default_factory=set)
    """In a restart check: the rounds in which it has yet to be killed."""

    @property
    def name(self) -> str:
        return node_name(self.index)

    @property
    def restarts(self) -> int:
        return self.starts - len(self.started_for)


class GroupRecord:
    """All members. A script may make several runs, one after the other.

    Members call the methods that take a site through `ScriptStart.tell`, also from other processes.
    """

    def __init__(self, name: str, indices: Sequence[int], on_mean: Callable[[GroupRecord], object]) -> None:
        """`name`: "together", or that of a baseline or a check. `on_mean`: is called after each new mean of models."""
        self.name = name
        self.is_shown = name == "together"
        self.sites = [SiteRecord(index) for index in indices]
        self.coordinators: list[SiteRecord] = []
        self.on_course: Callable[[CourseRun], None] = lambda run: None
        self.on_kill_due: Callable[[SiteRecord], None] = lambda site: None
        self.models: dict[RoundPlace, dict[str, RoundModels]] = {}
        """In a restart check: those of each site, by its name."""
        self.costs: dict[int, tuple[float, int]] = {}
        """See `Rehearsal.costs`."""
        self.longest_training = 0.0
        self.progressed_at = 0.0
        """The virtual time at which a member has last got a result."""
        self.planned_means = 0
        """The number of the means at the end of the present loop of rounds."""
        self._on_mean = on_mean
        self._warned_at: dict[str, float] = {}
        self._histories: defaultdict[str, PooledHistory] = defaultdict(PooledHistory)  # by run, in their order
        self._means: dict[tuple[str, int], Sequence[str]] = {}  # the names in each mean of models, by run and step
        self._shared: dict[tuple[object, ...], PooledResult] = {}  # see `note_own_result`

    @property
    def means(self) -> int:
        return len(self._means)

    @property
    def history(self) -> list[PooledNumber]:
        """That of the last run, from all members."""
        if self._shared:
            last = next(reversed(self._histories))
            return PooledHistory(result for (run, *_), result in self._shared.items() if run == last).numbers()
        return next(reversed(self._histories.values()), PooledHistory()).numbers()

    def note_step(self, site: SiteRecord, run: str, step: int) -> None:
        """Note that a member has got so far in a run."""
        self._histories.setdefault(run, PooledHistory())
        site.reached = (list(self._histories).index(run) + 1, step)
        self.progressed_at = asyncio.get_running_loop().time()

    def note_result(self, site: SiteRecord, run: str, result: PooledResult) -> None:
        if result.step not in self._histories[run]:
            self._note_cost(result)
        self._histories[run].add(result)
        if MEAN in result.numbers:
            self.note_mean(site, run, result.step, result.counted)

    def note_course(self, site: SiteRecord, run: CourseRun) -> None:
        self.on_course(run)

    def note_own_result(self, site: SiteRecord, run: str, result: PooledResult) -> None:
        """In a course, each member counts its own steps, and may know only a part of the sites in a round."""
        key = (run, result.stage, result.round, *result.shown)
        if key not in self._shared:
            self._note_cost(result)
        known = self._shared.setdefault(key, replace(result, step=len(self._shared) + 1))
        if MEAN in result.numbers:
            counted = tuple(sorted({*known.counted, *result.counted}))
            self._shared[key] = replace(known, counted=counted, numbers={MEAN: len(counted)})
            self.note_mean(site, run, known.step, counted)
            self._means[run, known.step] = counted

    def _note_cost(self, result: PooledResult) -> None:
        if result.round is not None:
            sent = sum(each.sent_bytes for each in (*self.sites, *self.coordinators))
            self.costs[result.round] = asyncio.get_running_loop().time(), sent

    def note_mean(self, site: SiteRecord, run: str, step: int, counted: Sequence[str]) -> None:
        if (run, step) not in self._means:
            self._means[run, step] = counted
            self.progressed_at = asyncio.get_running_loop().time()
            self._on_mean(self)

    def note_admission(self, site: SiteRecord, folder: str) -> None:
        site.folder = folder
        site.weights = {}

    def note_weight(self, site: SiteRecord, step: int, weight: float | None) -> None:
        site.weights[step] = weight

    def note_loop(self, site: SiteRecord, rounds_left: int) -> None:
        self.planned_means = self.means + rounds_left

    def note_model(self, site: SiteRecord, digest: str) -> None:
        site.first_models.append(digest)

    def note_round(self, site: SiteRecord, place: RoundPlace, models: RoundModels) -> None:
        """The first one counts. A restarted site may run a finished round again, to reach a call behind its mean."""
        self.models.setdefault(place, {}).setdefault(site.name, models)

    def note_kill_due(self, site: SiteRecord, place: RoundPlace) -> None:
        site.kills_due.remove(place)
        self.on_kill_due(site)

    def note_training(self, site: SiteRecord, weight: float, optimizer_steps: int) -> None:
        site.optimizer_steps += optimizer_steps
        if site.first_weight is None:
            site.first_weight = weight

    def note_work(self, site: SiteRecord, seconds: float) -> None:
        """Note that a member begins to train or sleep for so long."""
        self.longest_training = max(self.longest_training, seconds)
        site.training_seconds += seconds
        site.trains_until = asyncio.get_running_loop().time() + seconds

    def note_work_cut(self, site: SiteRecord) -> None:
        site.training_seconds -= max(0.0, site.trains_until - asyncio.get_running_loop().time())
        site.trains_until = 0.0

    def note_file(self, site: SiteRecord, path: str, is_written: bool) -> None:
        if is_written:
            site.written_files.add(path)
        else:
            site.read_files.setdefault(sys.intern(path), path in site.written_files)

    def note_warning(self, site: SiteRecord, level: int, text: str) -> None:
        if self.is_shown and self.is_news(text, asyncio.get_running_loop().time()):
            label = site.index if site.index >= 0 else site.name
            log = logging.getLogger("p2pfl.events")
            if level == logging.INFO:
                log_note(log, f"[{label}] {text}")
            else:
                log_line(log, level, f"[{label}] {text}")

    def is_news(self, warning: str, now: float) -> bool:
        """False if another member has just given a warning in the same words."""
        before = self._warned_at.get(warning, -math.inf)
        self._warned_at[warning] = now
        return now - before > _ECHO_SECONDS

    def summaries(self) -> list[SimulatedSite]:
        counts = Counter(name for counted in self._means.values() for name in counted)
        return [
            SimulatedSite(
                name=site.name,
                sent_bytes=site.sent_bytes,
                training_seconds=site.training_seconds,
                counted=counts[site.name],
                restarts=site.restarts,
                has_ended=site.ended_at is not None,
            )
            for site in self.sites
        ]
