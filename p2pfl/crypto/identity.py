"""Identities of nodes: Ed25519 keys whose hash is the peer id. Also the shared key of a closed network."""

import base64
import hashlib
import os
import re
from dataclasses import dataclass, field
from functools import cached_property, lru_cache
from pathlib import Path
from struct import Struct

from nacl import bindings
from nacl.bindings import (
    crypto_aead_xchacha20poly1305_ietf_decrypt,
    crypto_aead_xchacha20poly1305_ietf_encrypt,
    crypto_pwhash_alg,
    crypto_pwhash_ALG_ARGON2ID13,
    crypto_pwhash_argon2id_MEMLIMIT_MODERATE,
    crypto_pwhash_argon2id_OPSLIMIT_MODERATE,
    crypto_sign,
    crypto_sign_seed_keypair,
)
from nacl.exceptions import CryptoError

from p2pfl.crypto.keyfile import read_secret, write_secret
from p2pfl.crypto.noise import KeyPair
from p2pfl.errors import ConfigError, IdentityError
from p2pfl.text import decode_text, visible

__all__ = [
    "Identity", "NetworkKey", "Succession", "checked_id", "is_peer_id", "named_ids", "peer_id_of", "short_id", "verify",
    "written_id",
]  # fmt: skip

SEED_BYTES = 32
PUBLIC_KEY_BYTES = 32
SIGNATURE_BYTES = 64
_CONTENT_BYTES = (
    SEED_BYTES,
    SEED_BYTES + PUBLIC_KEY_BYTES + SIGNATURE_BYTES,
)  # sizes of a key file's content, without and with a succession

_PEER_ID = re.compile(r"[a-z2-7]{51}[aq]")  # 256 bits in base32; the last letter has only one of them
# Any sign at the start may be meant as a comment, except for a quotation mark that is closed.
_COMMENTED = re.compile(r"""^[\s,"']*([^\w\s,"']|(rem|dnl)[\s:])|^\s*["'][^"']*$|//|/\*|<!--""")
_SUCCESSION = b"p2pfl successor v1"

_SEALED_MAGIC = b"p2pfl sealed id\n"
# magic, Argon2id operations and bytes of memory, salt, nonce; followed by the encrypted content
_SEALED = Struct("<16sQQ16s24s")
_MAX_OPERATIONS = 16
_MAX_MEMORY = 1 << 30  # limits for the values in a file, so that a damaged one cannot use all memory


@lru_cache(maxsize=1024)  # signatures of the same few peers are checked all the time
def peer_id_of(public_key: bytes) -> str:
    """The peer id of an Ed25519 public key (32 bytes): 52 lower-case base32 characters of its BLAKE2b-256 hash."""
    if len(public_key) != PUBLIC_KEY_BYTES:
        raise ValueError(f"an Ed25519 public key must have {PUBLIC_KEY_BYTES} bytes, not {len(public_key)}")
    digest = hashlib.blake2b(public_key, digest_size=32, person=b"p2pfl-peer-id-v1").digest()
    return base64.b32encode(digest).decode().rstrip("=").lower()


def is_peer_id(text: str) -> bool:
    """Whether `text` is a complete peer id, as from `peer_id_of`.

    >>> is_peer_id("q2345")
    False
    """
    return _PEER_ID.fullmatch(text) is not None


def written_id(entry: str) -> str:
    """The peer id in an entry of a list that a person has written or pasted. Any other entry stays as it is.

    A name and a colon may come before the id. Quotes, separators and capitals from a spreadsheet are accepted.

    >>> written_id("north: " + "A" * 52 + ",") == "a" * 52, written_id("North")
    (True, 'North')
    """
    text = visible(entry).lower()
    name, _, rest = text.rpartition(":")
    peer_id = "".join(rest.split()).rstrip(",;").strip(",\"'")
    has_second_id = _PEER_ID.search(name) is not None  # which must not be dropped in silence
    return peer_id if is_peer_id(peer_id) and not has_second_id and not _COMMENTED.search(text) else entry


def checked_id(entry: str, setting: str) -> str:
    """The `written_id` of an entry of a setting. Raises ConfigError with the reason why it has none."""
    if is_peer_id(peer_id := written_id(entry)):
        return peer_id
    if _COMMENTED.search(visible(entry).lower()):
        cause = "it looks commented out; remove it, or begin it with a name or the id"
    elif named_ids(entry):
        cause = "it has more than one name and one id; write each peer on its own, as ID or NAME: ID"
    else:
        cause = "it must have all 52 characters, of a to z and 2 to 7, as `p2pfl id` prints them"
    raise ConfigError(f"{setting}: {entry!r} is not a peer id; {cause}")


def named_ids(text: str) -> list[str]:
    """The peer ids that occur as words in a text."""
    return [word for word in re.findall(r"[a-z0-9]+", visible(text).lower()) if is_peer_id(word)]


def short_id(peer_id: str) -> str:
    """The first ten characters of a peer id. Only for display, never for comparison."""
    return peer_id[:10]


