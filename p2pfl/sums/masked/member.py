"""A member of masked sums on its node. It answers the leader of a session, stage by stage; see leader.py.

A member saves in its pledges what it is about to give away, so that it still refuses a second use after a restart.
Another session may begin during any `await`. So a handler checks its pledge again, with `_asked` or `_still`, before
it signs a vector or reveals a share.
"""

from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Protocol

from p2pfl.crypto.masks import Binding
from p2pfl.crypto.signing import Signer
from p2pfl.errors import AggregationAborted, ConfigError, JournalError, SessionOutdated
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.encoding import Words
from p2pfl.sums.known_hosts import HostsUnverified
from p2pfl.sums.masked.messages import (
    Confirm,
    Confirmation,
    Mask,
    Masked,
    MaskedExtents,
    MeasuredShares,
    MeasureExtents,
    Reveal,
    Seeds,
    Share,
    Shares,
)
from p2pfl.sums.masked.pledges import MaskedFor, Pledges
from p2pfl.sums.protocols.enlisting import ListedClient
from p2pfl.sums.protocols.ranges import Measurement
from p2pfl.sums.protocols.secagg_client import Client
from p2pfl.sums.protocols.secagg_masks import EncodingPass, SeededMask, masking
from p2pfl.sums.secagg import AdvertisedKeys, SessionStage
from p2pfl.sums.sliced.pieces import PieceSlicer, exceeds_window
from p2pfl.sums.sliced.slicer import Slicer
from p2pfl.sums.vectors import by_hash, hash_in, masked_hasher, tensors_of, words_schema
from p2pfl.system.offload import unhurried
from p2pfl.wire.message import Message, Request, handled_by
from p2pfl.wire.tensor import Tensors

__all__ = ["AggregationLeft", "MaskingMember", "SecretVector", "SessionPledge", "SumMember", "signer_of"]


@dataclass(frozen=True, slots=True)
class AggregationLeft(Trouble):
    """A client leaves a session, because the server's request could reveal its update."""

    round: int
    reason: str

    @classmethod
    def because(cls, round: int, error: Exception) -> AggregationLeft:
        """The event for an error. It names the file that cannot be written, which peers are not told."""
        return cls(round, f"{error}: {error.__cause__}" if isinstance(error.__cause__, JournalError) else str(error))

    def __str__(self) -> str:
        return f"WARNING: this node has left the secure aggregation of round {self.round}: {self.reason}"


class SecretVector(Protocol):
    """The numbers that a member adds to one session."""

    cover: float | None
    """The cover that `Mask` names. It is set before `encoding` is called."""

    async def measurement(self, members: Collection[str]) -> Measurement:
        """Measure the numbers, to find the ranges among these members. A set of members always gets the same blur."""

    async def encoding(self, ranges: bytes) -> EncodingPass:
        """Encode the numbers for these packed ranges. Raises AggregationAborted if they must not be sent.

        That refusal must not depend on whether they fit the ranges; see sums/misfits.py.
        """


@dataclass(frozen=True, slots=True, eq=False)
class SessionPledge[ClientT: ListedClient]:
    """A vector that is committed to one session. pledges.py explains `digest`, `basis` and `step`."""

    client: ClientT
    vector: SecretVector
    digest: str
    basis: str
    leader: str
    """The id of the node that runs the session. Its successor has to begin another one."""
    step: int | None = None

    @property
    def round(self) -> int:
        """The round of the session, from 0."""
        return self.client.session.round


