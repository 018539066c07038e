"""The two reasons for which a restarted script runs a round again, although that round has its mean.

Either the site's saved local state lacks the round, or the other sites need this one in a pooled call after the mean.
The script can get to that point only by training, so it trains, but that update is not sent.
"""

from collections.abc import Callable

import numpy as np

from p2pfl.compute.array_functions import Correction
from p2pfl.journal.state import State, dumped, parse
from p2pfl.node.node import Node
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.script.course_backend.pooling.reporter import ProgressReporter
from p2pfl.script.course_backend.run.messages import ScriptPlace, ScriptStage
from p2pfl.script.course_backend.run.missed_end import EndWatch
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.script.course_backend.run.tasks import NodeTasks
from p2pfl.script.course_backend.site.trainings import OptimizerRequest, SiteModel
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout

__all__ = ["SavedRoundStart", "ask_if_needed"]

_FILE = "unended-round"
_ASKS = "unended-asks"
_ROUND_BYTES = 8  # The file has the round's number in so many bytes, and then the model.


class SavedRoundStart:
    """The stored start of a round whose update may have left, but which the saved local state lacks.

    The local state is saved only when a round ends. A site that dies between its update and that point gets a later
    round from the course, and its optimizer would lack one training.
    """

    def __init__(self, home: RunHome, layout: TreeLayout, has_state: Callable[[], bool]) -> None:
        """`has_state`: see `LoopSettings`."""
        self._has_state = has_state
        self._home = home
        self._layout = layout

    async def keep(self, round: int, start: TreeBytes, asks: OptimizerRequest) -> None:
        """Store all with which a round has begun. Call it before the update leaves. Raises JournalError."""
        if not self._has_state():
            return
        if asks.correction is not None or asks.momentum:
            await self._home.disk.write(_ASKS, *await dumped(*_as_state(round, asks)))
        pieces = (each.data for each in self._layout.pieces(start))
        await self._home.disk.write(_FILE, round.to_bytes(_ROUND_BYTES), *pieces)

    def asks_of(self, round: int) -> OptimizerRequest | None:
        """Those of the stored round; None if its algorithm had none. Raises JournalError."""
        kept = self._home.disk.read(_ASKS)
        if kept is None:
            return None
        drift, about = parse(kept)
        if about["round"] != round:
            return None
        arrays = {name: np.asarray(each, np.float32) for name, each in drift.items()}
        correction = None if about["correction"] is None else Correction(arrays, *about["correction"])
        return OptimizerRequest(correction, about["momentum"])

    def forget(self) -> None:
        """Delete the files. Call it once the round has ended for the local state too."""
        for name in (_FILE, _ASKS):
            (self._home.path / name).unlink(missing_ok=True)

    def start_before(self, rounds: int) -> SiteModel | None:
        """The stored start, if its round is among the first `rounds`. The course asks for any later round anyway."""
        kept = self._home.disk.read(_FILE) or b""
        if len(kept) != _ROUND_BYTES + self._layout.nbytes:
            return None
        round = int.from_bytes(kept[:_ROUND_BYTES])
        if round >= rounds:
            return None
        return SiteModel(np.frombuffer(kept, np.uint8, offset=_ROUND_BYTES).copy(), round)


def _as_state(round: int, asks: OptimizerRequest) -> tuple[State, dict[str, object]]:
    """The drift, and all else as JSON."""
    correction = asks.correction
    about: dict[str, object] = {"round": round, "momentum": asks.momentum, "correction": None}
    if correction is None:
        return {}, about
    about["correction"] = (correction.proximal, correction.lr, correction.momentum)
    return correction.drift, about


async def ask_if_needed(
    node: Node, report: ProgressReporter, missed: EndWatch, tasks: NodeTasks, round: int
) -> int | None:
    """Ask the adder whether a pooled call needs this site. Returns the round to run for that call, if any.

    It is this `round`, whose mean is the latest, or the next one if that has lost its mean.
    """
    report.tell(place=ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True), joins=True)
    with node.waiting(f"the other sites to end round {round + 1}"):
        while report.verdict is None:
            # The verdict of `LoopReferee.recall_joiners` or `LoopReferee.decide` ends this wait.
            await tasks.until(lambda: report.verdict or missed.is_over, GRACE_SECONDS)
            if missed.is_over or not node.peers:  # No verdict can come then, and nobody waits for this site.
                break
    if report.verdict == "repeat lost":
        return round + 1
    return round if report.verdict == "repeat" else None
