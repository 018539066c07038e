"""Fast signatures and random secrets for simulated nodes. They are reproducible, and give no security."""

import hashlib
import hmac
import re
from dataclasses import dataclass, field
from itertools import count

from p2pfl.link.memory.secrets import seeded_bytes

__all__ = ["SimulatedSigner"]

_SIMULATED_ID = re.compile(r"seat\d{7,}")  # the ids made by Register; no real peer id has this form


@dataclass(frozen=True, slots=True)
class SimulatedSigner:
    """A Signer for a simulated node. A signature costs a microsecond, and is equal in every run.

    Raises ValueError for any id that Register has not made, so that it can never replace a real key.
    """

    peer_id: str
    life: str = ""
    """The seed of its secrets, different for each world and for each start of the node."""
    _drawn: count[int] = field(default_factory=count, init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        if not _SIMULATED_ID.fullmatch(self.peer_id):
            raise ValueError(f"{self.peer_id!r} is not the id of a simulated node")

    def sign(self, statement: bytes) -> str:
        """Sign a statement: 32 hexadecimal digits, its BLAKE2b hash with the peer id as key."""
        return _signature(self.peer_id, statement)

    def verifies(self, peer_id: str, statement: bytes, signature: str) -> bool:
        """Whether the simulated node with this id made the signature; False for ids of real nodes."""
        if not _SIMULATED_ID.fullmatch(peer_id):
            return False
        return hmac.compare_digest(_signature(peer_id, statement).encode(), signature.encode())

    def draw(self, size: int) -> bytes:
        """Draw random bytes for secrets. They are equal in every run, so they protect nothing."""
        return seeded_bytes(f"{self.life}/{self.peer_id}/{next(self._drawn)}", size)


def _signature(peer_id: str, statement: bytes) -> str:
    return hashlib.blake2b(statement, digest_size=16, key=peer_id.encode(), person=b"p2pfl-simulated").hexdigest()
