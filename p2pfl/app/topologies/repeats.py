"""The two reasons for which a restarted script runs a round again, although that round has its mean.

Either the site's saved local state lacks the round, or the other sites need this one in a pooled call after the mean.
The script can get to that point only by training, so it trains, but that update is not sent.
"""

from __future__ import annotations

import numpy as np

from p2pfl.app.topologies.messages import ScriptPlace, ScriptStage
from p2pfl.app.topologies.program import CourseProgram
from p2pfl.app.topologies.record import RunHome
from p2pfl.app.topologies.trainings import SiteModel
from p2pfl.group.calls.departures import GRACE_SECONDS
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout

__all__ = ["UnendedRound", "ask_if_needed"]

_FILE = "unended-round"
_ROUND_BYTES = 8  # The file has the round's number in so many bytes, and then the model.


class UnendedRound:
    """The stored start of a round whose update may have left, but which the saved local state lacks.

    The local state is saved only when a round ends. A site that dies between its update and that point gets a later
    round from the course, and its optimizer would lack one training.
    """

    def __init__(self, home: RunHome, layout: TreeLayout) -> None:
        self._home = home
        self._layout = layout

    async def keep(self, round: int, start: TreeBytes) -> None:
        """Store the model with which a round has begun. Call it before the update leaves."""
        pieces = (each.data for each in self._layout.pieces(start))
        await self._home.disk.write(_FILE, round.to_bytes(_ROUND_BYTES), *pieces)

    def forget(self) -> None:
        """Delete the file. Call it once the round has ended for the local state too."""
        (self._home.path / _FILE).unlink(missing_ok=True)

    def start_before(self, rounds: int) -> SiteModel | None:
        """The stored start, if its round is among the first `rounds`. The course asks for any later round anyway."""
        kept = self._home.disk.read(_FILE) or b""
        if len(kept) != _ROUND_BYTES + self._layout.nbytes:
            return None
        round = int.from_bytes(kept[:_ROUND_BYTES])
        if round >= rounds:
            return None
        return SiteModel(np.frombuffer(kept, np.uint8, offset=_ROUND_BYTES).copy(), round)


async def ask_if_needed(program: CourseProgram, round: int) -> bool:
    """Ask the adder whether a pooled call after the mean of this round needs this site, and wait for the answer."""
    seat = program.seat
    report = program.report
    report.tell(place=ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True), joins=True)
    with seat.node.waiting(f"the other sites to end round {round + 1}"):
        while report.verdict is None:
            # `OwnReport._take` stores the verdict of `LoopReferee.recall_joiners` or `LoopReferee.decide`.
            await seat.until(lambda: report.verdict, GRACE_SECONDS)
            if not seat.node.peers:  # No verdict can come then, and nobody waits for this site.
                break
    return report.verdict == "repeat"
