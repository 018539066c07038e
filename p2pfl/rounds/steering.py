"""Lets the program around a course hear of each mean, and end the rounds early."""

import asyncio
import math
from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, NamedTuple, Protocol, runtime_checkable

from p2pfl.errors import P2pflError
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.learn.arrays import Floats

__all__ = [
    "STEERED_END", "MadeMean", "SkipsRounds", "Steering", "WatchedSteps", "note_mean", "run_steered", "steering_of",
    "taken_model",
]  # fmt: skip

STEERED_END = "a script has ended its loop"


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
    """A server that obeys `Steering.skip_to`."""

    params: Tensor

    @property
    def needs_only_model(self) -> bool:
        """Whether it would then go on as if it had made those rounds."""


async def _begin_at_once(round: int) -> None:
    """The default of `Steering.before_round` and `Steering.before_training`."""


class Steering:
    """A role without messages, which only the nodes in a script's course have. Rounds count from 0."""

    def __init__(self, on_mean: Callable[[MadeMean], Awaitable[None]]) -> None:
        self.on_mean = on_mean
        """Awaited before the round is committed, so that no model exists without a record of its contributors."""
        self.before_round: Callable[[int], Awaitable[None]] = _begin_at_once
        """Awaited at the start of each round. `end_after` cancels it."""
        self.before_training: Callable[[int], Awaitable[None]] = _begin_at_once
        """Awaited before a client does anything for a request to train. It may raise RequestOutdated."""
        self.has_later_sites: Callable[[], bool] = lambda: False
        """At the server: whether any script is beyond its first round."""
        self.newer_model: tuple[int, Floats] | None = None
        """See `skip_to`. The server clears it."""
        self.may_give_first = True
        """False while a masked script's first weights have not passed their comparison with the other sites'."""
        self.on_lost: Callable[[int], None] = lambda round: None
        """Called before a client trains a round again because the sum of that round was lost."""
        self.on_refusal: Callable[[P2pflError], None] = lambda error: None
        """Ends the script with this error: the site's policy keeps an update out of a sum, or the algorithm asks for
        what a script cannot do.
        """
        self.minority = 0
        """The sites in the mean with which this site of gossip has ended, if they are too few for a final model."""
        self.check_share: Callable[[float], None] = lambda share: None
        """See `SiteMinimums.check_share`."""
        self.why_no_hooks = ""
        """Continues a sentence about the optimizer's steps. Empty if p2pfl can hook into them."""
        self.watched = WatchedSteps()
        self.claims: Callable[[], bytes] = bytes
        """Gives the site's claims for the masked sum of its update; see sums/claims.py."""
        self.given_model = ""
        """At a masked client: the hash of the last model as the server has sent it, and so without personal layers."""
        self.awaits_company: Callable[[], bool] = lambda: False
        """Whether a site of gossip is alone, and so holds its next training until another site is there."""
        self.has_gone_on: Callable[[Peer], bool] = lambda peer: False
        """Whether a site of gossip has left this run, and is linked only for its next one."""
        self.scales_changes = False
        """Whether the sites of gossip scale their changes by their weights; see `ScriptCourse.scales_changes`."""
        self.patience = 0.0
        """The shortest wait for a dead or slow site, in seconds. Whoever raises it calls `notify_change`."""
        self.lifted_limits: Collection[str] = ()
        """The settings of [course] that have no effect; see `ScriptCourse.lifted_limits`."""
        self.wants_training = False
        """Whether this site's script has a weight now, for the round in which it has answered with the weight 0."""
        self.is_withdrawn = False
        """Whether its last update may enter no sum, so that the weight 0 takes its place."""
        self.lacks_weights = False
        """At the server: whether no mean can be made until such a script has one. Its writer calls `notify_change`."""
        self.has_failed = False
        """At the server: whether the present round keeps failing. Its writer calls `notify_change` too."""
        self.seats: Callable[[], Collection[int]] | None = None
        """At the server of a star that can grow: gives the seats that train now. Whoever changes them notifies."""
        self.is_used = False
        """Whether this node's rounds can be ended."""
        self._end = math.inf
        self._running: tuple[int, asyncio.Timeout] | None = None

    def end_after(self, rounds: int) -> None:
        """A later round that has begun is cancelled."""
        self._end = min(self._end, rounds)
        if self._running is not None and self._running[0] >= rounds:
            self._cancel_round()

    def skip_to(self, rounds: int, params: Floats) -> None:
        """Let the server give up its present round, and go on from this model after so many rounds."""
        self.newer_model = rounds, params
        self._cancel_round()

    def _cancel_round(self) -> None:
        if self._running is not None:
            self._running[1].reschedule(asyncio.get_running_loop().time())
            self._running = None

    async def attempt(self, round: int, work: Callable[[], Awaitable[None]]) -> bool:
        self.is_used = True
        if round >= self._end or self.newer_model is not None:
            return False
        try:
            async with asyncio.timeout(None) as limit:
                self._running = round, limit
                await self.before_round(round)
                await work()
        except TimeoutError:
            if not limit.expired():
                raise
        finally:
            self._running = None
        return not limit.expired()


def steering_of(node: Node) -> Steering | None:
    """That of a node in the course of a script with a `Group`."""
    return next((role for role in node.roles if isinstance(role, Steering)), None)


async def run_steered(node: Node, round: int, run_round: Callable[[Node, int], Awaitable[None]]) -> bool:
    """Run a round. Returns False if the program has ended the rounds before it, or has a `taken_model`."""
    if (steering := steering_of(node)) is not None:
        return await steering.attempt(round, lambda: run_round(node, round))
    await run_round(node, round)
    return True


def taken_model(node: Node) -> tuple[int, Floats] | None:
    """The arguments of `Steering.skip_to`, once for each call of it."""
    steering = steering_of(node)
    if steering is None:
        return None
    newer = steering.newer_model
    steering.newer_model = None
    return newer


async def note_mean(node: Node, mean: MadeMean) -> None:
    """See `Steering.on_mean`."""
    if (steering := steering_of(node)) is not None:
        await steering.on_mean(mean)
        await asyncio.sleep(0)  # lets its news leave before the next round
