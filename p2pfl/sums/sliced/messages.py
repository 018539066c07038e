"""The messages of a sum by slices."""

from __future__ import annotations

from p2pfl.errors import ImpossibleValue
from p2pfl.sums.sliced.checksums import SignedChecksum
from p2pfl.sums.sliced.recipe import Addend, Slice, SlicePlace
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["AddSlice", "AwaitSlice", "FetchSlice", "MaskedSlice", "PlainSlice", "SliceAdded", "SlicesAdded"]


class PlainSlice(Message, reveals=Reveals.UPDATE):
    """The answer to FetchSlice, in a course without masks.

    A slice of an update has its own checksum. A slice of a sum has its addends, and the checksum of each.
    """

    entries: Tensors
    checksums: list[SignedChecksum]
    addends: list[Addend]


class MaskedSlice(Message, reveals=Reveals.MASKED_UPDATE):
    """The answer to FetchSlice, in a course with masks; see PlainSlice."""

    entries: Tensors
    checksums: list[SignedChecksum]
    addends: list[Addend]
    hash: str = ""
    """That of the update, or of this slice of the sum."""
    waited: float = 0.0
    """The seconds for which an AwaitSlice has waited for the slice to be made."""


class FetchSlice(Request[PlainSlice | MaskedSlice], reveals=Reveals.NOTHING, task="send a slice"):
    """Asks for a slice of the receiver's update, or for a slice of the sum that it has added or gathered."""

    slice: Slice


class AwaitSlice(Request[MaskedSlice], reveals=Reveals.NOTHING, task="send a slice"):
    """FetchSlice, ahead of time. It is answered as soon as the receiver has made that slice in this session."""

    session: str
    place: SlicePlace


class SliceAdded(Message, reveals=Reveals.DIGESTS):
    """The answer to AddSlice: the seconds that each update's slice took to come, or None if it did not come.

    `hash` is that of the sum; empty if an update is missing or garbled. `garbled`: the seats whose slices did not match
    their checksums, which may be the fault of either end.
    """

    seconds: list[float | None]
    hash: str
    garbled: tuple[int, ...] = ()


class AddSlice(Request[SliceAdded], reveals=Reveals.DIGESTS, task="add up a slice"):
    """Fetch these entries of these updates, and add them in this order."""

    addends: list[Addend]
    start: int
    stop: int

    def __post_init__(self) -> None:
        if not self.addends or len({each.seat for each in self.addends if each.weight > 0}) < len(self.addends):
            raise ImpossibleValue("the updates of a sum must be of different seats, and have positive weights")


class SlicesAdded(Message, reveals=Reveals.DIGESTS):
    """The slices of a round's sum are ready to be fetched."""

    slices: tuple[Slice, ...]