@lru_cache(maxsize=256)  # simulated nodes share a process, and all check the same signature of each member of a sum
def crypto_sign_open(signed: bytes, public_key: bytes) -> bytes:
    """The check of libsodium. A wrong signature raises CryptoError, and so is never remembered."""
    return bindings.crypto_sign_open(signed, public_key)


def verify(public_key: bytes, message: bytes, signature: bytes) -> bool:
    """Whether the owner of `public_key` (32 bytes) made this `signature` (64 bytes) of `message`."""
    if len(public_key) != PUBLIC_KEY_BYTES or len(signature) != SIGNATURE_BYTES:
        return False
    try:
        crypto_sign_open(signature + message, public_key)
    except CryptoError:
        return False
    return True


@dataclass(frozen=True, slots=True)
class Succession:
    """A signed statement that a new key replaces an old one. With it, a node can renew its key and stays trusted."""

    old_key: bytes
    new_key: bytes
    signature: bytes

    @classmethod
    def parse(cls, text: object, new_key: bytes) -> Succession:
        """Parse the text that the owner of `new_key` sent. Raises ValueError."""
        content = base64.b64decode(text, altchars=b"-_", validate=True) if isinstance(text, str) else b""
        if len(content) != PUBLIC_KEY_BYTES + SIGNATURE_BYTES:
            raise ValueError("the text is not a key and a signature")
        return cls(content[:PUBLIC_KEY_BYTES], new_key, content[PUBLIC_KEY_BYTES:])

    @property
    def text(self) -> str:
        """128 characters of URL-safe base64: the old key, then the signature.

        The receiver knows the new key already.
        """
        return base64.urlsafe_b64encode(self.old_key + self.signature).decode()

    @property
    def valid(self) -> bool:
        """Whether the old key signed the statement."""
        return verify(self.old_key, _SUCCESSION + self.new_key, self.signature)

    def __repr__(self) -> str:
        return f"<Succession {short_id(peer_id_of(self.old_key))} -> {short_id(peer_id_of(self.new_key))}>"


class Identity:
    """The Ed25519 key pair of a node. Two are equal if their public keys are equal."""

    def __init__(self, seed: bytes, succeeds: bytes = b"") -> None:
        """Create it from the 32 secret bytes. Usually, call `generate`, `load` or `load_or_create` instead.

        `succeeds`: the public key that this one replaces, followed by its signature. Empty if there is none.
        """
        if len(seed) != SEED_BYTES:
            raise IdentityError(f"identity: a seed must have {SEED_BYTES} bytes, not {len(seed)}")
        self._seed = bytes(seed)
        self.public_key, self._secret_key = crypto_sign_seed_keypair(self._seed)
        self.peer_id = peer_id_of(self.public_key)
        """The id of a node with this identity."""
        self.succession: Succession | None = None
        if succeeds:
            self.succession = Succession(succeeds[:PUBLIC_KEY_BYTES], self.public_key, succeeds[PUBLIC_KEY_BYTES:])
            if not self.succession.valid:
                raise IdentityError("identity: the previous key did not sign this one; restore the file from a copy")

    @classmethod
    def generate(cls) -> Identity:
        """Create a new identity, without saving it."""
        return cls(os.urandom(SEED_BYTES))

    @classmethod
    def from_seed(cls, seed: bytes) -> Identity:
        """Create the identity of 32 secret bytes. The same seed always gives the same peer id."""
        return cls(seed)

    @classmethod
    def load(cls, path: str | Path, passphrase: str | None = None) -> Identity:
        """Read a key file.

        Raises IdentityError if it is missing, readable by others, damaged, or needs another passphrase.
        """
        path = Path(path)
        data = read_secret(path, "identity")
        sealed = data.startswith(_SEALED_MAGIC) and len(data) > SEED_BYTES
        if sealed and passphrase is None:
            raise IdentityError(f"identity: {path} is encrypted; give its passphrase")
        if sealed:
            data = _unseal(data, passphrase or "", path)
        elif passphrase is not None:
            raise IdentityError(
                f"identity: {path} is not encrypted; leave out the passphrase, or save the file with one"
            )
        if len(data) not in _CONTENT_BYTES:
            raise IdentityError(
                f"identity: {path} is damaged ({len(data)} bytes, not {SEED_BYTES}); restore it from a copy, "
                "or move it away to get a new peer id"
            )
        return cls(data[:SEED_BYTES], data[SEED_BYTES:])

    @classmethod
    def load_or_create(cls, path: str | Path, passphrase: str | None = None) -> Identity:
        """Read a key file, or create one if it does not exist.

        Two processes that do this at once get the same identity.
        """
        path = Path(path)
        if not path.exists():
            created = cls.generate()
            try:
                created.save(path, passphrase)
            except IdentityError:
                if not path.exists():  # otherwise another process was faster, and its identity is used
                    raise
            else:
                return created
        return cls.load(path, passphrase)

    def save(self, path: str | Path, passphrase: str | None = None, *, replace: bool = False) -> None:
        """Write the key file with mode 0600. A passphrase encrypts it with an Argon2id key (256 MiB, about a second).

        Raises IdentityError if the file cannot be written, or if it exists and `replace` is not set.
        """
        before = self.succession
        content = self._seed if before is None else self._seed + before.old_key + before.signature
        data = content if passphrase is None else _seal(content, passphrase)
        write_secret(Path(path), data, "identity", replace=replace)

    def sign(self, message: bytes) -> bytes:
        """Sign a message with Ed25519 (64 bytes).

        Start `message` with a tag for its purpose, since one key signs many things.
        """
        return bytes(crypto_sign(message, self._secret_key)[:SIGNATURE_BYTES])

    def succeeded_by(self, successor: Identity) -> Succession:
        """Sign the statement that `successor` replaces this identity."""
        return Succession(self.public_key, successor.public_key, self.sign(_SUCCESSION + successor.public_key))

    def renewed(self) -> Identity:
        """Create a new identity, not saved, with the proof that it replaces this one."""
        successor = Identity.generate()
        said = self.succeeded_by(successor)
        return Identity(successor._seed, said.old_key + said.signature)

    @cached_property
    def noise_static(self) -> KeyPair:
        """The X25519 key of this process for handshakes. Created on first use, and never stored."""
        return KeyPair()

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Identity) and self.public_key == other.public_key

    def __hash__(self) -> int:
        return hash(self.public_key)

    def __reduce__(self) -> str:
        raise TypeError("an identity cannot be pickled or copied, because that would copy the secret key")

    def __repr__(self) -> str:
        return f"<Identity {short_id(self.peer_id)}>"


