"""Secure aggregation: a server learns the sum of its clients' vectors, and nothing else about any client.

J. Bell, K. Bonawitz, A. Gascón, T. Lepoint, M. Raykova: "Secure Single-Server Aggregation with (Poly)Logarithmic
Overhead", CCS 2020, https://eprint.iacr.org/2020/704. It is a sparse version of K. Bonawitz et al.: "Practical Secure
Aggregation for Privacy-Preserving Machine Learning", CCS 2017, https://arxiv.org/abs/1611.04482. A session has five
stages:

    advertise    clients sign new public keys
    share        each client gets the whole signed list, and sends shares of its two seeds to its neighbours in it
    mask         each sends its vector, hidden by a mask of its own and one for each neighbour that has also shared
    confirm      each signs the set of clients that sent a vector (only with consistency, against a server that lies)
    reveal       each sends shares of the own seeds of clients that sent a vector, and of the mask keys of the others

Between `share` and `mask`, the clients find the ranges of their vectors; see protocols/ranges.py.

Deviations. The masks depend on the ranges, on the model that training began with, and on its shape. So a server that
sends different ones to different clients learns only noise (D. Pasquini, D. Francati, G. Ateniese: "Eluding Secure
Aggregation in Federated Learning via Model Inconsistency", CCS 2022, https://arxiv.org/abs/2111.07380). Each client
computes neighbours and thresholds from the list itself, and does not rely on the server for them. With its shares, a
client sends a hash of its own seed, to check the seed that is recovered from them. It also sends a hash of each share,
which the holder checks before it masks. So a revealed share with another hash is the fault of its holder, and shares
with the right hashes that give a wrong seed are the fault of their dealer.

This module has the data and rules that both sides share. The sides are secagg_client.py and secagg_server.py, without
I/O.
"""

import hashlib
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import cached_property
from itertools import pairwise

import msgspec

from p2pfl.crypto.aead import TAG_BYTES
from p2pfl.crypto.masks import SCALAR_BYTES, Binding, MaskCipher
from p2pfl.errors import AggregationAborted, ConfigError
from p2pfl.sums.claims import CLAIM_BYTES, are_consistent
from p2pfl.sums.encoding import Ring, SumEncoding, unpacked_ranges
from p2pfl.sums.thresholds import Resilience, ThresholdPlan, plan

__all__ = [
    "AdvertisedKeys", "AggregationSession", "Dealt", "Revealed", "SessionRoster", "SessionStage", "SessionTerms",
    "digest_of", "share_hash",
]  # fmt: skip

_TAG = b"p2pfl secagg v1\0"
KEY_BYTES = 32
SEALED_BYTES = 2 * SCALAR_BYTES + TAG_BYTES
"""The encrypted shares for one neighbour: of the own seed, and of the mask key."""
SHARE_HASH_BYTES = 16  # a collision would help only a dealer and a holder that both cheat
HASHED_BYTES = SEALED_BYTES + 2 * SHARE_HASH_BYTES
"""The same, followed by the hashes of the two shares."""
HAS_AES = 1
ASKS_FOR_COVER = 2
IS_IDLE = 8
WITHOUT_AES = "-no-aes"
"""Ends the nonce of a session whose server has no AES instructions. It has to unmask, and may not be in the list."""
Verifies = Callable[[str, bytes, str], bool]
"""Checks a signature: whether the node with this id has signed this statement."""


class SessionStage(IntEnum):
    """The stages of a session, in order."""

    ADVERTISED = 1
    SHARED = 2
    MASKED = 3
    CONFIRMED = 4
    DECIDED = 5  # the set of clients to reveal for is final
    OVER = 6


