"""The history of a run: its pooled numbers, and who was counted in each. There is no I/O here."""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from typing import NotRequired, TypedDict

import msgspec

from p2pfl.node.events import Trouble
from p2pfl.peer_protocol.calls.lineage import Stamp
from p2pfl.text import plain

__all__ = [
    "MEAN",
    "MOST_BYTES",
    "HistoryIncomplete",
    "MissedMeans",
    "PooledHistory",
    "PooledNumber",
    "PooledResult",
    "shown_name",
]

MEAN = "round.average"
"""The name of a round's mean in the history. Its value is the number of members in it."""
MOST_BYTES = 4 << 20
"""Of all results as lines of JSON. That is about 10,000 rounds of four members with a few numbers."""
_ENDLESS_BYTES = 1 << 18  # for those of an endless loop, about 1,000 rounds; a service must reach its size early
_OF_CHANGED_MODEL = " (changed model)"
_THINNED_SHARE = 0.8  # of those bytes at most, so that thinning is rare
_EXTREMES_SHARE = 0.4  # of MOST_BYTES, enough for 128 curves with names of 25 characters


class PooledNumber(TypedDict):
    """An entry of `Group.history`."""

    name: str
    value: float
    round: int | None
    loop: int | None
    step: int
    counted: list[str]
    changed_model: NotRequired[bool]


def shown_name(number: PooledNumber) -> str:
    """The name under which curves and reports show a number, so that none is taken for the final model's in error."""
    return number["name"] + _OF_CHANGED_MODEL if number.get("changed_model") else number["name"]


class MissedMeans(msgspec.Struct, frozen=True):
    """Counts the means of a loop that lack the site which keeps the history. It has no result of most of them."""

    site: str
    count: int


class PooledResult(msgspec.Struct, frozen=True, omit_defaults=True):
    """The single numbers in one committed sum."""

    step: int
    stage: int
    """See `Position.stage`."""
    round: int | None
    """From 1; None outside of rounds."""
    numbers: dict[str, int | float]
    counted: tuple[str, ...]
    absent: tuple[str, ...] = ()
    """The names of the members that are not in it."""
    stamp: Stamp | None = None
    """None for a result that no leader has stamped, as in a course."""
    is_of_changed_model: bool = False
    """Whether one of its sites had changed the shared weights since the end of the last loop."""
    is_endless: bool = False
    """Whether it is from a round of a loop without a count. Such results have a bound of their own."""
    missed: MissedMeans | None = None
    """With a round's mean: the count up to that round, unless it is 0."""

    @property
    def shown(self) -> dict[str, int | float]:
        """The numbers by their `shown_name`."""
        suffix = _OF_CHANGED_MODEL if self.is_of_changed_model else ""
        return {name + suffix: value for name, value in self.numbers.items()}

    @property
    def loop(self) -> int | None:
        """The number of its loop of rounds, from 1."""
        return None if self.round is None else (self.stage + 1) // 2

    @property
    def line(self) -> bytes:
        return msgspec.json.encode(self) + b"\n"


class PooledHistory:
    """Has each step once. Beyond its bound, the older half is thinned."""

    def __init__(self, results: Iterable[PooledResult] = ()) -> None:
        self.thinnings = 0
        self.on_drop: Callable[[int], None] = lambda step: None
        self._results: dict[int, PooledResult] = {}  # by step
        self._bytes: Counter[bool] = Counter()  # by `is_endless`
        self._followers: list[Callable[[PooledResult], None]] = []
        for result in results:
            self.add(result)

    def __contains__(self, step: int) -> bool:
        return step in self._results

    @property
    def results(self) -> list[PooledResult]:
        """In the order of their steps. Any thread may read them."""
        return [result for _, result in sorted(self._results.copy().items())]

    def numbers(self) -> list[PooledNumber]:
        """See `Group.history`. If a round was repeated, its last result of each name counts.

        So does that of a call before or after a loop, which each restart may make again.
        """
        results = self.results
        has_loops = any(result.stage for result in results)
        latest: dict[object, PooledNumber] = {}
        for each in results:
            for name, value in each.numbers.items():
                place = (each.stage, each.round if has_loops else each.step, name, each.is_of_changed_model)
                latest.pop(place, None)
                latest[place] = PooledNumber(
                    name=name, value=value, round=each.round, loop=each.loop, step=each.step, counted=[*each.counted]
                )
                if each.is_of_changed_model:
                    latest[place]["changed_model"] = True
        return list(latest.values())

    def follow(self, follower: Callable[[PooledResult], None]) -> None:
        """Give it all results, and from now on each new one."""
        for result in self.results:
            follower(result)
        self._followers.append(follower)

    def add(self, result: PooledResult) -> None:
        if result.step in self:
            return
        self._results[result.step] = result
        self._bytes[result.is_endless] += len(result.line)
        most = _ENDLESS_BYTES if result.is_endless else MOST_BYTES
        if self._bytes[result.is_endless] > most:
            self._thin(most, is_endless=result.is_endless)
        for follower in self._followers:
            follower(result)

    def drop(self, step: int) -> None:
        """Remove a result, so that its step can be added again."""
        if step in self:
            result = self._results.pop(step)
            self._bytes[result.is_endless] -= len(result.line)
            self.on_drop(step)

    def _thin(self, most: int, *, is_endless: bool) -> None:
        """Each call loses every second result on its own, so that a rare one keeps its share. Extremes stay."""
        results = [result for result in self.results if result.is_endless == is_endless]
        extremes = _extremes(results, _EXTREMES_SHARE * most)
        seen: Counter[object] = Counter()
        kept = []
        for place, result in enumerate(results):
            call = (result.stage, *result.numbers)
            seen[call] += 1
            if seen[call] % 2 or place >= len(results) // 2 or result.step in extremes:
                kept.append(result)
        kept.sort(key=lambda result: result.step in extremes)
        self._bytes[is_endless] = 0
        fitting = {step: result for step, result in self._results.items() if result.is_endless != is_endless}
        for result in reversed(kept):  # names with a counter never repeat, so their oldest must go
            if self._bytes[is_endless] + len(result.line) > _THINNED_SHARE * most:
                break
            self._bytes[is_endless] += len(result.line)
            fitting[result.step] = result
        self._results = fitting
        self.thinnings += 1


def _extremes(results: list[PooledResult], room: float) -> set[int]:
    """The steps with the lowest and the highest value of each curve, as far as they fit into so many bytes."""
    curves: defaultdict[tuple[int, str], dict[int, float]] = defaultdict(dict)
    for result in results:
        for name, value in result.numbers.items():
            curves[result.stage, name][result.step] = value
    sizes = {result.step: len(result.line) for result in results}
    steps: set[int] = set()
    for curve in sorted(curves.values(), key=len, reverse=True):
        new = {min(curve, key=curve.__getitem__), max(curve, key=curve.__getitem__)} - steps
        room -= sum(sizes[step] for step in new)
        if room < 0 or len(curve) == 1:  # a name with a counter is no curve
            break
        steps |= new
    return steps


@dataclass(frozen=True, slots=True)
class HistoryIncomplete(Trouble):
    """The history of the run lacks some numbers."""

    reason: str

    def __str__(self) -> str:
        return f"WARNING: the history of this run is incomplete: {plain(self.reason)}"
