"""Remembers what the server has given to a script, so that the site adds only with sites that have got the same.

A script computes its values from the global model and from earlier pooled results. A server that gave one site the
true ones, and all others zeros, would know the others' values, and read that site's from the sum. So a site signs a
claim about each with its keys, and no sum has two sites whose claims contradict each other; see sums/claims.py.

Honest sites miss rounds and results, so they compare only what both have got.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import msgspec

from p2pfl.app.topologies.messages import CallOutcome, ScriptPlace, ScriptStage
from p2pfl.sums.claims import claim, hashed

__all__ = ["GivenModel", "Received"]

_KEPT_ROUNDS = 2  # The results of the present round, and those of the last one, which no sum may have followed yet.


class GivenModel(NamedTuple):
    """A global model that the script has loaded."""

    rounds: int
    digest: Callable[[], Awaitable[str]]
    """Hashes it. That takes time, which a script without pooled calls need not spend."""


class _Results(NamedTuple):
    """All results of one round, or of the stage before or after the loop."""

    places: bytes = b""
    contents: bytes = b""
    """For these two: a hash that takes in one result after the other."""


class Received:
    """The claims of one process. A restarted script gets its model and its results anew. There is no I/O here."""

    def __init__(self, *, needs_all_sites: bool) -> None:
        self.model: GivenModel | None = None
        """None before the loop, and while the sites have different models by design."""
        self._needs_all_sites = needs_all_sites
        self._results: dict[tuple[ScriptStage, int], _Results] = {}
        self._last: ScriptPlace | None = None

    def note_result(self, place: ScriptPlace, outcome: CallOutcome) -> None:
        """Take in the server's answer to the call at a place."""
        if self._last is not None and place <= self._last:  # After a lost mean, a script repeats the last calls.
            return
        is_late = not outcome.seats or (place.is_in_round and outcome.place != place)
        # A late site may get a failure, or a later round's result, where others had a result. With all sites in each
        # sum, none is late, and the server must not evade the comparison by such an answer.
        if is_late and not self._needs_all_sites:
            return
        self._last = place
        told = (outcome.call, outcome.content, outcome.ids, outcome.unnamed_before) if outcome.seats else None
        before = self._results.get((place.stage, place.round), _Results())
        places = hashed(before.places + msgspec.json.encode(place))
        contents = hashed(before.contents + msgspec.json.encode(told))
        self._results[place.stage, place.round] = _Results(places, contents)
        if not self._needs_all_sites:
            self.forget_older_rounds()

    def forget_older_rounds(self) -> None:
        """With all sites in each sum, call it only after a sum. Made-up rounds could push a result out otherwise."""
        rounds = [key for key in self._results if key[0] is ScriptStage.LOOP]
        for key in rounds[:-_KEPT_ROUNDS]:
            del self._results[key]

    def result_claims(self) -> bytes:
        """The claims for any masked sum. That of an update depends on the model already."""
        return b"".join(claim(each.places, each.contents) for each in self._results.values())

    async def model_claim(self, *, has_left_loop: bool) -> bytes:
        """The further claim for a pooled call; empty if there is none.

        `has_left_loop`: whether the script has left early by its own choice, and so may have an older model.
        """
        if self.model is None:
            return b""
        subject = "the model"
        if has_left_loop and not self._needs_all_sites:
            subject += f" of those that have left after {self.model.rounds} rounds"
        return claim(subject.encode(), (await self.model.digest()).encode())
