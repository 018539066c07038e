"""The first stage of every masked sum, for both sides: clients advertise signed keys, and all get the same list."""

from abc import ABC, abstractmethod
from collections.abc import Container, Sequence, Sized

from p2pfl.crypto.aead import aes_available
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted
from p2pfl.sums.cover import masked_counts
from p2pfl.sums.encoding import Doubles
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.ranges import masked_extents
from p2pfl.sums.secagg import (
    ASKS_FOR_COVER,
    HAS_AES,
    IS_IDLE,
    WITHOUT_AES,
    AdvertisedKeys,
    AggregationSession,
    SessionRoster,
    SessionStage,
    Verifies,
    digest_of,
)

__all__ = ["ListKeeper", "ListedClient", "session_nonce"]

_NONCE_BYTES = 16


def session_nonce(signer: Signer) -> str:
    """The nonce for a new session that this node leads. Every member signs it."""
    return signer.draw(_NONCE_BYTES).hex() + ("" if aes_available() else WITHOUT_AES)


class ListedClient(ABC):
    """A client's side of a session. It begins with its advert, the signed keys."""

    advert: AdvertisedKeys

    def __init__(self, session: AggregationSession, signer: Signer, floors: SiteMinimums, scale: float = 1.0) -> None:
        """`scale`: the factor by which the training in its vector counts, beyond the weight of that vector."""
        self.session = session
        self.me = signer.peer_id
        self.stage = SessionStage.ADVERTISED
        self._signer = signer
        self._floors = floors
        self._scale = scale
        self._roster: SessionRoster | None = None
        self._factors: dict[bytes, Doubles | float] = {}  # of the ranges, by the scope of their masks
        self._digests: dict[int, bytes] = {}  # of our values that are compared, by number

    @property
    def roster(self) -> SessionRoster:
        """The list of clients. Raises AggregationAborted before it has arrived."""
        if self._roster is None:
            raise AggregationAborted("there is no list of sites yet")
        return self._roster

    @property
    def hosts(self) -> KnownHosts | None:
        """See SiteMinimums."""
        return self._floors.hosts

    async def store_list(self) -> None:
        """Save the accepted list, before anything that depends on it leaves. Raises AggregationAborted."""
        if self._floors.absences is not None:
            await self._floors.absences.enter(self.roster.peers)

    def measure(
        self,
        members: Sequence[int],
        extents: Doubles,
        factors: Doubles | float = 1.0,
        digests: Sequence[bytes] = (),
        norms: Sequence[int] = (),
    ) -> bytes:
        """A `Measurement`, under masks that cancel among exactly these members of the list.

        Raises AggregationAborted.
        """
        self._expect(SessionStage.SHARED)
        roster = self.roster
        chosen = roster.chosen(members)
        partners = [peer for peer in self._partners() if peer in chosen]
        if self.me not in chosen or len(partners) + 1 < roster.plan.threshold:
            raise AggregationAborted(f"the ranges are asked of {len(chosen)} sites, which is too few to hide ours")
        self._floors.admit_part(chosen, roster.peers)
        secrets = {peer: self._agreed(peer) for peer in partners}
        scope = roster.sid + digest_of(chosen)
        factors = self._factors.setdefault(scope, factors)  # two blurs under the same masks would show the extents
        self._digests = dict(enumerate(digests))
        summand = masked_extents(extents, self.me, secrets, scope, factors, digests, norms)
        if roster.finds_cover:
            summand += masked_counts(float(extents[0]) * self._scale, self.me, secrets, scope)
        return summand

    @abstractmethod
    def wipe(self) -> None:
        """End the session and erase its secrets."""

    @abstractmethod
    def _partners(self) -> Sequence[str]:
        """The clients of the list with which we share a secret."""

    @abstractmethod
    def _agreed(self, other: str) -> bytes:
        """The secret that we share with one of `_partners`. Nobody ever reveals it."""

    def _expect(self, stage: SessionStage) -> None:
        if self.stage != stage:
            raise AggregationAborted(f"this request came in stage {self.stage.name}; it belongs after {stage.name}")

    def _advertise(self, keys: bytes) -> None:
        flags = {
            HAS_AES: aes_available(),
            # A sum with shared noise has no ranges, with which the counts could travel.
            ASKS_FOR_COVER: self._floors.forbids_unequal_sums and self.session.terms.encoding.range_count > 0,
            IS_IDLE: not self._scale,
        }
        keys += self._floors.claims
        keys += bytes([sum(bit for bit, is_set in flags.items() if is_set)])
        self.advert = AdvertisedKeys(self.me, keys, self._signer.sign(self.session.advertised(keys)))

    def _accept(self, adverts: Sequence[AdvertisedKeys], threshold: int = 0) -> SessionRoster:
        """Check the whole list. Raises AggregationAborted."""
        roster = SessionRoster(self.session, adverts, self._signer.verifies, threshold)
        if self.me not in roster or roster[self.me] != self.advert:
            raise AggregationAborted("the list of sites does not have our own entry as we signed it")
        self._floors.check(roster)
        self._roster = roster
        return roster

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of session {self.session.nonce[:8]} {self.stage.name.lower()}>"


class ListKeeper:
    """The side of the node that receives the sum. It collects the adverts."""

    def __init__(self, session: AggregationSession, verifies: Verifies) -> None:
        self.session = session
        self.threshold = 0
        """The highest one that a member asks for. Set it before `close_list`."""
        self._verifies = verifies
        self._adverts: dict[str, AdvertisedKeys] = {}
        self._roster: SessionRoster | None = None

    @property
    def roster(self) -> SessionRoster:
        """The list of clients. It exists after `close_list`."""
        assert self._roster is not None, "`close_list` runs first"
        return self._roster

    def enlist(self, peer: str, advert: AdvertisedKeys) -> None:
        """Accept a client's keys."""
        if advert.peer != peer:
            raise AggregationAborted("has sent another site's keys", culprits=(peer,))
        advert.check(self.session, self._verifies)
        self._adverts[peer] = advert

    def keep_only(self, peers: Container[str]) -> None:
        """Take all other clients off the list, before it is closed."""
        self._adverts = {peer: advert for peer, advert in self._adverts.items() if peer in peers}

    def close_list(self) -> tuple[AdvertisedKeys, ...]:
        """The whole list, sorted by id. Raises AggregationAborted if it is not valid."""
        adverts = (self._adverts[peer] for peer in sorted(self._adverts))
        self._roster = SessionRoster(self.session, adverts, None, self.threshold)
        return self._roster.adverts

    def _enough(self, peers: Sized, what: str) -> None:
        threshold = self.roster.plan.threshold
        if len(peers) < threshold:
            raise AggregationAborted(
                f"only {len(peers)} sites {what}; {threshold} are needed in a sum that began with {len(self.roster)}"
            )