class SumMember[ClientT: ListedClient]:
    """Takes part in one session at a time. A subclass has the request that begins a session, and sets `_pledge`."""

    def __init__(self, pledges: Pledges) -> None:
        self._pledges = pledges
        self._pledge: SessionPledge[ClientT] | None = None
        self.has_fallen_back = False
        """Whether this member had to trust the leader of its last list."""
        self._last_alarm: AggregationLeft | None = None

    async def answer[ReplyT: Message](self, request: Request[ReplyT], own: Peer) -> ReplyT:
        """Answer the leader on this very node. `own` stands for this node."""
        role: type = type(self)
        (handler,) = (getattr(self, name) for name, kind in handled_by(role) if kind is type(request))
        reply: ReplyT = await handler(request, own)
        return reply

    @MeasureExtents.handler
    async def measure_extents(self, request: MeasureExtents, peer: Peer) -> MaskedExtents:
        if not self._finds_ranges:
            raise AggregationAborted("the server asked for the extents of an update, but this sum's scale is public")
        pledge = await self._listed(peer, request.session, [member for member, _, _ in request.adverts])
        with self._watched(peer.node, pledge.round):
            measurement = await pledge.vector.measurement(pledge.client.roster.chosen(request.members))
            return MaskedExtents(pledge.client.measure(request.members, *measurement))

    @property
    def _finds_ranges(self) -> bool:
        """Whether the scale of this member's sums comes from the data. With noise, extents must not leave it."""
        return True

    async def _meet(self, node: Node, members: Sequence[str]) -> None:
        """Give the node a short time to get to know the members of a list."""

    def _asked(self, peer: Peer, session: str) -> SessionPledge[ClientT]:
        """The pledge for a session that this peer leads. Raises AggregationAborted if there is none."""
        pledge = self._pledged(session)
        if pledge.leader != peer.id:
            raise SessionOutdated("another node runs this session")
        return pledge

    async def _listed(self, peer: Peer, session: str, members: Sequence[str]) -> SessionPledge[ClientT]:
        """`_asked`, for a request that has the list of members.

        The first check lets only the leader cause a wait. The second sees a session that has begun meanwhile.
        """
        self._asked(peer, session)
        await self._meet(peer.node, members)
        return self._asked(peer, session)

    def _pledged(self, session: str) -> SessionPledge[ClientT]:
        """The current pledge. Raises AggregationAborted if `session` is not the current session."""
        if self._pledge is None or self._pledge.client.session.nonce != session:
            raise SessionOutdated("this node does not take part in this session, perhaps since it has restarted")
        return self._pledge

    def _still(self, pledge: SessionPledge[ClientT]) -> ClientT:
        """The client of a pledge, after a wait. Meanwhile, a leader may have begun a session with the same nonce."""
        if self._pledge is None or self._pledge.client is not pledge.client:
            raise SessionOutdated("this node has left this session")
        return pledge.client

    def _enter_list(self, node: Node, pledge: SessionPledge[ClientT]) -> None:
        """Apply the rules that depend on earlier sessions to a list that is accepted. Raises AggregationAborted."""
        client = pledge.client
        members = client.roster.peers
        hosts = client.hosts
        if hosts is None:
            return
        if hosts.is_minority(members, client.session.terms.resilience):
            self._pledges.enter_minority(pledge.basis)
        if hosts.needs_trust(members) and not self.has_fallen_back:  # one warning for a series of such lists
            node.emit(HostsUnverified(hosts.among(members), len(members)))
        self.has_fallen_back = hosts.needs_trust(members)

    def _bind(self, pledge: SessionPledge[ClientT], members: Collection[str]) -> None:
        """Note the members of a sum before a vector or a share leaves for it. It may raise AggregationAborted."""

    async def _give(self, pledge: SessionPledge[ClientT]) -> None:
        """Save that a vector is about to leave. Raises AggregationAborted."""
        client = self._still(pledge)
        self._bind(pledge, client.roster.peers)
        if client.hosts is not None:
            masked = MaskedFor(pledge.step, is_dispensable=client.roster.plan.threshold < len(client.roster))
            is_named_at_random = pledge.basis == pledge.digest
            self._pledges.note_masked(pledge.basis, masked, outlives_process=not is_named_at_random)
        await self._pledges.give(pledge.digest)

    @contextmanager
    def _watched(self, node: Node, round: int) -> Iterator[None]:
        """Leave the session and report it if the protocol is broken.

        If another session has begun during the block, the error belongs to the one before it, and the new one goes on.
        """
        client = None if self._pledge is None else self._pledge.client
        try:
            yield
        except AggregationAborted as error:
            if self._pledge is not None and self._pledge.client is not client:
                raise
            self._leave()
            alarm = AggregationLeft.because(round + 1, error)
            if alarm != self._last_alarm:  # a round may be tried often
                node.emit(alarm)
            self._last_alarm = alarm
            raise

    def _renew(self, basis: str, step: int | None = None) -> None:
        """Leave the current session for a new one; see Pledges.begin.

        Attempts for which too few members have come show nothing, so they do not use up the sessions of an hour.
        """
        is_unused = self._pledge is not None and self._pledge.client.stage == SessionStage.ADVERTISED
        self._leave()
        self._pledges.begin(basis, step, is_counted=is_unused)

    def _leave(self) -> None:
        """Leave the current session and erase its secrets."""
        if self._pledge is not None:
            self._pledge.client.wipe()
        self._pledge = None


