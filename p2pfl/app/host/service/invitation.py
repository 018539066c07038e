"""Invitations: one line of text with all that a host needs to join a network.

The line is `p2pfl1`, followed in base32 by the length of the address, the peer id of the hub, the network key, the
address and a check sum. So it has only letters and digits. A double click selects it, and spaces, line breaks, quotes
and capitals do no harm.
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import re
from dataclasses import dataclass

from p2pfl.crypto.identity import NetworkKey, is_peer_id
from p2pfl.errors import ConfigError, require
from p2pfl.link.address import parse_address

__all__ = ["Invitation", "is_invitation"]

_START = re.compile(r"p2pfl([0189])")  # cannot occur within an invitation: base32 lacks these digits
_VERSION = "1"
_ID_BYTES = 32
_KEY_BYTES = 32
_SUM_BYTES = 8
_USUAL_NETWORK = "p2pfl"
_MEND = "copy all of it again, or ask for a new one"


@dataclass(frozen=True, slots=True)
class Invitation:
    """Names the hub of a network, and contains the network's key. Anyone with it can join."""

    address: str
    """The address at which the hub listens, such as 192.168.1.20:7700."""
    hub: str
    """The peer id of the hub. No other node may answer at the address."""
    key: NetworkKey
    network: str = _USUAL_NETWORK
    """The name of the network."""

    def __post_init__(self) -> None:
        """Raises ConfigError for an address that others cannot dial."""
        require(parse_address(self.address).port > 0, f"address {self.address!r} has port 0; name the port")
        require(is_peer_id(self.hub), f"{self.hub!r} is not a peer id; it must have all 52 characters")
        size = len(self._place.encode())
        require(size < 256, f"the address and the network's name have {size} bytes; at most 255 are possible")
        require(self._place.isprintable(), "the address or the network's name has invisible characters; remove them")

    @property
    def text(self) -> str:
        """The invitation as one line, without a line feed."""
        place = self._place.encode()
        content = bytes([len(place)]) + _decoded(self.hub) + self.key.secret + place
        return f"p2pfl{_VERSION}{_encoded(content + _check_sum(content))}"

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Find an invitation in a text, and read it.

        Raises ConfigError if there is none, or if it is incomplete or damaged. The message does not repeat the text.
        """
        content = _content(_letters(text))
        hub, key = content[1 : 1 + _ID_BYTES], content[1 + _ID_BYTES : 1 + _ID_BYTES + _KEY_BYTES]
        address, _, network = content[1 + _ID_BYTES + _KEY_BYTES :].decode().partition(" ")
        return cls(address, _encoded(hub), NetworkKey(key), network or _USUAL_NETWORK)

    @property
    def _place(self) -> str:
        return self.address if self.network == _USUAL_NETWORK else f"{self.address} {self.network}"


def is_invitation(text: str) -> bool:
    """Whether a text contains an invitation, which may still be damaged. An address or a path is none.

    >>> is_invitation("hub.example:7700"), is_invitation("p2pfl1q2sd...")
    (False, True)
    """
    return _START.search(_bare(text)) is not None


def _bare(text: str) -> str:
    """The letters and digits of a text, in lower case."""
    return re.sub(r"[^a-z0-9]", "", text.lower())


def _letters(text: str) -> str:
    """The text after the beginning of the invitation. More text may follow it. Raises ConfigError."""
    bare = _bare(text)
    start = _START.search(bare)
    if start is None:
        raise ConfigError("this is not an invitation; copy the whole line that begins with p2pfl1")
    require(start[1] == _VERSION, "a newer p2pfl has made this invitation; install the same version here")
    return bare[start.end() :]


def _content(letters: str) -> bytes:
    """What the letters stand for, without the check sum. Raises ConfigError."""
    damaged = f"the invitation is damaged; {_MEND}"
    try:
        size = _decoded(letters[:2])[0] + 1 + _ID_BYTES + _KEY_BYTES + _SUM_BYTES if len(letters) > 1 else 1
        count = -(-8 * size // 5)
        require(len(letters) >= count, "the invitation is incomplete; copy all of it, in quotes if it has a line break")
        data = _decoded(letters[:count])
    except binascii.Error:
        raise ConfigError(damaged) from None
    content = data[:-_SUM_BYTES]
    require(_check_sum(content) == data[-_SUM_BYTES:] and _encoded(data) == letters[:count], damaged)
    return content


def _check_sum(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=_SUM_BYTES, person=b"p2pfl invitation").digest()


def _encoded(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def _decoded(letters: str) -> bytes:
    return base64.b32decode(letters.upper() + "=" * (-len(letters) % 8))
