"""The curves of a run's pooled numbers, for a status. Their memory and time do not grow with the rounds."""

from collections import Counter, defaultdict
from itertools import groupby
from operator import attrgetter

from p2pfl.host.monitoring.seat_history import SeatHistory
from p2pfl.host.monitoring.status import CountedMember, PooledCurve, PooledLoop, PooledPoint
from p2pfl.host.monitoring.words import listed
from p2pfl.peer_protocol.status.pooled import MEAN, PooledResult

__all__ = ["PooledCurves"]

_MOST_POINTS = 240  # of a curve, which the live page gets each second
_MOST_CURVES = 200  # of a loop; names with a counter would add one in each round
_MOST_LOOPS = 16
_NAMED = 5  # absent members of a point


class PooledCurves:
    """Collects results in the order of their steps."""

    def __init__(self) -> None:
        self.missing: Counter[str] = Counter()
        """The updates that means have lacked, by cause. `add` cannot count them: it gets old results too."""
        self._loops: dict[int, _LoopCurves] = {}
        self._outside = _LoopCurves()

    def add(self, result: PooledResult) -> None:
        if result.loop is None:
            self._outside.add(result, result.step, is_mean=True)
            return
        self._loops.setdefault(result.loop, _LoopCurves()).add(
            result, result.round or 0, is_mean=MEAN in result.numbers
        )
        if len(self._loops) > _MOST_LOOPS:
            del self._loops[min(self._loops)]

    def shown(self, models: str = "") -> list[PooledLoop]:
        """The latest loop first, and the calls outside of rounds last. `models`: see `PooledLoop`."""
        shown = [curves.shown(loop, models) for loop, curves in sorted(self._loops.items(), reverse=True)]
        return [*shown, self._outside.shown(None, "")] if self._outside.last else shown


class _LoopCurves:
    def __init__(self) -> None:
        self.last = 0
        self._curves: dict[str, _Curve] = {}  # the one that was changed last comes last
        self._members: defaultdict[str, SeatHistory] = defaultdict(SeatHistory)
        self._last_mean = 0
        self._own = ""  # the name of the site that keeps the history, once it has missed a mean
        self._own_misses = 0  # those that are noted

    def add(self, result: PooledResult, round: int, *, is_mean: bool) -> None:
        self.last = max(self.last, round)
        if is_mean:
            self._note_unseen(result, round)
            for name in (*result.counted, *result.absent):
                self._members[name].note(round, came=name not in result.absent)
            self._last_mean = max(self._last_mean, round)
        without = listed(result.absent, _NAMED)
        for name, value in result.shown.items():
            self._curves[name] = self._curves.pop(name, _Curve())
            self._curves[name].add(PooledPoint(round, value, without))
            if len(self._curves) > _MOST_CURVES:
                del self._curves[next(iter(self._curves))]

    def _note_unseen(self, result: PooledResult, round: int) -> None:
        """Note the means before this one that the site has missed without getting their results.

        A hole in the history proves nothing: it may be thinned, or the site was killed after it had sent its update.
        """
        if result.missed is None:
            return
        self._own = result.missed.site
        if result.is_endless and not self._last_mean:  # older rounds are forgotten, or were before the site came
            self._own_misses = result.missed.count
            return
        is_absent = self._own in result.absent
        unseen = result.missed.count - self._own_misses - is_absent
        first = max(round - unseen, self._last_mean + 1)
        if first < round:
            self._members[self._own].note_range(first, round - 1, came=False)
        self._own_misses += max(0, round - first) + is_absent

    def shown(self, loop: int | None, models: str) -> PooledLoop:
        names = sorted(self._curves, key=lambda name: (name == MEAN, "loss" not in name.lower(), name))
        curves = [PooledCurve(name, self._curves[name].points) for name in names]
        members = [CountedMember(name, [*each.took_part], [*each.missed]) for name, each in self._members.items()]
        gaps = next((member.missed for member in members if member.name == self._own), [])
        return PooledLoop(loop, self.last, curves, sorted(members, key=attrgetter("name")), models, gaps)


class _Curve:
    """A long curve keeps the lowest and the highest point of each stretch of rounds, so that a jump stays visible."""

    def __init__(self) -> None:
        self._points: dict[int, PooledPoint] = {}
        self._stretch = 1

    @property
    def points(self) -> list[PooledPoint]:
        return [point for _, point in sorted(self._points.items())]

    def add(self, point: PooledPoint) -> None:
        self._points[point.round] = point
        if len(self._points) <= _MOST_POINTS:
            return
        points = self.points
        while points[-1].round - points[0].round > self._stretch * _MOST_POINTS // 3:
            self._stretch *= 2
        kept = [points[0], points[-1]]
        for _, stretch in groupby(points, lambda each: each.round // self._stretch):
            by_value = sorted(stretch, key=attrgetter("value"))
            kept += by_value[0], by_value[-1]
        self._points = {each.round: each for each in kept}
