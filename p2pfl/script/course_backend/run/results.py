"""The results that a node of a script's course knows: for `group.history`, for late sites, and for a restart."""

from collections.abc import Collection
from dataclasses import replace

import numpy as np

from p2pfl.bounds import ENDLESS
from p2pfl.errors import RemoteProtocolError
from p2pfl.node.node import Node
from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.history_file import HistoryFile, HistoryReader
from p2pfl.peer_protocol.status.pooled import MEAN, MissedMeans, PooledHistory, PooledResult
from p2pfl.script.backend.number_names import numbers_in
from p2pfl.script.course_backend.run.course import ScriptCourse
from p2pfl.script.course_backend.run.messages import CallOutcome, PooledCall, ScriptPlace, ScriptStage
from p2pfl.script.course_backend.run.record import RunHome, digest_of
from p2pfl.sums.exact.messages import bulk, bytes_of
from p2pfl.wire.tensor import Tensors

__all__ = ["ScriptResults", "outcomes_in", "packed", "unpacked"]

_RECENT = 64  # outcomes for sites that are some calls behind


class ScriptResults:
    """The folder has each result outside of rounds, and the latest one of each call within them."""

    def __init__(self, node: Node, home: RunHome, course: ScriptCourse) -> None:
        reader = HistoryReader(home.path)
        reader.update()
        self.history = PooledHistory(reader.history.results)
        self.curves = PooledCurves()
        self.history.follow(self.curves.add)
        self.step = max((each.step for each in self.history.results), default=0)
        self._home = home
        self._node = node
        self._course = course
        self._file = HistoryFile(home.path, self.history, is_equal=not reader.fault)
        self._means = {each.round for each in self.history.results if MEAN in each.numbers}
        self._recent: dict[ScriptPlace, CallOutcome] = {}

    def latest(self, place: ScriptPlace, call: PooledCall) -> CallOutcome | None:
        """The stored result of a call, which may be that of another round."""
        return self._home.read(_file_of(place, call), CallOutcome)

    def at(self, place: ScriptPlace, call: PooledCall) -> CallOutcome | None:
        found = self._recent.get(place) or self.latest(place, call)
        return found if found is not None and found.place == place else None

    def for_straggler(self, place: ScriptPlace, call: PooledCall) -> CallOutcome | None:
        """The result at a place. If that is forgotten, a later round's shows that the call must not be made again."""
        if (found := self.at(place, call)) is not None:
            return found
        latest = self.latest(place, call)
        if latest is not None and latest.place > place and latest.call.widened == call.widened:
            return latest
        return None

    async def keep(self, outcome: CallOutcome) -> None:
        place, call = outcome.place, outcome.call
        if not outcome.is_result or self.at(place, call) is not None:
            return
        if not outcome.is_provisional:
            await self._home.keep(_file_of(place, call), outcome)
        self._recent = dict([*self._recent.items(), (place, outcome)][-_RECENT:])
        if not outcome.seats:
            return
        content = np.frombuffer(outcome.content, np.uint8)
        numbers = numbers_in(call.layout, content, dict(call.curves))
        self._add(place, numbers, outcome.seats, outcome.absent, is_of_changed_model=outcome.is_of_changed_model)

    def note_mean(self, round: int, seats: Collection[int], absent: Collection[int], misses: int = 0) -> None:
        """`misses`: the number of means up to this one that lack this node's own site."""
        # The loop has gone on, so a call after it will describe another model.
        self._recent = {place: each for place, each in self._recent.items() if not each.is_provisional}
        missed = MissedMeans(self._names([self._home.facts.seat])[0], misses) if misses else None
        self._add(ScriptPlace(ScriptStage.LOOP, round), {MEAN: len(seats)}, seats, absent, missed=missed)

    def had_mean(self, round: int) -> bool:
        """Whether `note_mean` was given this round before a restart."""
        return round + 1 in self._means

    @property
    def last_mean(self) -> int:
        """The last round that `note_mean` was given before a restart, from 1; 0 if it was given none."""
        return max((round or 0 for round in self._means), default=0)

    def _add(
        self,
        place: ScriptPlace,
        numbers: dict[str, int | float],
        seats: Collection[int],
        absent: Collection[int],
        *,
        is_of_changed_model: bool = False,
        missed: MissedMeans | None = None,
    ) -> None:
        self.step += 1
        if numbers:
            round = place.round + 1 if place.is_in_round else None
            if place.is_after_loss:
                round = place.round + 2
            result = PooledResult(
                self.step,
                int(place.stage),
                round,
                numbers,
                counted=self._names(seats),
                absent=self._names(absent),
                is_of_changed_model=is_of_changed_model,
                is_endless=place.is_in_round and self._home.facts.rounds == ENDLESS,
                missed=missed,
            )
            self.history.add(result)
            self._file.add(result)

    def _names(self, seats: Collection[int]) -> tuple[str, ...]:
        return tuple(self._node.members.name_of_seat(seat) for seat in self._course.site_seats if seat in seats)

    def close(self) -> None:
        self._file.close()


def outcomes_in(home: RunHome) -> list[CallOutcome]:
    """All results that a run has stored. Raises JournalError."""
    stored = (home.read(file.name, CallOutcome) for file in sorted(home.path.glob("result-*.json")))
    return [outcome for outcome in stored if outcome is not None]


def packed(outcome: CallOutcome) -> tuple[CallOutcome, Tensors]:
    """An outcome and its content apart, since that may be too large for the head of a message."""
    return replace(outcome, content=b""), bulk(outcome.content)


def unpacked(outcome: CallOutcome, content: Tensors) -> CallOutcome:
    """The inverse of `packed`. Raises RemoteProtocolError."""
    whole = replace(outcome, content=bytes_of(content))
    is_sound = len(whole.content) == whole.call.layout.nbytes and len(whole.ids) == len(whole.seats)
    if whole.seats and not is_sound:
        raise RemoteProtocolError("the result of a call does not fit its pytree")
    return whole


def _file_of(place: ScriptPlace, call: PooledCall) -> str:
    """Within rounds, the name of a call does not count. It may have the round's number, and so a file for each."""
    known_by = None if place.is_in_round else call.widened
    return f"result-{digest_of(place.stage, place.is_after_mean, place.calls, known_by)}.json"