@dataclass(frozen=True, slots=True)
class NetworkKey:
    """32 secret bytes that all nodes of a closed network share.

    They are never sent, only used in the handshake's keys.
    """

    secret: bytes = field(repr=False)

    def __post_init__(self) -> None:
        if len(self.secret) != 32:
            raise IdentityError(f"network key: it has {len(self.secret)} bytes, but must have 32; copy all of it")

    @classmethod
    def generate(cls) -> NetworkKey:
        """Create a new key."""
        return cls(os.urandom(32))

    @classmethod
    def parse(cls, text: str) -> NetworkKey:
        """Read a key from 64 hexadecimal digits or from base64.

        Raises IdentityError, without the text in the message.
        """
        text = text.strip()
        try:
            return cls(bytes.fromhex(text) if len(text) == 64 else base64.b64decode(text, validate=True))
        except ValueError:
            raise IdentityError("network key: it is neither 64 hexadecimal digits nor base64; copy all of it") from None

    @classmethod
    def load(cls, path: str | Path) -> NetworkKey:
        """Read a key file with one line in the format of `parse`. Raises IdentityError like `Identity.load`."""
        return cls.parse(decode_text(read_secret(Path(path), "network key"), "replace"))

    def save(self, path: str | Path, *, replace: bool = False) -> None:
        """Write one line of hexadecimal digits, with mode 0600. Raises IdentityError like `Identity.save`."""
        write_secret(Path(path), self.secret.hex().encode() + b"\n", "network key", replace=replace)

    @property
    def psks(self) -> tuple[bytes, bytes]:
        """The two pre-shared keys of the handshake: psk0 and psk3."""
        return self._derive(b"p2pfl psk0"), self._derive(b"p2pfl psk3")

    def _derive(self, purpose: bytes) -> bytes:
        return hashlib.blake2b(purpose, digest_size=32, key=self.secret).digest()


def _seal(content: bytes, passphrase: str) -> bytes:
    operations, memory = crypto_pwhash_argon2id_OPSLIMIT_MODERATE, crypto_pwhash_argon2id_MEMLIMIT_MODERATE
    salt, nonce = os.urandom(16), os.urandom(24)
    head = _SEALED.pack(_SEALED_MAGIC, operations, memory, salt, nonce)
    key = _stretch(passphrase, salt, operations, memory)
    return head + bytes(crypto_aead_xchacha20poly1305_ietf_encrypt(content, head, nonce, key))


def _unseal(data: bytes, passphrase: str, path: Path) -> bytes:
    head, sealed = data[: _SEALED.size], data[_SEALED.size :]
    if len(head) < _SEALED.size or len(sealed) - 16 not in _CONTENT_BYTES:
        raise IdentityError(f"identity: {path} is damaged ({len(data)} bytes); restore it from a copy")
    _, operations, memory, salt, nonce = _SEALED.unpack(head)
    if operations > _MAX_OPERATIONS or memory > _MAX_MEMORY:
        raise IdentityError(
            f"identity: {path} is damaged (its Argon2id parameters are out of range); restore it from a copy"
        )
    try:
        key = _stretch(passphrase, salt, operations, memory)
        return bytes(crypto_aead_xchacha20poly1305_ietf_decrypt(sealed, head, nonce, key))
    except CryptoError as error:
        raise IdentityError(
            f"identity: {path} cannot be decrypted; give the right passphrase, or restore the file from a copy"
        ) from error


def _stretch(passphrase: str, salt: bytes, operations: int, memory: int) -> bytes:
    return bytes(crypto_pwhash_alg(32, passphrase.encode(), salt, operations, memory, crypto_pwhash_ALG_ARGON2ID13))
