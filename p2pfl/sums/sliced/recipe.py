"""The description of a sum by slices, from which every peer can make the sum itself."""

from collections.abc import Sequence
from dataclasses import dataclass

from p2pfl.crypto.masks import Binding, MaskCipher
from p2pfl.sums.encoding import Words
from p2pfl.sums.protocols.secagg_masks import SeededMask, UnmaskedSum

__all__ = ["Addend", "Recipe", "Slice", "SlicePlace", "SlicePlan", "cuts_of"]


@dataclass(frozen=True, slots=True)
class Addend:
    """An update that the peer in this seat keeps. A masked one has its weight inside."""

    seat: int
    hash: str
    weight: float = 1.0
    sender: str = ""
    """The id that signs the checksums of its slices. `Slicing` fills it in."""


@dataclass(frozen=True, slots=True)
class Slice:
    """The entries from `start` to `stop` of a vector with this hash, which the peer in this seat keeps."""

    seat: int
    hash: str
    start: int
    stop: int
    addends: str = ""
    """For a slice of a sum, the `addends_hash` of its updates."""

    @property
    def place(self) -> SlicePlace:
        return SlicePlace(self.seat, self.start, self.stop, is_sum=bool(self.addends))


@dataclass(frozen=True, slots=True)
class SlicePlace:
    """A slice of a seat's update, or of the sum that it adds, before that has a hash."""

    seat: int
    start: int
    stop: int
    is_sum: bool


def cuts_of(places: Sequence[SlicePlace]) -> tuple[int, ...]:
    """The bounds of slices that follow each other."""
    return (0, *(place.stop for place in places))


@dataclass(frozen=True, slots=True)
class SlicePlan:
    """The way in which a session is added if nobody is lost: the seats that send, and the slices of the sum."""

    session: str
    senders: tuple[int, ...]
    sums: tuple[SlicePlace, ...]
    is_urgent: bool = True
    """Whether members confirm the sum, and so need it before the leader does."""


@dataclass(frozen=True, slots=True)
class Recipe:
    """The slices of a sum. For a masked one also its session, the masks left in it with their signs, its ranges and
    its cipher.

    A small masked sum has no slices, since its members hold it whole.
    """

    slices: tuple[Slice, ...]
    nonce: str = ""
    model: str = ""
    roster: bytes = b""
    masks: tuple[tuple[bytes, bool], ...] = ()
    ranges: bytes = b""
    cipher: MaskCipher = "chacha20"
    updates: tuple[Addend, ...] = ()
    """In place of slices: the compressed updates that each peer fetches whole."""
    lost_seeds: tuple[bytes, ...] = ()
    """Those of the mask keys of members that were lost before the sum was closed. They prove these members' masks."""

    def unmasked(self, total: Words, schema: str) -> UnmaskedSum:
        """The sum without its masks. `total` is only read. `schema`: that of the session's terms."""
        masks = (SeededMask(*each) for each in self.masks)
        return UnmaskedSum(total, masks, Binding(self.roster, self.model, schema, self.cipher))
