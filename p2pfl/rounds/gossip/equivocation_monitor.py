"""A role for gossip that detects nodes which send different models in one round, and bans them."""

from collections import deque
from collections.abc import Collection
from contextlib import suppress
from dataclasses import dataclass, field

from p2pfl.crypto.signing import Signer
from p2pfl.errors import ConfigError, ImpossibleValue, JournalError, LinkError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.connection import Connection
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.rounds.gossip.equivocation import Pledge, Proof, SignedStatement, Witness, model_digest
from p2pfl.system.offload import on_thread_if
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = ["Convict", "Equivocated", "EquivocationMonitor", "Stated", "Withheld"]

_MAX_STATEMENTS = 128  # per message; verifying them takes 10 ms
_MAX_DUE = 4096  # for one slow neighbour; older ones are dropped
_LARGE = 1 << 20  # hashing so many bytes takes a millisecond


class Stated(Message, reveals=Reveals.DIGESTS):
    """Statements of nodes that are new to the sender."""

    statements: list[SignedStatement]

    def __post_init__(self) -> None:
        if len(self.statements) > _MAX_STATEMENTS:
            raise ImpossibleValue(f"the message has {len(self.statements)} statements; the limit is {_MAX_STATEMENTS}")


class Convict(Message, reveals=Reveals.DIGESTS):
    """A proof that is new to the sender. The receiver can verify it without trusting the sender."""

    proof: Proof


@dataclass(frozen=True, slots=True)
class Equivocated(Trouble):
    """A peer has provably sent two different models in one round, and is banned. Rounds count from 1."""

    round: int
    peer: str

    def __str__(self) -> str:
        return f"{self.peer[:10]} has sent two different models in round {self.round}; it is banned"


@dataclass(frozen=True, slots=True)
class Withheld(Trouble):
    """The node does not send its model of a round, because a different one may be known from before a restart."""

    round: int
    reason: str

    def __str__(self) -> str:
        return f"WARNING: this node sends no model in round {self.round}: {self.reason}"


@dataclass(slots=True)
class _Line:
    """The statements that are still to be sent to one neighbour, and the link that was used before."""

    due: deque[SignedStatement | Proof] = field(default_factory=lambda: deque(maxlen=_MAX_DUE))
    connection: Connection | None = None
    busy: bool = False

    def take(self) -> Message:
        """The next message for this neighbour."""
        if isinstance(first := self.due.popleft(), Proof):
            return Convict(first)
        batch = [first]
        while self.due and len(batch) < _MAX_STATEMENTS and isinstance(self.due[0], SignedStatement):
            batch.append(self.due.popleft())  # type: ignore[arg-type]  # the line above has checked the type
        return Stated(batch)


