"""The arrays of a group's state, as its replica sees them."""

from p2pfl.consensus.replica import HeldState
from p2pfl.errors import RemoteProtocolError
from p2pfl.sums.vectors import Vector
from p2pfl.wire.tensor import DType

__all__ = ["ByteArrays"]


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
        """All members compute the same bits, and a replica has one array for each hash."""
        wrong = [name for name, array in own.items() if state.get(name) is not array]
        return ["the result" if name == "params" else "the momentum" for name in wrong]