class MaskingMember(SumMember[Client]):
    """A member that masks its vector, and gives out shares from which the masks of lost members can be removed."""

    slicer: Slicer | None = None
    """Set while this member's sums are added by slices."""
    uploads_in_pieces = False
    """Whether its leader fetches large vectors in pieces; see `MaskedSum.add_uploads`."""
    _confirmed: Confirm | None = None  # the last request that this member has signed
    # Replies that a broken link may lose. They are kept, since making them takes a pass over the whole vector.
    _shared: tuple[Share, MeasuredShares] | None = None
    _withheld: tuple[Mask, Masked] | None = None
    _upload: Words | None = None  # a masked vector that the leader fetches in pieces, until the sum is closed

    @Share.handler
    async def share(self, request: Share, peer: Peer) -> Shares | MeasuredShares:
        """Accept the list, and deal shares of this member's secrets. Its masked extents go along, to save a stage."""
        pledge = await self._listed(peer, request.session, [member for member, _, _ in request.adverts])
        if self._shared is not None and self._shared[0] == request:
            return self._shared[1]
        with self._watched(peer.node, pledge.round):
            adverts = [AdvertisedKeys(*each) for each in request.adverts]
            dealt = pledge.client.share(adverts, threshold=request.threshold)
            self._enter_list(peer.node, pledge)
            await pledge.client.store_list()
            self._still(pledge)
            if self.slicer is not None and request.plan is not None:
                self.slicer.follow(peer.node, request.plan)
            if not self._finds_ranges:
                return Shares(dealt.commitment, dict(dealt.sealed), dealt.signature)
            members = range(len(request.adverts))
            measurement = await pledge.vector.measurement(pledge.client.roster.peers)
            summand = self._still(pledge).measure(members, *measurement)
        shares = MeasuredShares(dealt.commitment, dict(dealt.sealed), dealt.signature, summand)
        self._shared = request, shares
        return shares

    @Mask.handler
    async def mask(self, request: Mask, peer: Peer) -> Masked:
        """Encode and mask the vector. It leaves only after `_give` has saved that it does."""
        pledge = self._asked(peer, request.session)
        if self._withheld is not None and self._withheld[0] == request:
            return self._withheld[1]
        with self._watched(peer.node, pledge.round):
            masks = pledge.client.receive(request.sharers, request.sealed, request.ranges)
            binding = pledge.client.roster.binding
            pledge.vector.cover = request.cover
            if self.slicer is not None and request.plan is not None:
                self.slicer.follow(peer.node, request.plan)
            encoding = await pledge.vector.encoding(request.ranges)
            peer.node.expect(*words_schema(pledge.client.session.terms.ring, len(encoding.words)))  # the total
            if encoding.noise:  # it replaces the member's own mask, so it takes no extra time
                masks = (SeededMask(encoding.noise, True), *masks[1:])
            found = await _masked_hash(encoding, masks, binding)
            await self._give(pledge)
            signature = self._still(pledge).sign_masked(found)
        sent = self._sent(encoding.words, found.hex(), len(pledge.client.roster))
        if isinstance(self.slicer, PieceSlicer) and encoding.again is not None:
            self.slicer.allow_overwriting(partial(_remade, encoding.again, masks, binding))
        masked = Masked(sent, signature)
        if hash_in(sent):
            self._withheld = request, masked
        return masked

    def _sent(self, words: Words, digest: str, listed: int) -> Tensors:
        """The tensors that the leader gets: the masked vector, or its hash if it follows in slices or pieces."""
        if self.slicer is not None:
            return self.slicer.withhold(words, digest)
        if not self.uploads_in_pieces or not exceeds_window(len(words), listed):
            return tensors_of(words)
        self._upload = words
        return by_hash(digest)

    @Confirm.handler
    async def confirm(self, request: Confirm, peer: Peer) -> Confirmation:
        """Sign the set of survivors. An empty signature declines, and keeps this member in the session."""
        pledge = self._asked(peer, request.session)
        if request.is_early and not (self.slicer is not None and await self.slicer.has_planned_sum()):
            return Confirmation("")
        if self._is_overtaken(request):
            return Confirmation("")
        pledge = self._asked(peer, request.session)  # again, since the slicer may have waited
        with self._watched(peer.node, pledge.round):
            signature = pledge.client.confirm(request.survivors)
        if self._confirmed is None:
            self._confirmed = request
        return Confirmation(signature)

    def _is_overtaken(self, request: Confirm) -> bool:
        """Whether a member was lost after the early request, so that an honest leader has asked about two sets."""
        signed = self._confirmed
        if signed is None:
            return False
        return signed.is_early != request.is_early and signed.survivors != request.survivors

    @Reveal.handler
    async def reveal(self, request: Reveal, peer: Peer) -> Seeds:
        """Check the survivors, save that the basis is used, and only then give out the shares."""
        pledge = self._asked(peer, request.session)
        self._upload = None  # the next model would arrive beside it
        with self._watched(peer.node, pledge.round):
            self._pledges.revealed = pledge.client.decide(request.survivors, request.confirmations).hex()
            self._bind(pledge, pledge.client.roster.chosen(request.survivors))
            await self._pledges.reveal(pledge.basis, request.session, pledge.step)
            revealed = self._still(pledge).reveal()
        return Seeds(request.session, dict(revealed.own), dict(revealed.mask), revealed.signature)

    def _leave(self) -> None:
        self._confirmed = None
        self._shared = None
        self._withheld = None
        self._upload = None
        if self.slicer is not None and self._pledge is not None:
            self.slicer.leave(self._pledge.client.session.nonce)
        super()._leave()


async def _masked_hash(encoding: EncodingPass, masks: Sequence[SeededMask], binding: Binding) -> bytes:
    """Write the words of a pass with their masks, and return their hash."""
    hasher = masked_hasher()
    await unhurried(masking(encoding.words, masks, binding, encoding.steps, hasher.update))
    return hasher.digest()


async def _remade(
    again: Callable[[], EncodingPass], masks: Sequence[SeededMask], binding: Binding
) -> tuple[Words, str]:
    """Make a masked vector again whose memory was overwritten. Returns its words and their hash."""
    encoding = again()
    found = await _masked_hash(encoding, masks, binding)
    return encoding.words, found.hex()


def signer_of(node: Node) -> Signer:
    """The node's signer, which also draws its secrets. Raises ConfigError if there is none."""
    if node.transport.signer is None:
        raise ConfigError(f"a masked sum needs signatures, and {node.transport!r} cannot sign; give it a signer")
    return node.transport.signer
