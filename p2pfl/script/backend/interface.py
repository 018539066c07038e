"""The interface between a loop of rounds and its topology: the calls of a group, or the client of a course."""

from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, NamedTuple, Protocol

from p2pfl.errors import InvalidTree
from p2pfl.node.node import Node
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.peer_protocol.calls.results import LoopTerms
from p2pfl.peer_protocol.status.counts import MeansCounted
from p2pfl.privacy.gate import Gate
from p2pfl.script.backend.best_models import BestModels
from p2pfl.script.backend.models import SharedModel
from p2pfl.script.backend.noise import GroupNoise
from p2pfl.script.backend.run_stop import RunStop
from p2pfl.script.local.state import LoopPlace
from p2pfl.script.stop_checks.training import TrainingChecks
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.sums.trees.layout import TreeBytes, TreeLayout
from p2pfl.sums.trees.values import TreeAddend
from p2pfl.sums.vectors import Vector

__all__ = [
    "DueFragment", "GlobalModel", "LoopBackend", "LoopOpener", "LoopOverlap", "PendingMean", "RoundMean", "StartJudge",
    "require_same_layout",
]  # fmt: skip


class GlobalModel(Protocol):
    """The model that a member goes on from. In gossip, each member has its own."""

    @property
    def content(self) -> TreeBytes:
        """Its bytes, in the layout of the loop's `form`. They may be shared, so nobody writes to them."""

    @property
    def rounds(self) -> int: ...


class RoundMean(NamedTuple):
    """The outcome of a round."""

    model: GlobalModel | None
    """None if the mean is lost."""
    is_counted: bool
    is_deferred: bool = False
    """Whether the mean waits for this site, whose weight was 0. `model` is then the one with which the round began,
    and the next `round_after` gives the same round again, unless the others have made the mean meanwhile."""
    is_withdrawn: bool = False
    """Whether this site had a weight, and has taken its update out of the sum, as an outlier does."""
    is_lost: bool = False
    """Whether the mean is lost in a course. That asks for the round again itself, and `model` is the one before."""


class StartJudge(Protocol):
    """Keeps a loop from passing off an old model as new. A back end calls it; see `ScriptStarts`."""

    def open_loop(self, first: int | None, rounds: int) -> None: ...

    def end_loop(self, rounds: int, *, is_over: bool) -> None: ...


class PendingMean(Protocol):
    """The mean of one fragment, which is made while the script trains in the next round."""

    places: slice
    """The bytes of the flat model that the site loads: this fragment, or all if it sits out as an outlier."""
    is_counted: bool
    """Whether this site's change is in it."""

    async def wait(self) -> None:
        """Return once it has an outcome, or is cancelled."""

    def result(self) -> GlobalModel | None:
        """None if the mean is lost. Raises the error of its call."""

    def check_rest(self, before: GlobalModel, common: GlobalModel) -> None:
        """Check that the rest of the model has not changed, since the site loads only `places`."""

    def cancel(self) -> None: ...


class DueFragment(Protocol):
    """A round's fragment, which is read and checked, and has not left yet."""

    def send(self, check: Callable[[GlobalModel], None]) -> PendingMean | None:
        """Make it the last call of its round. None if no training follows, so that the script has to await `mean`."""

    async def mean(self) -> GlobalModel | None:
        """None if it is lost."""


class LoopOverlap(Protocol):
    """Lets the means of a loop wait for the next training."""

    def covers(self, number: int) -> bool:
        """Whether the mean of this round waits."""

    def turn(self) -> AbstractContextManager[None]:
        """The block for `prepare`. Raises UserError during another call."""

    async def prepare(self, read: Callable[[], FlatTree[Any]], weight: float) -> DueFragment:
        """Raises InvalidTree."""


class LoopBackend(Protocol):
    """One open loop of one site."""

    node: Node
    gate: Gate
    noise: GroupNoise
    stop: RunStop
    best: BestModels
    stage: int
    """That of this loop in the script."""
    form: FlatTree[Any]
    """The containers and types of the model."""
    checks: TrainingChecks
    """The back end shows them each update and each mean."""

    @property
    def common(self) -> GlobalModel:
        """The latest one."""

    @property
    def round_start(self) -> GlobalModel:
        """The model with which the present round begins. It is older than `common` if a restart repeats a round."""

    @property
    def overlap(self) -> LoopOverlap | None:
        """None if the script waits for each mean."""

    @property
    def place(self) -> LoopPlace: ...

    @property
    def patience(self) -> float:
        """The largest of any site in the run."""

    @property
    def why_no_global_model(self) -> str:
        """Says why the sites do not all get one model in each round; empty if they do."""

    @property
    def packed_size(self) -> int:
        """The bytes of a result of `packed`."""

    def packed(self, content: TreeBytes) -> Vector:
        """A global model as `BestModel` has it. It blocks."""

    def unpacked(self, packed: Vector) -> TreeBytes:
        """The inverse of `packed`."""

    async def round_after(self, last: int | None) -> int | None:
        """Begin the next round, which starts from `common`; None after the last."""

    def repeat_round(self, number: int) -> bool:
        """Begin a round again whose mean is lost. Returns False if `round_after` has to find the next one instead."""

    async def pause(self, seconds: float) -> None:
        """Wait so long after a deferred mean, or until the others have made it, or the loop is over."""

    def note_loaded(self, model: GlobalModel) -> None:
        """The script has got this model."""

    def note_training(self, *, is_first: bool) -> None:
        """The script gets its round now."""

    def averaging(self) -> AbstractContextManager[None]:
        """The block for `round_mean`. Raises UserError during another call."""

    async def round_mean(self, read: Callable[[], FlatTree[Any]], weight: float) -> RoundMean:
        """Raises InvalidTree."""

    async def finish(self, rounds: int | None) -> None:
        """End the loop for all members after so many rounds; None: after those of `common`."""

    def close(self) -> None:
        """The script has left the loop."""

    def counts(self) -> MeansCounted | None:
        """The number of this loop's means that each site was in; None if that is not known."""

    def tell_if_finished(self, *, is_in_place: bool) -> None:
        """Say why the loop has had no round."""


class LoopOpener(Protocol):
    """Makes the `LoopBackend` of one loop."""

    node: Node
    noise: GroupNoise
    stop: RunStop

    def begun_names(self) -> list[str] | None:
        """The names of the tensors that this loop shares, if it has begun. Call it before `opening`."""

    def opening(self, model: SharedModel) -> AbstractAsyncContextManager[None]:
        """The block in which the loop first reads its model, and calls `open`."""

    async def open(
        self, model: SharedModel, form: FlatTree[Any], addend: TreeAddend, terms: LoopTerms, frozen: FrozenHashes
    ) -> LoopBackend:
        """Offer this site's first weights."""

    def abandon(self) -> None:
        """The loop has failed to open after `opening` had begun. The script may try it again."""


def require_same_layout(present: TreeLayout, first: TreeLayout) -> None:
    """Raise InvalidTree if the script has changed the tensors of its model within the loop."""
    if present.digest != first.digest:
        difference = present.difference(first, "at the start of the loop")
        raise InvalidTree(
            f"{difference}; give the model its tensors and types before the loop, in a new run; or end the loop "
            "before you change them, and go on in a second one"
        )
