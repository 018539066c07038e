"""The events with which a member tells its user about the run."""

from dataclasses import dataclass

from p2pfl.host.monitoring.words import size
from p2pfl.node.events import Event, Note, Trouble
from p2pfl.peer_protocol.calls.results import KEPT_RESULTS
from p2pfl.text import some

__all__ = [
    "LoopLeftAlone", "MeanLost", "ModelShared", "ResultIncomplete",
    "RoundAveraged", "ScriptWarning", "forgotten_results", "missing_result", "old_result",
]  # fmt: skip


def forgotten_results() -> Note:
    return Note(
        f"the group keeps the results of {KEPT_RESULTS} different calls, and now forgets the oldest; a site that "
        "returns to one of those gets an error"
    )


def missing_result(call: str) -> Note:
    """For a call in a round that is not counted, or whose result the others no longer have."""
    return Note(f"{call} has no result in this round, so it has no contributors: a mean is NaN, and a sum is 0")


def old_result(call: str) -> Note:
    """For a call that is answered from the run's results, as in a rerun."""
    return Note(f"{call} returns its stored result, as the sites have made it already; for a new one, change its name=")


@dataclass(frozen=True, slots=True)
class ScriptWarning(Trouble):
    """Something that the user of a script must know."""

    sentence: str

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


@dataclass(frozen=True, slots=True)
class RoundAveraged(Event):
    """A script's `round.average` has returned, in any topology. Rounds count from 1."""

    round: int
    counted: bool
    """The same as `round.counted`."""

    def __str__(self) -> str:
        return f"round {self.round} has ended, and this site is {'counted' if self.counted else 'not counted'}"


@dataclass(frozen=True, slots=True)
class ResultIncomplete(Trouble):
    """The result of `group.sum` or `group.average` lacks these sites. Each is named once for each absence."""

    call: str
    missing: tuple[str, ...]
    """Their names. A site that has made the call with the weight 0 is not missing."""

    @property
    def sentence(self) -> str:
        """The warning without its prefix."""
        return f"the result of {self.call} lacks {some(self.missing)}; group.contributors has the sites of each result"

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


@dataclass(frozen=True, slots=True)
class LoopLeftAlone(Trouble):
    """This member's script has left a loop in which others go on, as by `break` or a caught Ctrl-C."""

    @property
    def sentence(self) -> str:
        """The warning without its prefix."""
        return (
            "this site has left the loop before the others. That does not end their run, so this site's model may not "
            "be the final one. To end the run for all sites, call group.finish()"
        )

    def __str__(self) -> str:
        return f"WARNING: {self.sentence}"


@dataclass(frozen=True, slots=True)
class MeanLost(Trouble):
    """The mean of a round is lost. Rounds count from 0."""

    round: int

    def __str__(self) -> str:
        return (
            f"WARNING: the mean of round {self.round + 1} is lost, because secure aggregation failed while the masks "
            "were being removed. If the loop goes on, this site repeats that round"
        )


@dataclass(frozen=True, slots=True)
class ModelShared(Event):
    """A loop has opened. Parameters and buffers are counted by their entries."""

    parameters: int
    buffers: int
    frozen_tensors: int
    update_bytes: int

    def __str__(self) -> str:
        frozen = f"; frozen tensors that are not sent: {self.frozen_tensors:,}" if self.frozen_tensors else ""
        return (
            f"the sites share {self.parameters:,} parameters and {self.buffers:,} entries of buffers, in an update "
            f"of {size(self.update_bytes)} for each round{frozen}"
        )
