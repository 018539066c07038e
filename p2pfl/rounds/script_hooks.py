"""All that a course asks of the script that it serves. A course that trains by itself asks `NoScript`."""

from collections.abc import Awaitable, Callable, Collection
from dataclasses import dataclass
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from p2pfl.errors import P2pflError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.minimums import SiteMinimums

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.learn.arrays import Floats

__all__ = [
    "ENDED_BY_SCRIPT", "NO_SCRIPT", "MadeMean", "NoScript", "ScriptHooks", "ScriptRole", "ScriptTraits", "SkipsRounds",
    "WatchedSteps", "script_of",
]  # fmt: skip

ENDED_BY_SCRIPT = "a script has ended its loop"


class MadeMean(NamedTuple):
    """A mean that this node has made."""

    round: int
    """Counts from 0."""
    seats: Collection[int]
    """The seats whose updates are in the mean. Those with the weight 0 are not."""
    weight: float
    """The total weight of these seats, or 0.0 if it is unknown."""
    params: Tensor
    """The new model."""


class WatchedSteps(NamedTuple):
    """The steps of the script's last training, as far as hooks on its optimizer have seen them."""

    steps: int = 0
    rate: float = 0.0
    """Their mean learning rate."""
    why_no_rate: str = "which is known only at a site, after its training; send it in the update from there"
    """Continues a sentence about the rate. Empty if `rate` holds."""

    def then(self, later: WatchedSteps) -> WatchedSteps:
        """These steps and the later ones, as one training."""
        if not self.steps:
            return later
        steps = self.steps + later.steps
        way = self.steps * self.rate + later.steps * later.rate
        return WatchedSteps(steps, way / steps, self.why_no_rate or later.why_no_rate)


@runtime_checkable
class SkipsRounds(Protocol):
    """A server that can go on from the model of `ScriptHooks.take_newer_model`."""

    params: Tensor

    @property
    def needs_only_model(self) -> bool:
        """Whether it would then go on as if it had made those rounds."""


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptTraits:
    """The ways in which a script changes its course. The defaults change nothing."""

    owns_training: bool = False
    """Whether the script has the model, the optimizer and the loss, and checks its first weights itself."""
    owns_run: bool = False
    """Whether the run outlasts the course: its seats, its rule on absences and its result are the script's."""
    has_free_weights: bool = False
    """Whether a site's weight is any number, also 0 and another in each round, and not a count of rows."""
    repeats_rounds: bool = False
    """Whether a healthy site may train twice from one model, or make the same change twice."""
    waits_like_peers: bool = False
    """Whether a round waits for its sites as a group waits for its members."""
    can_grow: bool = False
    """Whether sites may join and retire; see `ScriptHooks.seats`."""
    scales_changes: bool = False
    """Whether the sites of gossip scale their changes by their weights; see `ScriptCourse.scales_changes`."""
    lifted_limits: Collection[str] = ()
    """The settings of [course] that have no effect; see `ScriptCourse.lifted_limits`."""