@dataclass(frozen=True, slots=True)
class SessionTerms:
    """The parameters that all clients of a session must agree on.

    Each takes them from the course, never from a message.
    """

    encoding: SumEncoding
    """The encoding of an update as integers."""
    resilience: Resilience
    most_clients: int
    """The largest number of clients in a session."""
    most_examples: int
    """The largest weight of a client's update, in examples; 0 if all have the same weight."""
    schema: str
    """The names, types and shapes of the tensors."""
    wide: bool = False
    """Whether sums are always computed modulo 2^64, even if 32 bits are enough."""
    digest: str = field(init=False, repr=False, compare=False)
    """A hash that is equal only for equal terms."""

    def __post_init__(self) -> None:
        said = [self.encoding, self.resilience, self.most_clients, self.most_examples, self.schema, self.wide]
        object.__setattr__(self, "digest", hashlib.sha256(msgspec.json.encode(said, order="sorted")).hexdigest())

    @property
    def ring(self) -> Ring:
        """The ring in which the sum of all clients does not wrap around."""
        return Ring(64) if self.wide else self.encoding.ring(self.most_clients)


@dataclass(frozen=True, slots=True)
class AggregationSession:
    """One secure aggregation. The server chooses `nonce`; `model` is the hash of the model that training began with."""

    run: str
    round: int
    nonce: str
    model: str
    terms: SessionTerms

    def statement(self, stage: str, *body: object) -> bytes:
        """The bytes that a client signs in a stage. They are equal only for equal sessions, stages and bodies. A body
        consists of text, bytes, and lists of these.
        """
        hashed = hashlib.sha256(msgspec.msgpack.encode(body)).hexdigest()
        return _TAG + msgspec.json.encode([self.run, self.round, self.nonce, stage, hashed])

    @property
    def rotation(self) -> bytes:
        """32 bytes for shared noise, which are the same for all of this session, and differ from other sessions."""
        return hashlib.sha256(self.statement("rotate")).digest()

    def advertised(self, keys: bytes) -> bytes:
        """The first statement that a client signs: its keys, the model that it received, and its terms."""
        return self.statement("advertise", keys, self.model, self.terms.digest)


@dataclass(frozen=True, slots=True)
class AdvertisedKeys:
    """A client's public keys for shares and for masks, and its nonce: 32 bytes each, in this order.

    The client's claims follow, if it has any; see claims.py. The bits of the last byte are HAS_AES, ASKS_FOR_COVER and
    IS_IDLE.
    """

    peer: str
    keys: bytes
    signature: str

    @property
    def parts(self) -> tuple[bytes, bytes, bytes]:
        """Key for shares, key for masks, nonce."""
        return self.keys[:KEY_BYTES], self.keys[KEY_BYTES : 2 * KEY_BYTES], self.keys[2 * KEY_BYTES : 3 * KEY_BYTES]

    @property
    def claims(self) -> bytes:
        return self.keys[3 * KEY_BYTES : -1]

    @property
    def has_aes(self) -> bool:
        """Whether the client draws masks from AEGIS quickly and in constant time."""
        return bool(self.keys[-1] & HAS_AES)

    @property
    def is_idle(self) -> bool:
        """Whether a neighbour in gossip passes its model on without a training, so that it hides nobody."""
        return bool(self.keys[-1] & IS_IDLE)

    def check(self, session: AggregationSession, verifies: Verifies) -> None:
        """Raise AggregationAborted unless the peer has signed these keys for exactly this session, model and terms."""
        statement = session.advertised(self.keys)
        is_whole = len(self.keys) > 3 * KEY_BYTES and len(self.claims) % CLAIM_BYTES == 0
        if not is_whole or not verifies(self.peer, statement, self.signature):
            raise AggregationAborted(
                "has not signed these keys for this session, model and terms", culprits=(self.peer,)
            )


@dataclass(frozen=True, slots=True)
class Dealt:
    """A client's message in stage `share`: a hash of its own seed, and encrypted shares for each neighbour.

    The hashes of the two shares follow each ciphertext.
    """

    commitment: bytes
    sealed: Mapping[str, bytes]
    signature: str

    @property
    def body(self) -> tuple[object, ...]:
        """The part that is signed."""
        return self.commitment, sorted(self.sealed.items())


