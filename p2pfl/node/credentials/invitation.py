"""Invitations: one line of text with all that a host needs to join a network.

The line is `p2pfl1`, followed in base32 by the length of the address, the peer id of the hub, the network key, the
address and a check sum. So it has only letters and digits. A double click selects it, and spaces, line breaks, quotes
and capitals do no harm.

A personal invitation begins with `p2pfl8`, and has two bytes of length, a MessagePack array and the check sum. In place
of the network key it has the two keys that the handshake derives from it, so its owner cannot make a shared invitation.

Both may have an ending: `0x0`, two bytes of length, `since`, `author` and a check sum.

An invitation with relays has `p2pfl9`, two bytes of length, their addresses and a check sum in front of all that.
"""

import base64
import binascii
import hashlib
import re
from dataclasses import dataclass, field, replace
from pathlib import Path

import msgspec

from p2pfl.crypto.identity import PUBLIC_KEY_BYTES, Identity, NetworkKey, is_peer_id, peer_id_of
from p2pfl.crypto.keyfile import read_secret
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import ConfigError, IdentityError, ImpossibleValue, require
from p2pfl.link.address import parse_address
from p2pfl.node.credentials.statements import Admission, Voucher
from p2pfl.text import decode_text

__all__ = [
    "MAX_NAME_BYTES", "RELAY_KEY", "SHOWN", "HandshakeKeys", "Invitation", "Personal", "admission_of",
    "is_invitation", "network_secret", "relay_key", "shared_key",
]  # fmt: skip

MAX_NAME_BYTES = 50  # a node shows its invitation in handshakes, which have little room
RELAY_KEY = "relay-"  # the start of its text, so that nobody gives a relay the network key by mistake
SHOWN = "admission"  # the key of a node's admission in the capabilities of its handshakes
_MAX_ADDRESSES = 5
_START = re.compile(r"p2pfl([0189])")  # cannot occur within an invitation: base32 lacks these digits
_VERSION, _PERSONAL, _RELAYED = "1", "8", "9"
_ENDING = "0x0"
_SINCE_BYTES = 5
_ID_BYTES = 32
_KEY_BYTES = 32
_SUM_BYTES = 8
_USUAL_NETWORK = "p2pfl"
_MEND = "copy all of it again, or ask for a new one"


@dataclass(frozen=True, slots=True)
class HandshakeKeys(NetworkKey):
    """The two keys that the handshake derives from a network key. They do not reveal that key."""

    second: bytes = field(repr=False)

    @property
    def psks(self) -> tuple[bytes, bytes]:
        """See NetworkKey."""
        return self.secret, self.second


@dataclass(frozen=True, slots=True)
class Personal:
    """The part of an invitation that makes it one site's."""

    voucher: Voucher
    seed: bytes = field(repr=False)
    """The secret of the voucher's key."""
    shared: str
    """The id of the network's `shared_key`."""
    author: str
    also: tuple[str, ...] = ()
    """Addresses of further nodes."""
    leads_to_inviter: bool = True
    """False: the inviter does not listen, and any node may answer at the invitation's address."""


def shared_key(key: NetworkKey) -> Identity:
    """The signing key with which a node proves that it has the network key itself, as in a shared invitation."""
    return Identity(hashlib.blake2b(b"p2pfl shared invitation", digest_size=32, key=key.secret).digest())


def relay_key(key: NetworkKey) -> NetworkKey:
    """The key of the links to dedicated relays. Every member can derive it, and it reveals no other key."""
    return NetworkKey(hashlib.blake2b(b"p2pfl relay", digest_size=32, key=key.psks[1]).digest())


def admission_of(identity: Identity, key: NetworkKey, personal: Personal | None) -> Admission:
    """The proof that a node shows in its handshakes."""
    secret = shared_key(key) if personal is None else Identity(personal.seed)
    voucher = Voucher(secret.peer_id) if personal is None else personal.voucher
    return Admission.of(voucher, IdentitySigner(secret), IdentitySigner(identity))