class ScriptHooks(Protocol):
    """Rounds count from 0. Whatever changes an answer that a wait reads calls `Node.notify_change` by itself."""

    # -- at every node -----------------------------------------------------------------------------------------------

    @property
    def traits(self) -> ScriptTraits: ...

    @property
    def patience(self) -> float:
        """The shortest wait for a dead or slow site, in seconds. It may grow at any time."""

    async def run_round(self, round: int, work: Callable[[], Awaitable[None]]) -> bool:
        """Run a round. Returns False if the script has ended the rounds before it, or has a newer model."""

    async def note_mean(self, mean: MadeMean) -> None:
        """Await it before the round is committed, so that no model exists without a record of its contributors."""

    def refuse(self, error: P2pflError) -> None:
        """The site's policy keeps an update out of a sum, or the algorithm asks for what a script cannot do."""

    # -- at a server -------------------------------------------------------------------------------------------------

    @property
    def has_later_sites(self) -> bool:
        """Whether any script is beyond its first round."""

    @property
    def lacks_weights(self) -> bool:
        """Whether no mean can be made until a script that has answered with the weight 0 has a weight."""

    def seats(self) -> Collection[int]:
        """The seats that train now, in a course that can grow."""

    def note_attempt(self, *, keeps_failing: bool) -> None:
        """An attempt at the present round has ended."""

    def take_newer_model(self) -> tuple[int, Floats] | None:
        """The rounds and the model from which the server must go on, since its sites are ahead. It is given once."""

    # -- at a site ---------------------------------------------------------------------------------------------------

    @property
    def may_give_first(self) -> bool:
        """False while a masked script's first weights have not passed their comparison with the other sites'."""

    @property
    def wants_training(self) -> bool:
        """Whether the script has a weight now, for the round in which it has answered with the weight 0."""

    @property
    def is_withdrawn(self) -> bool:
        """Whether its last update may enter no sum, so that the weight 0 takes its place."""

    @property
    def why_no_hooks(self) -> str:
        """Continues a sentence about the optimizer's steps. Empty if p2pfl can hook into them."""

    @property
    def watched(self) -> WatchedSteps: ...

    async def before_training(self, round: int) -> None:
        """Await it before anything is done for a request to train. It may raise RequestOutdated."""

    def note_given(self, digest: str) -> None:
        """A masked site has got the model with this hash. It is the server's, and so lacks personal layers."""

    def note_lost(self, round: int) -> None:
        """The site is about to train a round again, because the sum of that round was lost."""

    def claims(self) -> bytes:
        """The site's claims for the masked sum of its update; see sums/claims.py."""

    def check_share(self, share: float, minimums: SiteMinimums) -> None:
        """See `SiteMinimums.check_share`. `minimums`: those of the course."""

    # -- in gossip ---------------------------------------------------------------------------------------------------

    @property
    def awaits_company(self) -> bool:
        """Whether the site is alone, and so holds its next training until another site is there."""

    def has_gone_on(self, peer: Peer) -> bool:
        """Whether a site has left this run, and is linked only for its next one."""

    def note_minority(self, members: int) -> None:
        """The site has ended with a mean of so many sites, which are too few for a final model."""


class NoScript:
    """The `ScriptHooks` of a course that trains by itself."""

    traits = ScriptTraits()

    @property
    def patience(self) -> float:
        return 0.0

    @property
    def has_later_sites(self) -> bool:
        return False

    @property
    def lacks_weights(self) -> bool:
        return False

    @property
    def may_give_first(self) -> bool:
        return True

    @property
    def wants_training(self) -> bool:
        return False

    @property
    def is_withdrawn(self) -> bool:
        return False

    @property
    def why_no_hooks(self) -> str:
        return ""

    @property
    def watched(self) -> WatchedSteps:
        return WatchedSteps()

    @property
    def awaits_company(self) -> bool:
        return False

    async def run_round(self, round: int, work: Callable[[], Awaitable[None]]) -> bool:
        await work()
        return True

    async def note_mean(self, mean: MadeMean) -> None: ...

    def refuse(self, error: P2pflError) -> None: ...

    def seats(self) -> Collection[int]:
        return ()

    def note_attempt(self, *, keeps_failing: bool) -> None: ...

    def take_newer_model(self) -> tuple[int, Floats] | None:
        return None

    async def before_training(self, round: int) -> None: ...

    def note_given(self, digest: str) -> None: ...

    def note_lost(self, round: int) -> None: ...

    def claims(self) -> bytes:
        return b""

    def check_share(self, share: float, minimums: SiteMinimums) -> None:
        minimums.check_share(share)

    def has_gone_on(self, peer: Peer) -> bool:
        return False

    def note_minority(self, members: int) -> None: ...


NO_SCRIPT: ScriptHooks = NoScript()


@dataclass(frozen=True, slots=True)
class ScriptRole:
    """A role without messages. It gives these hooks to the course of its node."""

    hooks: ScriptHooks


def script_of(node: Node) -> ScriptHooks:
    return next((role.hooks for role in node.roles if isinstance(role, ScriptRole)), NO_SCRIPT)
