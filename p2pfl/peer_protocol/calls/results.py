"""The state that a group commits: the latest result of each call, and the common state of each loop of rounds."""

from collections.abc import Collection, Iterable
from dataclasses import dataclass, field, fields, replace
from functools import lru_cache
from typing import TYPE_CHECKING

import msgspec
import numpy as np

from p2pfl.errors import ImpossibleValue, RemoteProtocolError
from p2pfl.formats.group_states import upgraded_state
from p2pfl.peer_protocol.calls.identity import CallId, loop_key
from p2pfl.peer_protocol.calls.lineage import Lineage
from p2pfl.peer_protocol.calls.momentum import OuterMomentum
from p2pfl.peer_protocol.calls.tally import MeanTally
from p2pfl.sums.outliers import Peaks
from p2pfl.sums.trees.fragments import FRAGMENTS
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.sums.vectors import Vector

if TYPE_CHECKING:  # A site with a server loads no votes.
    from p2pfl.consensus.replica import HeldState, Manifest

__all__ = [
    "KEPT_RESULTS",
    "KEPT_STARTS",
    "MAX_REASON",
    "GroupState",
    "Loop",
    "LoopEnd",
    "LoopTerms",
    "LostSum",
    "StepResult",
    "velocity_name",
]

KEPT_RESULTS = 64
"""Of so many different calls. A name with a counter in it would make the state grow for ever."""
KEPT_STARTS = 16  # besides those; each of them is a model
MAX_REASON = 300
"""The characters of a reason that a peer gives."""
_KEPT_LOSSES = 8  # for members that were cut off; one that has missed more still sees that its step has passed
_FORMAT = 7


@dataclass(frozen=True, slots=True)
class LoopTerms:
    """All that the members of a loop of rounds must share, besides the layout of their model."""

    momentum: float
    statistics: tuple[int, ...]
    """The numbers of the leaves that get no momentum, and no narrow words."""
    frozen: str
    """A digest of the parameters that stay at home."""
    meanings: dict[str, str] = field(default_factory=dict)
    """See `meanings_of` and `FrozenHashes.meanings`."""

    def __post_init__(self) -> None:
        if not 0 <= self.momentum < 1:
            raise ImpossibleValue("a momentum lies between 0 and 1")


@dataclass(frozen=True, slots=True)
class LoopEnd:
    """A loop that was begun for `count` rounds ends after `rounds`."""

    rounds: int
    count: int


@dataclass(frozen=True, slots=True)
class Loop:
    """The facts of a loop of rounds."""

    terms: LoopTerms
    origin: str
    """The id of the run in which it began."""
    first: str
    """The hash of the weights with which it began."""
    finish: LoopEnd | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class _Facts:
    """A result without its arrays."""

    call: CallId
    seats: tuple[int, ...]
    """The members whose values are in it."""
    version: int = 0
    """That of the first state that had it."""
    step: int = 0
    """The number of sums up to this result."""
    start: int | None = None
    """The `repeat` of the start from which it descends, if any."""
    loop: Loop | None = None
    peaks: dict[str, Peaks] = field(default_factory=dict)
    """In a loop without masks, the largest norms of each member's others, by its id. So all leaders judge alike."""


_FACT_NAMES = tuple(each.name for each in fields(_Facts))


@dataclass(frozen=True, slots=True, kw_only=True)
class StepResult(_Facts):
    """The result of a sum, the tree that a group starts from, or the common state of a loop."""

    layout: Vector
    """See `TreeLayout.encoded`."""
    content: Vector
    velocity: Vector | None = None
    digest: str = ""
    """The hash of `content`, once it is committed."""

    @property
    def rounds(self) -> int:
        """The number of rounds that have led to a common state."""
        return self.call.position.round + 1

    @property
    def momentum(self) -> OuterMomentum | None:
        """That of a common state, if it has one."""
        if self.loop is None or not self.loop.terms.momentum:
            return None
        return OuterMomentum(TreeLayout.parse(self.layout), self.loop.terms.momentum, set(self.loop.terms.statistics))


@dataclass(frozen=True, slots=True)
class LostSum:
    """A sum that has failed after its masks had begun to come off."""

    session: str
    call: CallId | None
    """None if no member makes it any more, as after a restart of all."""
    reason: str
    is_invalid: bool = False
    """Whether the values are at fault, so that repeating them cannot help."""
    given_up_at: int | None = None
    """The version of the state at which a pooled call was given up, so that it is not made again."""

    def __post_init__(self) -> None:
        if max(len(self.reason), len(self.session)) > MAX_REASON:
            raise ImpossibleValue("a lost sum has an overlong reason or session")


