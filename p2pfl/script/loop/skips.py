"""Decides which values of a site count as the weight 0, and paces a round whose mean waits for that site.

An endless loop serves for months, so a bad batch must cost it a pause, and never the run. A loop with a count raises
for the same mistakes, since its user is there to mend them.
"""

import asyncio
import math
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, NamedTuple

from p2pfl.errors import InvalidTree, PolicyError, RoundsAbandoned
from p2pfl.host.monitoring.health import HealthChanged
from p2pfl.node.events import Note, Trouble
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.peer_protocol.calls.history import abandoned, abandoned_as_quiet
from p2pfl.script.backend.interface import GlobalModel, LoopBackend, RoundMean
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import FLOATS, TreeBytes, TreeLayout
from p2pfl.sums.trees.values import TreeAddend, check_values, has_infinity, largest_change
from p2pfl.system.offload import offload

__all__ = ["RoundEnd", "RoundSkips", "UpdateSkipped"]

_FIRST_PAUSE_SECONDS = 1.0
_LONGEST_PAUSE_SECONDS = 30.0  # rows that arrive after a quiet night wait no longer than this
_MOST_BAD_UPDATES = 3  # in a row; fewer may be bad luck, and a restart would not mend those


@dataclass(frozen=True, slots=True)
class UpdateSkipped(Trouble):
    """An endless loop drops a bad update of this site. Further ones follow in silence, until one was good."""

    round: int
    """Counts from 1."""
    problem: str

    def __str__(self) -> str:
        return f"WARNING: this site skips round {self.round}, and undoes its training: {self.problem}"


class RoundEnd(NamedTuple):
    """The outcome of `round.average`, which all ranks of a site get."""

    is_counted: bool
    is_skipped: bool
    is_deferred: bool = False
    is_bad: bool = False
    """Whether the training has gone wrong, and may have spoilt the local state too."""
    has_mean: bool = False


class RoundSkips:
    """The skipped rounds of one loop, at the rank that has the node."""

    def __init__(self, backend: LoopBackend, settings: LoopSettings) -> None:
        self._backend = backend
        self._checks = backend.checks
        self._is_endless = settings.is_endless
        self._count = settings.count
        self._bad_updates = 0  # since the last good one
        self._withdrawals = 0  # since the last update that was counted
        self._is_failing = False
        self._has_told_of_value = False
        self._deferred: int | None = None  # the last round that was deferred; the next three are about it
        self._since = 0.0
        self._seconds = 0.0  # between its first and its latest deferral
        self._pause_seconds = _FIRST_PAUSE_SECONDS
        if self._is_endless:  # an earlier loop of this group may have ended
            backend.node.emit(HealthChanged(""))

    # -- values that cannot be added ---------------------------------------------------------------------------------

    async def is_bad_update(self, read: Callable[[], FlatTree[Any]], weight: float, start: GlobalModel) -> bool:
        """Whether an endless loop drops this trained model."""
        if not (self._is_endless and weight):
            return False
        own = _readable(read)
        if own is None or own.layout.digest != self._backend.form.layout.digest:
            return False  # no batch causes that, and the mean raises for it
        content = own.lent or own.content
        try:
            await offload(own.layout.numel, _check_finite, own.layout, TreeAddend(content, weight), start.content)
            is_doubtful = self._checks.check_size(content, start.content, start.rounds)
        except (InvalidTree, PolicyError) as error:
            self._count_bad_update(start.rounds, str(error))
            return True
        if not is_doubtful:
            self._bad_updates = 0
            self._tell_health()
        return is_doubtful

    def _count_bad_update(self, round: int, problem: str) -> None:
        self._bad_updates += 1
        if self._bad_updates == 1:
            self._backend.node.emit(UpdateSkipped(round + 1, problem))
        self._tell_health()

    def _tell_health(self) -> None:
        is_failing = self._is_endless and max(self._bad_updates, self._withdrawals) >= _MOST_BAD_UPDATES
        if is_failing != self._is_failing:
            self._is_failing = is_failing
            self._backend.node.emit(HealthChanged("this site keeps skipping bad updates" if is_failing else ""))

    def allowed_weight(self, weight: float) -> float:
        """0 in an endless loop if the site's policy asks for more rows. A quiet round must not end that loop."""
        if self._is_endless and self._backend.noise.rows.holds_back(weight):
            return 0.0
        return weight

    def weight_of_call(self, read: Callable[[], FlatTree[Any]], weight: float) -> float:
        """The weight with which a pooled value is added."""
        own = _readable(read) if self._is_endless and weight else None
        if own is None or _is_finite(own.layout, TreeAddend(own.lent or own.content, weight)):
            return self.allowed_weight(weight)
        if not self._has_told_of_value:
            self._has_told_of_value = True
            self._backend.node.emit(Note("a pooled value of this site is not finite; such values get the weight 0"))
        return 0.0

    # -- a round that waits for this site ----------------------------------------------------------------------------

    def note_mean(self, round: int, mean: RoundMean) -> None:
        self._withdrawals = 0 if mean.is_counted else self._withdrawals + mean.is_withdrawn
        self._tell_health()
        if not mean.is_deferred:
            return
        now = asyncio.get_running_loop().time()
        if round != self._deferred:
            self._deferred = round
            self._since = now
            self._pause_seconds = _FIRST_PAUSE_SECONDS
        self._seconds = now - self._since

    async def pause(self, round: int) -> None:
        """Wait before a deferred round is given again. Raises RoundsAbandoned at the limit of a loop with a count."""
        limit = math.inf if self._is_endless else max(GRACE_SECONDS, self._backend.patience)
        if self._seconds >= limit:
            raise self._abandoned(round)
        seconds = min(self._pause_seconds, max(limit - self._seconds, _FIRST_PAUSE_SECONDS))
        self._pause_seconds = min(2 * self._pause_seconds, _LONGEST_PAUSE_SECONDS)
        await self._backend.pause(seconds)

    def _abandoned(self, round: int) -> RoundsAbandoned:
        exchange = exchange_of(self._backend.node)
        if exchange is None or exchange.rule.has_consented:
            return abandoned(round, self._count, "weights")
        return abandoned_as_quiet(round, self._count)


def _readable(read: Callable[[], FlatTree[Any]]) -> FlatTree[Any] | None:
    """None for a tree that is invalid whatever its numbers are. Its call raises for that, so that the others hear."""
    try:
        return read()
    except InvalidTree:
        return None


def _check_finite(layout: TreeLayout, own: TreeAddend, start: TreeBytes) -> None:
    """Raises InvalidTree. `check_values` passes -inf, which a mean can hold only in a mask that never changes."""
    check_values(layout, own)
    for at, (leaf, entries) in enumerate(layout.views(own.content)):
        if leaf.dtype in FLOATS and largest_change(entries, layout.entries(start, at), leaf) == math.inf:
            raise InvalidTree(f"{leaf.name} has infinite numbers; check this site's data, and its learning rate")


def _is_finite(layout: TreeLayout, value: TreeAddend) -> bool:
    try:
        check_values(layout, value)
    except InvalidTree:
        return False
    return not any(has_infinity(entries, leaf) for leaf, entries in layout.views(value.content))
