"""The state that a group commits: the latest result for each kind of tree."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple

import numpy as np

from p2pfl.errors import RemoteProtocolError
from p2pfl.group.agreement.replica import HeldState
from p2pfl.sums.trees.layout import FLOATS, TreeLayout, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["ByteArrays", "GroupState", "StepResult"]

_MAX_KINDS = 16  # the result of the kind that was used longest ago is forgotten
_STEPS = {"f16": 2.0**-10, "bf16": 2.0**-7, "f32": 2.0**-23}  # between two numbers of a type, relative to them
_TINY = {"f16": 2.0**-24, "bf16": 2.0**-133, "f32": 2.0**-149}  # the same, near zero
_WIDE_ROUNDING = 2.0**-40  # of a leaf's largest entry; a result is made in long doubles, which differ between CPUs


class StepResult(NamedTuple):
    """The result of a sum, or the tree that a group starts from."""

    version: int
    """The number of results up to this one."""
    layout: Vector
    """See `TreeLayout.encoded`."""
    content: Vector
    seats: tuple[int, ...]
    """The members whose values are in it."""
    is_start: bool


@dataclass(frozen=True, slots=True)
class GroupState:
    """A program may average a model and add up metrics in turn. A member that returns needs the latest of each."""

    step: int
    """The number of sums."""
    results: dict[str, StepResult]
    """By kind, the newest last."""

    @property
    def version(self) -> int:
        """The number of results, which counts starts too."""
        return max((result.version for result in self.results.values()), default=0)

    def after(
        self, kind: str, layout: TreeLayout, content: Vector, seats: tuple[int, ...], *, is_start: bool
    ) -> GroupState:
        """The state with one more result. A start is no step."""
        encoded = self.results[kind].layout if kind in self.results else layout.encoded
        others = [(other, result) for other, result in self.results.items() if other != kind]
        newest = kind, StepResult(self.version + 1, encoded, content, seats, is_start)
        return GroupState(self.step if is_start else self.step + 1, dict([*others, newest][-_MAX_KINDS:]))

    def held(self) -> HeldState:
        """The state as a replica holds it. The newest result is `params`."""
        state: dict[str, object] = {"step": self.step, "kinds": " ".join(self.results), "params": np.empty(0, np.uint8)}
        for kind, result in self.results.items():
            state[f"version/{kind}"] = result.version
            state[f"start/{kind}"] = int(result.is_start)
            state[f"layout/{kind}"] = result.layout
            state[f"seats/{kind}"] = " ".join(map(str, result.seats))
            state["params" if result.version == self.version else f"content/{kind}"] = result.content
        return state

    @classmethod
    def of(cls, state: HeldState) -> GroupState:
        """The inverse of `held`. Raises RemoteProtocolError for any other state."""
        try:
            return cls(int(state["step"]), {kind: _result(state, kind) for kind in state["kinds"].split()})
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            raise RemoteProtocolError("received a state that no group can have") from error


def _result(state: HeldState, kind: str) -> StepResult:
    layout = state[f"layout/{kind}"]
    content = state.get(f"content/{kind}", state["params"])
    if content.shape != (TreeLayout.parse(layout).nbytes,):
        raise ValueError("a result does not fit its layout")
    seats = tuple(map(int, state[f"seats/{kind}"].split()))
    return StepResult(int(state[f"version/{kind}"]), layout, content, seats, bool(state[f"start/{kind}"]))


class ByteArrays:
    """The arrays of a group's state are flat bytes; see StateArrays."""

    def dtype(self, array: Vector) -> DType:
        return "u8"

    def raw(self, array: Vector) -> Vector:
        return array

    def made(self, raw: Vector, dtype: DType, shape: tuple[int, ...]) -> Vector:
        if dtype != "u8" or len(shape) != 1:
            raise RemoteProtocolError("the state of a group has only flat bytes")
        return raw

    def wrong_in(self, state: HeldState, own: HeldState) -> list[str]:
        """Only the newest result is made from a sum. The tree that a group starts from may have any numbers."""
        results = GroupState.of(state).results
        if not results or own.get("params") is state["params"]:
            return []
        kind, result = max(results.items(), key=lambda each: each[1].version)
        if result.is_start and not own:
            return []
        expected = own.get("params", result.content)
        if expected.shape != result.content.shape:
            return ["the shapes of the tree"]
        layout = TreeLayout.parse(result.layout)
        pairs = zip(layout.views(expected), layout.views(result.content), strict=True)
        is_mean = kind.startswith("mean")
        return [leaf.name for (leaf, ours), (_, theirs) in pairs if not _are_close(ours, theirs, leaf.dtype, is_mean)]


def _are_close(ours: Vector, theirs: Vector, dtype: DType, is_mean: bool) -> bool:
    """Whether a leaf of a result is finite, and differs from ours only as another CPU may round it."""
    ours = values_of(ours, dtype)
    theirs = values_of(theirs, dtype)
    if dtype in FLOATS and not np.isfinite(theirs).all():
        return False
    if np.array_equal(ours, theirs):
        return True
    if dtype not in FLOATS and not is_mean:
        return False
    wide = ours.astype(np.float64)
    sizes = np.abs(wide)
    step = _STEPS.get(dtype, 0.0) * sizes + _TINY.get(dtype, 0.0) if dtype in FLOATS else 1.0
    with np.errstate(over="ignore"):
        return bool((np.abs(wide - theirs) <= step + _WIDE_ROUNDING * sizes.max()).all())