@dataclass(frozen=True, slots=True)
class Revealed:
    """A client's message in stage `reveal`, by owner: shares of survivors' own seeds, and of the others' mask keys."""

    own: Mapping[str, bytes]
    mask: Mapping[str, bytes]
    signature: str

    @property
    def body(self) -> tuple[object, ...]:
        """The part that is signed."""
        return sorted(self.own.items()), sorted(self.mask.items())


class SessionRoster:
    """The complete, checked list of a session: the clients, their neighbours, and the threshold of shares."""

    def __init__(
        self,
        session: AggregationSession,
        adverts: Iterable[AdvertisedKeys],
        verifies: Verifies | None,
        threshold: int = 0,
    ) -> None:
        """`verifies`: None only if each entry was already checked when it arrived. `threshold`: the leader may raise
        that of the plan, but never lower it; see known_hosts.py.

        Raises AggregationAborted with the client whose entry is wrong, and if there is no valid plan for a list of this
        length.
        """
        self.adverts = tuple(adverts)
        self.peers: tuple[str, ...] = tuple(advert.peer for advert in self.adverts)
        if len(self.peers) > session.terms.most_clients:
            most = session.terms.most_clients
            raise AggregationAborted(f"the list has {len(self.peers)} sites; the course allows at most {most}")
        if any(one >= other for one, other in pairwise(self.peers)):
            raise AggregationAborted("the list of sites is not sorted by id, or has an id twice")
        if verifies is not None:
            for advert in self.adverts:
                advert.check(session, verifies)
        keys = [key for advert in self.adverts for key in advert.parts]
        if len(set(keys)) < len(keys):
            raise AggregationAborted("two sites of the list have the same key")
        if not are_consistent(advert.claims for advert in self.adverts):
            raise AggregationAborted("the server has given the sites of this sum different models or pooled results")
        self.session = session
        self.ranges = b""
        """The packed ranges of the sum, once they are known. A sum with shared noise has none."""
        try:
            self.plan: ThresholdPlan = plan(len(self.peers), session.terms.resilience)
        except ConfigError as error:  # the course was checked for lists of another length, so its advice is wrong here
            raise AggregationAborted(f"only {len(self.peers)} have trained, too few for a private sum") from error
        if threshold > self.plan.degree + 1:
            raise AggregationAborted(
                f"the threshold is {threshold}, and a secret has only {self.plan.degree + 1} shares"
            )
        if threshold > self.plan.threshold:
            self.plan = ThresholdPlan(self.plan.degree, threshold)
        self._index = {peer: index for index, peer in enumerate(self.peers)}
        self._neighbours: dict[str, tuple[str, ...]] = {}  # a cache

    @cached_property
    def sid(self) -> bytes:
        """32 bytes that identify this list and its threshold in this session."""
        signed = [(each.peer, each.keys, each.signature) for each in self.adverts]
        session = self.session
        statement = session.statement("list", session.model, session.terms.digest, signed, self.plan.threshold)
        return hashlib.sha256(statement).digest()

    @property
    def sum_id(self) -> bytes:
        """32 bytes that identify this list with its ranges.

        Masks and shares depend on it. Otherwise a server could give all clients but one a range that rounds them to 0.
        """
        return hashlib.sha256(self.sid + self.ranges).digest() if self.ranges else self.sid

    @property
    def finds_cover(self) -> bool:
        """Whether a member's policy asks for counts of the weights; see sums/cover.py."""
        return any(advert.keys[-1] & ASKS_FOR_COVER for advert in self.adverts)

    @property
    def equal_values(self) -> list[int]:
        """The numbers of the compared values that the ranges announce as equal everywhere; see protocols/ranges.py."""
        if not self.ranges:
            return []
        flags = unpacked_ranges(self.ranges)[self.session.terms.encoding.range_count :]
        return [number for number, differs in enumerate(flags.tolist()) if not differs]

    @cached_property
    def cipher(self) -> MaskCipher:
        """The cipher of the masks. It follows from the signed list, so all who have the same list choose the same."""
        is_for_all = all(advert.has_aes for advert in self.adverts) and not self.session.nonce.endswith(WITHOUT_AES)
        return "aegis256" if is_for_all else "chacha20"

    @property
    def binding(self) -> Binding:
        """The values that all masks of the session depend on."""
        return Binding(self.sum_id, self.session.model, self.session.terms.schema, self.cipher)

    def __contains__(self, peer: object) -> bool:
        return peer in self._index

    def __len__(self) -> int:
        return len(self.peers)

    def __getitem__(self, peer: str) -> AdvertisedKeys:
        return self.adverts[self._index[peer]]

    def place(self, peer: str) -> int:
        """The point at which a client's shares are taken from the polynomials."""
        return 1 + self._index[peer]

    def holders(self, peer: str) -> dict[str, int]:
        """The clients that hold shares of a client's seeds, by id: its neighbours and itself. The values are their
        points on its polynomials.

        These points are the same for all clients, and so are the coefficients that recover a secret from shares.
        """
        return {holder: place for place, holder in enumerate(sorted((*self.neighbours(peer), peer)), 1)}

    def neighbours(self, peer: str) -> tuple[str, ...]:
        """The clients with which a client shares masks, by id. The relation is symmetric."""
        if peer not in self._neighbours:
            self._neighbours[peer] = self._beside(peer)
        return self._neighbours[peer]

    def _beside(self, peer: str) -> tuple[str, ...]:
        if self.plan.degree >= len(self) - 1:
            return tuple(other for other in self.peers if other != peer)
        ring, at, half = self._ring, self._at[peer], self.plan.degree // 2
        return tuple(sorted(ring[(at + step) % len(ring)] for step in range(-half, half + 1) if step))

    @cached_property
    def _ring(self) -> tuple[str, ...]:
        """All clients, in an order that nobody could know before the list was complete: by a hash of all nonces."""
        seed = hashlib.sha256(_TAG + b"ring" + b"".join(advert.parts[2] for advert in self.adverts)).digest()
        return tuple(sorted(self.peers, key=lambda peer: hashlib.sha256(seed + peer.encode()).digest()))

    @cached_property
    def _at(self) -> dict[str, int]:
        return {peer: index for index, peer in enumerate(self._ring)}

    def indices(self, peers: Collection[str]) -> list[int]:
        """The numbers of some clients in the list, in order."""
        return sorted(self._index[peer] for peer in peers)

    def check_sum(self, peers: Collection[str]) -> None:
        """Raise AggregationAborted if the sum of these clients' vectors must not be revealed."""
        least = self.session.terms.encoding.least(len(self))
        if len(peers) < least:
            raise AggregationAborted(
                f"the sum has only {len(peers)} vectors; it needs {least} for the planned amount of noise"
            )

    def chosen(self, indices: Sequence[int]) -> frozenset[str]:
        """The clients with these numbers. Raises AggregationAborted unless the numbers are valid, sorted and unique."""
        if any(one >= other for one, other in pairwise(indices)) or (
            indices and not 0 <= indices[0] <= indices[-1] < len(self)
        ):
            raise AggregationAborted("the server sent an invalid set of sites")
        return frozenset(self.peers[index] for index in indices)

    def confirmation(self, survivors: Collection[str]) -> bytes:
        """The statement that is signed in stage `confirm`."""
        return self.session.statement("confirm", self.sid, digest_of(survivors))

    def __repr__(self) -> str:
        return f"<Roster of {len(self)} sites, {self.plan.threshold} of {self.plan.degree + 1} shares>"


def share_hash(share: bytes) -> bytes:
    """Identifies a share, and does not reveal it."""
    return hashlib.sha256(_TAG + b"share" + share).digest()[:SHARE_HASH_BYTES]


def digest_of(peers: Collection[str]) -> bytes:
    """32 bytes that identify this set of clients."""
    return hashlib.sha256("\0".join(sorted(peers)).encode()).digest()