@dataclass(frozen=True, slots=True)
class Invitation:
    """Names a node of a network, and has the key to it. A shared one admits anyone, a personal one a single site."""

    address: str
    """The address at which the hub listens, such as 192.168.1.20:7700."""
    hub: str
    """The peer id of the node that invites, usually the hub. No other node may answer at the address."""
    key: NetworkKey
    network: str = _USUAL_NETWORK
    """The name of the network."""
    personal: Personal | None = None
    since: int = 0
    """The number of the oldest run that it accepts; see `new_run`."""
    author: str = ""
    """The id of the course's author, in a shared invitation that another node has made."""
    relays: tuple[str, ...] = ()
    """The addresses of the network's dedicated relays. `address` may be one of them."""

    def __post_init__(self) -> None:
        """Raises ConfigError for an address that others cannot dial."""
        for address in (*self.addresses, *self.relays):
            require(parse_address(address).port > 0, f"address {address!r} has port 0; name the port")
            require(len(address) < 256 or address is self.address, "an address of --also has over 255 characters")
        many = f"an invitation has room for {_MAX_ADDRESSES} addresses; name fewer with --also"
        require(len(self.addresses) <= _MAX_ADDRESSES, many)
        require(is_peer_id(self.hub), f"{self.hub!r} is not a peer id; it must have all 52 characters")
        size = len(self._place.encode())
        require(size < 256, f"the address and the network's name have {size} bytes; at most 255 are possible")
        require(self._place.isprintable(), "the address or the network's name has invisible characters; remove them")

    @property
    def addresses(self) -> tuple[str, ...]:
        """All addresses at which the invited site looks for the course."""
        return (self.address, *(self.personal.also if self.personal else ()))

    @property
    def text(self) -> str:
        """The invitation as one line, without a line feed."""
        ending = _framed(self.since.to_bytes(_SINCE_BYTES) + _decoded(self.author))
        start = f"p2pfl{_RELAYED}{_framed(' '.join(self.relays).encode())}" if self.relays else ""
        return start + (f"{self._body}{_ENDING}{ending}" if self.since or self.author else self._body)

    @property
    def _body(self) -> str:
        if (own := self.personal) is not None:
            signature = base64.urlsafe_b64decode(own.voucher.signature)  # it begins with the inviter's public key
            keys = (*self.key.psks, own.seed, _decoded(own.shared), _decoded(own.author), signature)
            told = (own.voucher.name, own.voucher.expires, self.network, self.addresses, own.leads_to_inviter)
            return f"p2pfl{_PERSONAL}{_framed(msgspec.msgpack.encode((*keys, *told)))}"
        place = self._place.encode()
        content = bytes([len(place)]) + _decoded(self.hub) + self.key.secret + place
        return f"p2pfl{_VERSION}{_encoded(content + _check_sum(content))}"

    @classmethod
    def parse(cls, text: str) -> Invitation:
        """Find an invitation in a text, and read it.

        Raises ConfigError if there is none, or if it is incomplete or damaged. The message does not repeat the text.
        """
        version, letters = _letters(text)
        content, rest = _content(letters, framed=version != _VERSION)
        if version == _RELAYED:
            require(rest.startswith((f"p2pfl{_VERSION}", f"p2pfl{_PERSONAL}")), f"the invitation is damaged; {_MEND}")
            return replace(cls.parse(rest), relays=tuple(content[2:].decode(errors="replace").split()))
        has_ending = rest and _ENDING.startswith(rest[: len(_ENDING)])
        ending = _content(rest[len(_ENDING) :], framed=True)[0][2:] if has_ending else b""
        since, author = int.from_bytes(ending[:_SINCE_BYTES]), _encoded(ending[_SINCE_BYTES:][:_ID_BYTES])
        if version == _PERSONAL:
            return replace(_personal(content[2:]), since=since)
        hub, key = content[1 : 1 + _ID_BYTES], content[1 + _ID_BYTES : 1 + _ID_BYTES + _KEY_BYTES]
        address, _, network = content[1 + _ID_BYTES + _KEY_BYTES :].decode().partition(" ")
        return cls(address, _encoded(hub), NetworkKey(key), network or _USUAL_NETWORK, since=since, author=author)

    @property
    def _place(self) -> str:
        return self.address if self.network == _USUAL_NETWORK else f"{self.address} {self.network}"


