"""Remembers what the server has given to a script, so that the site adds only with sites that have got the same.

A script computes its values from the global model and from earlier pooled results. A server that gave one site the
true ones, and all others zeros, would know the others' values, and read that site's from the sum. So a site signs a
claim about each with its keys, and no sum has two sites whose claims contradict each other; see sums/claims.py.

Honest sites miss rounds and results, so they compare only what both have got.
"""

from collections.abc import Awaitable, Callable
from typing import NamedTuple

import msgspec

from p2pfl.script.course_backend.run.messages import CallOutcome, ScriptPlace, ScriptStage
from p2pfl.sums.claims import claim, hashed

__all__ = ["GivenModel", "ReceivedClaims"]

_KEPT = 4  # results. Each travels to all members of each sum, and the next sum has usually compared it.
_KEPT_BEFORE_LOOP = 32  # A restart reads all of these again without any sum, and the list must fit into a message.


class GivenModel(NamedTuple):
    """A global model that the script has loaded."""

    rounds: int
    digest: Callable[[], Awaitable[str]]
    """Hashes it. That takes time, which a script without pooled calls need not spend."""


class ReceivedClaims:
    """The claims of one process. A restarted script gets its model and its results anew. There is no I/O here."""

    def __init__(self, *, needs_all_sites: bool) -> None:
        self.model: GivenModel | None = None
        """None before the loop, and while the sites have different models by design."""
        self._needs_all_sites = needs_all_sites
        # A lost mean repeats calls, so a place can get several answers. These are their hashes, the oldest first.
        self._answers: dict[ScriptPlace, list[bytes]] = {}

    def note_result(self, place: ScriptPlace, got: CallOutcome | None) -> None:
        """Take in what the script gets from its call at a place. None stands for an error."""
        # A late site may get a failure, or a later round's result, where others had a result. With all sites in each
        # sum, none is late, and the server must not evade the comparison by such an answer.
        is_late = got is None or (place.is_in_round and got.place != place)
        if is_late and not self._needs_all_sites:
            return
        answer = hashed(msgspec.json.encode(None if got is None else (got.call, got.content, got.ids)))
        answers = self._answers.setdefault(place, [])
        if answer not in answers[-1:]:
            answers.append(answer)
        if not self._needs_all_sites:
            self.forget_older()
        elif place.stage is ScriptStage.BEFORE:
            self.forget_older(_KEPT_BEFORE_LOOP)

    def forget_older(self, kept: int = _KEPT) -> None:
        """With all sites in each sum, call it only after a sum. Made-up rounds could push a result out otherwise."""
        self._answers = dict([*self._answers.items()][-kept:])

    def result_claims(self) -> bytes:
        """The claims for any masked sum. That of an update depends on the model already."""
        return b"".join(claim(msgspec.json.encode(place), b"".join(got)) for place, got in self._answers.items())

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
