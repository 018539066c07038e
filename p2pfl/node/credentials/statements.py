"""Signed statements about who may take part in a network.

Each signature covers a `scope`, which names the network, so that a statement is void in all others.
"""

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING

import msgspec

from p2pfl.errors import ImpossibleValue
from p2pfl.node.credentials.records import MAX_CHARACTERS, Verify

if TYPE_CHECKING:
    from p2pfl.crypto.signing import Signer

__all__ = ["Admission", "Removal", "Voucher"]


@dataclass(frozen=True)
class Removal:
    """A manager's statement that a site is removed, or that it takes its own removal back."""

    remover: str
    peer: str
    """The site's id. Empty if its invitation has not been used."""
    key: str = ""
    """The id of the key in the site's personal invitation, if it has one."""
    name: str = ""
    number: int = 0
    """Of two statements by one manager about the same site, the higher number counts."""
    undone: bool = False
    listed: bool = False
    """Whether the manager's allow file is the cause."""
    signature: str = ""

    def __post_init__(self) -> None:
        _check(self.number, self.remover, self.peer, self.key, self.name, self.signature)

    @property
    def site(self) -> str:
        """The site's id, or the key of its invitation if that has not been used."""
        return self.peer or self.key

    def signed(self, signer: Signer, scope: str) -> Removal:
        """The same statement with the remover's signature."""
        return replace(self, signature=signer.sign(self._content(scope)))

    def is_genuine(self, verify: Verify, scope: str) -> bool:
        """Whether the remover has signed it for this network."""
        return verify(self.remover, self._content(scope), self.signature)

    def _content(self, scope: str) -> bytes:
        said = [scope, self.remover, self.peer, self.key, self.name, self.number, self.undone, self.listed]
        return b"p2pfl removal v1\0" + msgspec.json.encode(said)


@dataclass(frozen=True)
class Voucher:
    """The public part of an invitation: a manager certifies a key, whose owner may bind one identity to a name.

    The shared invitation of a network has only `key`. It admits any number of sites.
    """

    key: str
    inviter: str = ""
    name: str = ""
    expires: int = 0
    """The Unix time after which a first use is refused; 0: never."""
    signature: str = ""

    def __post_init__(self) -> None:
        _check(self.expires, self.key, self.inviter, self.name, self.signature)

    def signed(self, signer: Signer, scope: str) -> Voucher:
        """The same voucher with the inviter's signature."""
        return replace(self, signature=signer.sign(self._content(scope)))

    def is_genuine(self, verify: Verify, scope: str) -> bool:
        """Whether the inviter has signed it for this network."""
        return verify(self.inviter, self._content(scope), self.signature)

    def _content(self, scope: str) -> bytes:
        return b"p2pfl voucher v1\0" + msgspec.json.encode([scope, self.key, self.inviter, self.name, self.expires])


@dataclass(frozen=True)
class Admission:
    """The use of an invitation by one identity. Without a holder, it says that the invitation exists."""

    voucher: Voucher
    holder: str = ""
    by_key: str = ""
    """The signature by the invitation's key."""
    by_holder: str = ""
    """The holder's signature. Without it, a site could void its invitation in the name of another."""

    def __post_init__(self) -> None:
        _check(0, self.holder, self.by_key, self.by_holder)

    @classmethod
    def of(cls, voucher: Voucher, key: Signer, holder: Signer) -> Admission:
        """Bind the identity `holder` to an invitation, with the invitation's `key`."""
        content = cls(voucher, holder.peer_id)._content
        return cls(voucher, holder.peer_id, key.sign(content), holder.sign(content))

    def is_bound(self, verify: Verify) -> bool:
        """Whether both the invitation's key and the holder have signed it. The voucher is not checked."""
        content = self._content
        return verify(self.voucher.key, content, self.by_key) and verify(self.holder, content, self.by_holder)

    @property
    def text(self) -> str:
        """The short form that a node shows in its handshakes. The other end knows the holder."""
        return msgspec.json.encode([*vars(self.voucher).values(), self.by_key, self.by_holder]).decode()

    @classmethod
    def parse(cls, text: object, holder: str) -> Admission | None:
        """Read what a peer has shown. None: it is no admission."""
        if not isinstance(text, str):
            return None
        try:
            told = msgspec.json.decode(text, type=tuple[str, str, str, int, str, str, str])
            return cls(Voucher(*told[:5]), holder, *told[5:])
        except msgspec.DecodeError, ImpossibleValue:
            return None

    @property
    def _content(self) -> bytes:
        return b"p2pfl admission v1\0" + msgspec.json.encode([self.voucher.key, self.voucher.signature, self.holder])


def _check(number: int, *texts: str) -> None:
    if not 0 <= number < 1 << 62 or not all(len(text) <= MAX_CHARACTERS and text.isprintable() for text in texts):
        raise ImpossibleValue("an invitation or a removal has a number out of range, or a long or unprintable text")
