"""The facts of a member's script that the state of its group lacks."""

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from p2pfl.peer_protocol.calls.step_messages import Shortage
from p2pfl.peer_protocol.status.curves import PooledCurves

if TYPE_CHECKING:
    from p2pfl.privacy.record_budget import RecordBudget

__all__ = ["LoopEnding", "ScriptProgress"]

LoopEnding = Literal["count", "finish", "break", "break alone"] | Shortage
"""The reason why a loop has ended. `break alone`: other members wanted to go on."""


@dataclass(slots=True)
class ScriptProgress:
    """The point that a script has reached."""

    entered: int | None = None
    """The version of the newest result when this node became a member; None before."""
    stage: int | None = None
    """The stage of the latest loop of rounds that the script has begun."""
    count: int = 0
    """The rounds for which it has begun that loop."""
    ending: LoopEnding | None = None
    """None until that loop has ended."""
    has_left: bool = False
    """Whether the script has ended without an error."""
    budget: RecordBudget | None = None
    """That of its RecordNoise."""
    on_charge: Callable[[], object] = bool
    """Saves the status, so that one which a kill leaves behind has the epsilon of all that has left."""
    curves: PooledCurves = field(default_factory=PooledCurves)

    def begin_loop(self, stage: int, count: int) -> None:
        self.stage = stage
        self.count = count
        self.ending = None

    def end_loop(self, ending: LoopEnding) -> None:
        self.ending = ending