@dataclass(frozen=True, slots=True)
class GroupState:
    """A program may average a model and add up metrics in turn. A member that returns needs the latest of each."""

    step: int = 0
    """The number of sums with a result."""
    version: int = 0
    """The number of changes: sums, starts and calls of `finish`."""
    results: dict[str, StepResult] = field(default_factory=dict)
    """By the keys of their calls, the newest last."""
    forgotten: int = 0
    """The number of results that have made room for those of other calls."""
    tally: MeanTally = field(default_factory=MeanTally)
    losses: int = 0
    """The number of sums without a result."""
    lost: tuple[LostSum, ...] = ()
    """The latest of those, until their calls have results again."""
    openings: int = 0
    """The number of means of a new loop's buffers, which are no steps."""
    lineage: Lineage = field(default=(), kw_only=True)
    """`Commits.propose` sets it."""

    @property
    def sums(self) -> int:
        """The number of all sums. It names the next one in the members' pledges."""
        return self.step + self.losses + self.openings

    @property
    def stamp_name(self) -> int | None:
        """The name in this state's `Stamp`, which tells it from another one of the same version."""
        return self.lineage[-1].name if self.lineage else None

    def loss_of(self, sessions: Collection[str]) -> LostSum | None:
        return next((each for each in self.lost if each.session in sessions), None)

    @property
    def newest(self) -> StepResult | None:
        return next(reversed(self.results.values()), None)

    @property
    def newest_version(self) -> int:
        """The version of the newest result; 0 without one."""
        return 0 if self.newest is None else self.newest.version

    @property
    def has_loops(self) -> bool:
        """Whether the program uses `rounds`."""
        return bool(self.loops)

    @property
    def loops(self) -> list[StepResult]:
        """The global model of each loop of rounds."""
        return [result for result in self.results.values() if result.loop is not None]

    def common(self, stage: int) -> StepResult | None:
        """The common state of the loop in this stage."""
        return self.results.get(loop_key(stage))

    def fragment_in(self, call: CallId) -> int | None:
        """The number of the fragment that a call adds; None for all, as in the round after which a loop is finished."""
        common = self.common(call.position.stage)
        if not call.is_overlapped or common is None or common.loop is None:
            return None
        if common.loop.finish is not None and common.loop.finish.rounds == call.position.round + 1:
            return None
        return call.position.round % FRAGMENTS

    def after(self, result: StepResult) -> GroupState:
        """The state with one more result. That gets its numbers here, and inherits from the one that it replaces."""
        call = result.call
        step = self.step + call.is_step
        result = replace(result, version=self.version + 1, step=step)
        before = self.results.get(call.key)
        if before is not None:
            result = replace(result, layout=before.layout, start=before.start, loop=before.loop)
        if call.is_start and not call.is_in_round:
            result = replace(result, start=call.repeat)
        results = {key: each for key, each in self.results.items() if key != call.key}
        if call.is_opening:  # the first weights have the mean of the buffers, and earlier loops need no peaks
            results = {
                key: replace(each, peaks={}) for key, each in results.items() if each.call.operation != "buffers"
            }
        results[call.key] = result
        starts = [key for key, each in results.items() if each.start is not None]
        others = [key for key, each in results.items() if each.start is None]
        oldest = [*starts[:-KEPT_STARTS], *others[:-KEPT_RESULTS]]
        kept = {key: each for key, each in results.items() if key not in oldest}
        lost = tuple(each for each in self.lost if each.call is not None and each.call.key != call.key)
        forgotten = self.forgotten + len(oldest)
        openings = self.openings + (call.operation == "buffers")
        return GroupState(step, result.version, kept, forgotten, self.tally, self.losses, lost, openings)

    def losing(self, loss: LostSum) -> GroupState:
        """The state after a sum without a result. Members that have revealed for it can then add again."""
        lost = (*self.lost, loss)[-_KEPT_LOSSES:]
        return replace(self, version=self.version + 1, losses=self.losses + 1, lost=lost)

    def with_digests(self, manifest: Manifest) -> GroupState:
        """The state whose results know their hashes, from the manifest of `held`."""
        tensors = manifest.tensors
        digests = {key: tensors.get(f"content/{key}", tensors["params"]).hash for key in self.results}
        return replace(self, results={key: replace(each, digest=digests[key]) for key, each in self.results.items()})

    def counting(self, call: CallId, members: Iterable[str]) -> GroupState:
        """The state whose tally has a new result of this call. `members`: the ids of those that are in it."""
        tally = self.tally
        if call.key == loop_key(call.position.stage) and call.position.stage != tally.stage:
            tally = MeanTally(call.position.stage)
        if call.operation == "round.average" or (call.is_step and not self.has_loops):
            tally = tally.after(members)
        return replace(self, tally=tally)

    def finished(self, stage: int, finish: LoopEnd) -> GroupState:
        """The state in which a loop ends. It cannot end before a round that is committed."""
        common = self.results[loop_key(stage)]
        assert common.loop is not None, "a common state has a loop"
        loop = replace(common.loop, finish=replace(finish, rounds=max(finish.rounds, common.rounds)))
        results = {**self.results, loop_key(stage): replace(common, loop=loop)}
        return replace(self, version=self.version + 1, results=results)

    def without_seats(self) -> GroupState:
        """The state for a new run, in which the seats belong to other members."""
        return replace(self, results={key: replace(each, seats=()) for key, each in self.results.items()})

    def held(self) -> HeldState:
        """The state as a replica holds it. The newest result is `params`."""
        state: dict[str, object] = {
            "format": _FORMAT,
            "step": self.step,
            "version": self.version,
            "forgotten": self.forgotten,
            "kinds": " ".join(self.results),
            "params": np.empty(0, np.uint8),
            "tally": msgspec.json.encode(self.tally).decode(),
        }
        if self.lineage:
            state["lineage"] = msgspec.json.encode(self.lineage).decode()
        if self.openings:
            state["openings"] = self.openings
        if self.losses:
            state["losses"] = self.losses
            state["lost"] = msgspec.json.encode(self.lost).decode()
        for key, result in self.results.items():
            facts = msgspec.to_builtins({name: getattr(result, name) for name in _FACT_NAMES})
            if not result.peaks:
                del facts["peaks"]
            state[f"facts/{key}"] = msgspec.json.encode(facts).decode()
            state[f"layout/{key}"] = result.layout
            state["params" if result is self.newest else f"content/{key}"] = result.content
            if result.velocity is not None:
                state[velocity_name(key)] = result.velocity
        return state

    @classmethod
    def of(cls, state: HeldState) -> GroupState:
        """The inverse of `held`. Raises RemoteProtocolError for any other state."""
        try:
            state = upgraded_state(state)
            results = {key: _result(state, key) for key in state["kinds"].split()}
            tally = msgspec.json.decode(state["tally"], type=MeanTally)
            forgotten = int(state.get("forgotten", 0))
            lost = msgspec.json.decode(state.get("lost", "[]"), type=tuple[LostSum, ...])
            losses = int(state.get("losses", 0))
            openings = int(state.get("openings", 0))
            version = int(state["version"])
            lineage = msgspec.json.decode(state.get("lineage", "[]"), type=Lineage)
            return cls(int(state["step"]), version, results, forgotten, tally, losses, lost, openings, lineage=lineage)
        except (AttributeError, KeyError, TypeError, ValueError, msgspec.DecodeError) as error:
            raise RemoteProtocolError("received a state that no group can have") from error


def velocity_name(key: str) -> str:
    """The name of a loop's velocity in a held state."""
    return f"velocity/{key}"


@lru_cache(maxsize=2 * (KEPT_RESULTS + KEPT_STARTS))  # each step checks all results of two states, several times
def _decoded_facts(text: str) -> _Facts:
    return msgspec.json.decode(text, type=_Facts)


def _result(state: HeldState, key: str) -> StepResult:
    facts = _decoded_facts(state[f"facts/{key}"])
    result = StepResult(
        **{name: getattr(facts, name) for name in _FACT_NAMES},
        layout=state[f"layout/{key}"],
        content=state.get(f"content/{key}", state["params"]),
        velocity=state.get(velocity_name(key)),
    )
    if result.call.key != key or (result.loop is not None) != (key == loop_key(result.call.position.stage)):
        raise ValueError("a result does not fit its key")
    if result.content.shape != (TreeLayout.parse(result.layout).nbytes,):
        raise ValueError("a result does not fit its layout")
    if result.velocity is not None:
        momentum = result.momentum
        if momentum is None or result.velocity.shape != (momentum.velocity_layout.nbytes,):
            raise ValueError("a velocity does not fit its result")
    return result