class EquivocationMonitor:
    """Signs our models, checks those of others, and exchanges statements with the neighbours.

    Without a journal, a node must not be restarted in the middle of a run, and its identity must not take part in
    another run: it would not remember its statements, and could not tell the runs apart. A ban ends with the process,
    but the neighbours of a restarted node send it the proof again.
    """

    def __init__(self, seat: int, neighbors: Collection[int], journal: Journal | None = None) -> None:
        self._seat = seat
        self._neighbors = tuple(neighbors)
        self._journal = journal
        self._run = "" if journal is None else journal.run
        self._pledge = _pledged(journal)
        self._witness: Witness | None = None
        self._lines = {neighbor: _Line() for neighbor in neighbors}

    @property
    def convicts(self) -> Collection[int]:
        """The seats of nodes that have sent two different models in one round."""
        return () if self._witness is None else self._witness.proofs.keys()

    async def run(self, node: Node) -> None:
        """Check that the node can sign. Raises ConfigError if not. This role only answers messages."""
        self._witness_of(node)

    async def sign(self, node: Node, round: int, params: Tensors) -> str | None:
        """Sign the model that we send in this round (from 0). None if we must not send it; this is reported."""
        witness = self._witness_of(node)
        witness.advance(round)
        model = await _digest(params)
        if not await self._may_state(node, Pledge(round, model)):
            return None
        statement = SignedStatement.signed(_signer(node), self._run, round, self._seat, model)
        witness.note(statement)
        return statement.signature

    async def check(self, peer: Peer, round: int, params: Tensors, signature: str) -> None:
        """Check the model that a peer has sent for this round (from 0).

        If it contradicts an earlier one, the peer is banned.

        Raises RemoteProtocolError unless the peer has signed exactly this model.
        """
        assert peer.seat is not None, "only models of peers with a seat are checked"
        statement = SignedStatement(self._run, round, peer.seat, peer.id, await _digest(params), signature)
        self._heed(peer.node, self._witness_of(peer.node).note(statement), statement.seat)

    @Stated.handler
    def stated(self, message: Stated, peer: Peer) -> None:
        source = require_seat(peer, *self._neighbors)
        for statement in message.statements:
            self._heed(peer.node, self._witness_of(peer.node).note(statement), source)

    @Convict.handler
    def convict(self, message: Convict, peer: Peer) -> None:
        source = require_seat(peer, *self._neighbors)
        self._heed(peer.node, self._witness_of(peer.node).convict(message.proof), source)

    # -- our own statements ----------------------------------------------------------------------------------------

    async def _may_state(self, node: Node, pledge: Pledge) -> bool:
        """Whether we may make this statement. If so, it is saved first, so that it also binds us after a restart."""
        reason = ""
        if self._pledge is None:
            reason = "the journal cannot tell what was stated before the restart"
        elif not self._pledge.permits(pledge.round, pledge.model):
            reason = "a different model for this round, or a model for a later round, was signed before the restart"
        elif pledge != self._pledge and self._journal is not None:
            try:
                await self._journal.keep(JournalEntry.PLEDGE, pledge.state())
            except JournalError as error:
                reason = str(error)
        if reason:
            node.emit(Withheld(pledge.round + 1, reason))
            return False
        self._pledge = pledge
        return True

    # -- statements of others --------------------------------------------------------------------------------------

    def _witness_of(self, node: Node) -> Witness:
        if self._witness is None:

            def sits(seat: int) -> str | None:
                member = node.members.at(seat)
                return None if member is None else member.id

            self._witness = Witness(self._run, sits, _signer(node).verifies)
        return self._witness

    def _heed(self, node: Node, news: SignedStatement | Proof | None, source: int) -> None:
        """Act on a new statement or proof, and forward it to the neighbours."""
        if isinstance(news, Proof):
            node.emit(Equivocated(news.round + 1, news.peer))
            if news.peer != node.id:
                node.peer(news.peer).ban(f"it has sent two different models in round {news.round + 1}")
        if news is not None:
            for seat in self._neighbors:
                if seat not in (source, news.seat):
                    self._tell(node, seat, news)

    def _tell(self, node: Node, seat: int, news: SignedStatement | Proof) -> None:
        line, peer = self._lines[seat], node.at(seat)
        if peer is None:
            return  # it receives everything over its next link
        line.due.append(news)
        if not line.busy:
            line.busy = True
            node.spawn(self._deliver(peer, line))

    async def _deliver(self, peer: Peer, line: _Line) -> None:
        """Send a neighbour what is due.

        Over a new link, send everything, since messages in transit on the old one are lost.
        """
        try:
            with suppress(LinkError):
                while line.due:
                    connection = await peer.room_to_tell()
                    if connection is not line.connection:
                        line.connection = connection
                        line.due.clear()
                        line.due.extend(self._witness_of(peer.node).known())
                    if line.due:
                        connection.tell(encode(line.take()))
                        await connection.link.drain()
        finally:
            line.busy = False


def _pledged(journal: Journal | None) -> Pledge | None:
    """The pledge from before a restart. None if it is damaged, because anything may have been stated then."""
    try:
        kept = None if journal is None else journal.intact(JournalEntry.PLEDGE)
        return Pledge() if kept is None else Pledge.restored(kept)
    except JournalError:
        return None


def _signer(node: Node) -> Signer:
    if node.transport.signer is None:
        raise ConfigError(f"course.signed is true, but {node.transport!r} cannot sign; give it a signer")
    return node.transport.signer


async def _digest(params: Tensors) -> str:
    """The digest of a model. Large models are hashed on another thread."""
    (buffer,) = params.buffers
    return await on_thread_if(buffer.nbytes >= _LARGE, model_digest, buffer)
