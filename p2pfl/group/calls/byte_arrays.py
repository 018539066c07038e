"""The arrays of a group's state, as its replica sees them, and the check of a proposed result."""

from __future__ import annotations

import numpy as np

from p2pfl.errors import RemoteProtocolError
from p2pfl.group.agreement.replica import HeldState
from p2pfl.group.calls.results import GroupState, StepResult, velocity_name
from p2pfl.sums.trees.layout import FLOATS, TreeLayout, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["ByteArrays"]

_STEPS = {"f16": 2.0**-10, "bf16": 2.0**-7, "f32": 2.0**-23}  # between two numbers of a type, relative to them
_TINY = {"f16": 2.0**-24, "bf16": 2.0**-133, "f32": 2.0**-149}  # the same, near zero
_WIDE_ROUNDING = 2.0**-40  # of a leaf's largest entry; a result is made in long doubles, which differ between CPUs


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
        result = GroupState.of(state).newest
        if result is None or (result.call.is_start and not own):
            return []
        wrong = _wrong_velocity(result, own.get(velocity_name(result.call.key)))
        if own.get("params") is result.content:
            return wrong
        layout = TreeLayout.parse(result.layout)
        return wrong + _wrong_leaves(layout, own.get("params", result.content), result.content, result.call.is_mean)


def _wrong_velocity(result: StepResult, own: Vector | None) -> list[str]:
    if own is result.velocity:
        return []
    momentum = result.momentum
    if momentum is None or result.velocity is None:
        return ["the momentum"]
    expected = result.velocity if own is None else own
    wrong = _wrong_leaves(momentum.velocity_layout, expected, result.velocity, is_mean=True)
    return [f"the momentum of {name}" for name in wrong]


def _wrong_leaves(layout: TreeLayout, expected: Vector, found: Vector, is_mean: bool) -> list[str]:
    if expected.shape != found.shape:
        return ["the shapes of the tree"]
    pairs = zip(layout.views(expected), layout.views(found), strict=True)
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