def is_invitation(text: str) -> bool:
    """Whether a text contains an invitation, which may still be damaged. An address or a path is none.

    >>> is_invitation("hub.example:7700"), is_invitation("p2pfl1q2sd...")
    (False, True)
    """
    return _START.search(_bare(text)) is not None


def network_secret(file: Path | None) -> tuple[NetworkKey | None, Invitation | None]:
    """The key in the file of --network-key, and the invitation if the file has one. Raises UserError."""
    if file is None:
        return None, None
    text = decode_text(read_secret(file, "network key"), "replace")
    invitation = Invitation.parse(text) if is_invitation(text) else None
    return (NetworkKey.parse(text) if invitation is None else invitation.key), invitation


def _bare(text: str) -> str:
    """The letters and digits of a text, in lower case."""
    return re.sub(r"[^a-z0-9]", "", text.lower())


def _personal(packed: bytes) -> Invitation:
    """Read the content of a personal invitation. Raises ConfigError."""
    layout = tuple[bytes, bytes, bytes, bytes, bytes, bytes, str, int, str, tuple[str, ...], bool]
    try:
        first, second, seed, shared, author, signature, name, expires, network, (address, *also), leads = (
            msgspec.msgpack.decode(packed, type=layout)
        )
        inviter, signed = peer_id_of(signature[:PUBLIC_KEY_BYTES]), base64.urlsafe_b64encode(signature).decode()
        voucher = Voucher(Identity(seed).peer_id, inviter, name, expires, signed)
        personal = Personal(voucher, seed, _encoded(shared), _encoded(author), tuple(also), leads)
        return Invitation(address, inviter, HandshakeKeys(first, second), network, personal)
    except ValueError, msgspec.DecodeError, IdentityError, ImpossibleValue:
        raise ConfigError(f"the invitation is damaged; {_MEND}") from None


def _letters(text: str) -> tuple[str, str]:
    """The version, and the text after the beginning of the invitation. More text may follow it. Raises ConfigError."""
    bare = _bare(text)
    start = _START.search(bare)
    if start is None:
        raise ConfigError("this is not an invitation; copy the whole line that begins with p2pfl1, p2pfl8 or p2pfl9")
    require(start[1] != "0", "a newer p2pfl has made this invitation; install the same version here")
    return start[1], bare[start.end() :]


def _framed(packed: bytes) -> str:
    content = len(packed).to_bytes(2) + packed
    return _encoded(content + _check_sum(content))


def _content(letters: str, *, framed: bool) -> tuple[bytes, str]:
    """The bytes that the first letters stand for, without the check sum, and the other letters. Raises ConfigError."""
    damaged = f"the invitation is damaged; {_MEND}"
    try:
        if framed:
            size = int.from_bytes(_decoded(letters[:4])) + 2 + _SUM_BYTES if len(letters) > 3 else 3
        else:
            size = _decoded(letters[:2])[0] + 1 + _ID_BYTES + _KEY_BYTES + _SUM_BYTES if len(letters) > 1 else 1
        count = -(-8 * size // 5)
        require(len(letters) >= count, "the invitation is incomplete; copy all of it, in quotes if it has a line break")
        data = _decoded(letters[:count])
    except binascii.Error:
        raise ConfigError(damaged) from None
    content = data[:-_SUM_BYTES]
    require(_check_sum(content) == data[-_SUM_BYTES:] and _encoded(data) == letters[:count], damaged)
    return content, letters[count:]


def _check_sum(content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=_SUM_BYTES, person=b"p2pfl invitation").digest()


def _encoded(data: bytes) -> str:
    return base64.b32encode(data).decode().rstrip("=").lower()


def _decoded(letters: str) -> bytes:
    return base64.b32decode(letters.upper() + "=" * (-len(letters) % 8))
