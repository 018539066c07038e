"""Connects the consensus to a node: its links, its disk and its clock. All rules are in consensus/consensus.py.

A leader uses it like this:

    await consensus.elected(node)
    if consensus.pending is not None:
        await consensus.certify(node, consensus.pending)      # what an earlier leader may have committed
    certificate = await consensus.propose(node, aggregate_hash, state)   # committed; or Deposed
"""

import asyncio
import logging
import math
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from itertools import groupby
from random import Random
from typing import Any, cast

from p2pfl.consensus.actions import (
    NO_SEAT,
    Action,
    Blame,
    Claim,
    Deposed,
    Fail,
    FetchChain,
    HoldState,
    Resolve,
    SaveVote,
    SendRequest,
    Ticket,
)
from p2pfl.consensus.chain_transfer import ShowVoters, VotersShown, fetch_chain, page_of
from p2pfl.consensus.consensus import Consensus
from p2pfl.consensus.member_view import MemberView
from p2pfl.consensus.messages import (
    Consult,
    Dissent,
    Endorse,
    Endorsed,
    Follow,
    Leadership,
    Promised,
    Stand,
    VoterState,
)
from p2pfl.consensus.spread_votes import SpreadEndorse, SpreadFollow, may_spread, short_for
from p2pfl.consensus.voter import Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import (
    ConfigError,
    LinkClosed,
    LinkError,
    P2pflError,
    RemoteError,
    RemoteProtocolError,
    RequestOutdated,
)
from p2pfl.journal.certificate import Certificate, Contribution
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer, require_seat
from p2pfl.node.spread.spreader import Spreader
from p2pfl.node.waiting import OwnWork, missing_seats
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.wire.message import Message, Request

__all__ = ["Ask", "ConsensusDriver", "Deposed", "Hold", "Keep"]

log = logging.getLogger(__name__)

_OBEY_SECONDS = 5.0  # to learn about a new leader that already sends requests
_SEATING_SECONDS = 2.0  # for the record with a newcomer's seat, which may arrive after its first request

Keep = Callable[[Mapping[str, int | str]], Awaitable[None]]
"""Saves a voter's state so that it survives a crash. Raises JournalError if that fails; no answer is then sent."""

Hold = Callable[[Certificate, Peer | None], Coroutine[Any, Any, None]]
"""Returns once the state of a certificate is saved on this node, so that the node can continue from it. The second
argument is a peer that has the state; None: the state is already here, or no linked node has it. Raises a P2pflError if
the state is not available, and StateRefused if it must not be endorsed; a certificate with signatures is committed. The
node answers no other vote in the meantime.
"""

Ask = Callable[[Request[Any]], Awaitable[Any]]
"""Sends a request to one node, and returns its answer."""


class ConsensusDriver:
    """The voting role of a node. `run` continues until `adjourn` is called."""

    _node: Node

    def __init__(  # noqa: PLR0913 - those of Consensus, and the disk
        self,
        run: str,
        seat: int,
        voters: Collection[int],
        keep: Keep,
        hold: Hold,
        restored: Mapping[str, object] | None = None,
        *,
        is_open: bool = False,
        seats_early: bool = False,
        journal: Journal | None = None,
    ) -> None:
        """`run`: the name of the run, the same on all nodes; `restored`: the last state passed to `keep`. See Consensus
        for the others. `journal`: keeps the chain of voters of an open group.

        A voter that has lost its state must not vote in its seat again. Raises JournalError for a damaged state.
        """
        voter = Voter.first(run, min(voters)) if restored is None else Voter.restored(run, restored)
        draw = Random(f"election/{run}/{seat}").random
        self._machine = Consensus(voter, seat, voters, draw, is_open=is_open, seats_early=seats_early)
        self.informed: set[str] = set()
        """The ids of the members that have told the end of the run, or have been told it."""
        self.own_work = OwnWork()
        """That of the tasks in `while_leading`."""
        self.spreader = Spreader(self)
        """A further role of the node. A large group needs it."""
        self._machine.chain = VoterChain.saved(journal, voter.rounds)
        self._journal = journal
        self._keep = keep
        self._hold = hold
        self._begun = asyncio.Event()
        self._ended = asyncio.Event()
        self._is_adjourned = False
        self._view = MemberView(self._machine)
        self._asks: dict[asyncio.Task[Any], SendRequest] = {}  # those whose answers may lose their use
        self._alarm: asyncio.TimerHandle | None = None
        self._wanted_at: tuple[int, int] | None = None  # see `_want_members`
        self._former: dict[str, Ask] = {}  # by id; see `learn_from_former`

    async def run(self, node: Node) -> None:
        """Keep links to the other members, follow the leader, and campaign when there is none.

        A second call only waits for the end of the first. Raises ConfigError if the node cannot sign.
        """
        if self._begun.is_set():
            await self._ended.wait()
            return
        if node.transport.signer is None:
            raise ConfigError(
                f"course.coordinator is 'elect', which needs signatures, and {node.transport!r} cannot sign; give it a "
                f"signer"
            )
        self._node = node
        self._machine.start(node.transport.signer)
        self._begun.set()
        try:
            await self._wait(self._keeps_running, self._awaited_leader)
        finally:
            self._machine.stop()
            self._ended.set()
            self._drive()

    def _keeps_running(self) -> bool:
        if not self._is_adjourned:
            self._drive()
            self._want_members()
        return not self._is_adjourned

    def _want_members(self) -> None:
        """Have all members dialled. That takes time for each, so it is repeated only if the outcome may differ."""
        node = self._node
        state = node.relations, node.dialler.revisions
        if state != self._wanted_at or node.members.is_shared:
            self._wanted_at = state
            node.want(self._view.other_seats)

    async def begun(self) -> None:
        """Wait until `run` has begun. Before that, this role does not know its node."""
        await self._begun.wait()

    @property
    def node(self) -> Node:
        """That of this role, once `run` has begun."""
        return self._node

    def adjourn(self) -> None:
        """End `run` and our leadership, because the course is over. The node still answers other voters."""
        self._is_adjourned = True
        if self._begun.is_set():
            self._drive(self._machine.stop)
            self._node.notify_change()

    # -- the leader --------------------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """Whether this node leads."""
        return self._machine.leads

    @property
    def leadership(self) -> Leadership | None:
        """The leader and its term, as far as this node knows."""
        return self._machine.leadership

    @property
    def shown_leader(self) -> int | None:
        """The seat to name as the leader. A restarted first leader names none until a quorum has answered."""
        return None if self.leadership is None or self._machine.may_be_superseded else self.leadership.seat

    async def while_leading(self, node: Node, work: Coroutine[object, object, None]) -> None:
        """Do the leader's work until it ends, or this node no longer leads. Raises its errors, except Deposed."""
        leading = asyncio.create_task(work, context=self.own_work.context())
        deposed = asyncio.create_task(self.deposed(node))
        try:
            await asyncio.wait((leading, deposed), return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in (leading, deposed):
                task.cancel()
            await asyncio.wait((leading, deposed))
        if not deposed.cancelled():
            deposed.result()
        if not leading.cancelled():
            with suppress(Deposed):
                leading.result()

    def is_leader(self, peer: Peer) -> bool:
        """Whether this peer leads, as far as this node knows."""
        return self.leadership is not None and self.leadership.seat == peer.seat

    async def obey(self, peer: Peer) -> None:
        """Wait until this peer leads. Raises RemoteProtocolError if it is no member, CourseError if another leads."""
        await self.asker(peer)
        if self.leadership is None:
            self._drive(partial(self._machine.consult_again, peer.id))
        await wait_while(peer.node, lambda: not self.is_leader(peer), _OBEY_SECONDS)
        if not self.is_leader(peer):
            raise RequestOutdated(f"{peer.label} is not the leader, as far as this node knows")

    async def dissent(self, leader: Peer, round: int) -> None:
        """Tell the leader that the model of its round is wrong. It gives way if too many voters do."""
        if self.leadership is not None and self.is_leader(leader):
            with suppress(P2pflError):
                await leader.ask(Dissent(self.leadership.term, round))

    async def elected(self, node: Node) -> int:
        """Wait until this node leads, and return the term."""
        while self.leadership is None or not self.leads:
            await node.change()
        return self.leadership.term

    async def deposed(self, node: Node) -> None:
        """Wait until this node no longer leads in its present term."""
        leadership = self.leadership
        while self.leads and self.leadership == leadership:
            await node.change()

    def resign(self) -> None:
        """Give up the leadership, because this node cannot do its work; see Consensus.stand_back."""
        if self.leads:
            self._drive(self._machine.stand_back)

    def note_stall(self, seconds: float, limit: float) -> None:
        """See Consensus.note_stall."""
        self._drive(partial(self._machine.note_stall, seconds, limit))

    # -- the members -------------------------------------------------------------------------------------------------

    @property
    def voters(self) -> tuple[int, ...]:
        """The seats that vote on the next round."""
        return self._machine.voters

    @property
    def lacks_quorum(self) -> bool:
        """Whether too few voters are linked to commit a round."""
        if not self._begun.is_set():
            return False
        self._look()
        return self._machine.lacking_voters > 0

    @property
    def seats(self) -> Mapping[str, int]:
        """The seats that the last committed round names, by id."""
        return self._machine.lineup.seats

    def members(self) -> list[Peer]:
        """The other members that are linked. In an open group, not all of them vote."""
        if not self._begun.is_set():
            return []
        self._look()
        return self._view.peers(self._node)

    async def asker(self, peer: Peer) -> int:
        """The seat of a member that sends a request, once `run` has begun. Raises RemoteProtocolError for others."""
        await self.begun()
        if not self._machine.is_open:
            await wait_while(self._node, lambda: self._node.members.get(peer.id) is None, _SEATING_SECONDS)
            return require_seat(peer, *self.voters)
        if self._is_adjourned and peer.seat is None and peer.id in self.seats:  # this node has left the run
            return self.seats[peer.id]
        await wait_while(self._node, lambda: peer.seat is None, _SEATING_SECONDS)
        if peer.seat is None and peer.id in self.seats:
            raise RequestOutdated(f"{peer.label} has left or restarted since it sent this")
        return require_seat(peer, *self.voters) if peer.seat is None else peer.seat

    async def admit(self, peer_id: str) -> int:
        """Give a node a new seat, and return it once a round has committed it. Raises Deposed."""
        return await self._call(int, self._machine.admit, peer_id)

    def take_seat(self, seat: int) -> None:
        """See Consensus.take_seat. Announce the seat afterwards."""
        self._machine.take_seat(seat)

    def give_seat(self, peer_id: str, choose: Callable[[int, Collection[int]], int]) -> int:
        """See Consensus.give_seat."""
        self._look()
        return self._machine.give_seat(peer_id, choose)

    def give_indexes_by(self, next_indexes: Callable[[], str]) -> None:
        """See Consensus.next_indexes."""
        self._machine.next_indexes = next_indexes

    def release(self, leaving: Collection[str], fewest_voters: int | None) -> None:
        """See Consensus.release."""
        self._machine.release(leaving, fewest_voters)

    @property
    def voter(self) -> Voter:
        """This node's saved votes."""
        return self._machine.voter

    async def readmit(self, term: int, accepted: Certificate | None) -> None:
        """See Consensus.readmit. Raises JournalError."""
        await self._call(VoterState, self._machine.readmit, term, accepted)

    @property
    def has_changes(self) -> bool:
        """See Consensus.has_changes."""
        self._look()
        return self._machine.has_changes

    # -- certificates ------------------------------------------------------------------------------------------------

    @property
    def committed(self) -> Certificate | None:
        """The last round that is known to be committed."""
        return self._machine.voter.committed

    @property
    def endorsed(self) -> Certificate | None:
        """The certificate of the next round that this node has signed last."""
        return self._machine.voter.accepted

    @property
    def pending(self) -> Certificate | None:
        """The certificate to certify first, because it may already be committed."""
        return self._machine.pending

    @property
    def unproven_rounds(self) -> int:
        """See Consensus.unproven_rounds."""
        return self._machine.unproven_rounds

    async def learn(self, certificate: Certificate, peer: Peer) -> None:
        """Record a committed round that a member reports. Raises a P2pflError if it does not deliver the state."""
        with _fetching_from_asker():
            await self._call(VoterState, self._machine.learn, await self._claim(peer), certificate)
        self.informed.add(peer.id)

    async def learn_from_former(
        self, certificate: Certificate, peer: Peer, ask: Ask, voters: Collection[Claim]
    ) -> None:
        """Like `learn`, with the same checks, from a node that has left the run. `ask` stands for its `Peer.ask`.

        `voters`: those of a closed group, as the caller has verified them; they too may have left.
        """
        self._former[peer.id] = ask
        self.recall(voters)
        try:
            await self._call(VoterState, self._machine.learn, Claim(peer.id, NO_SEAT), certificate)
        finally:
            del self._former[peer.id]

    def recall(self, voters: Collection[Claim]) -> None:
        """Count the signatures of these voters of a closed group, even while nobody claims their seats."""
        self._view.recall(voters)

    async def ask[AnswerT: Message](self, peer: Peer, request: Request[AnswerT]) -> AnswerT:
        """Ask a peer for a part of a round that it has reported."""
        return cast(AnswerT, await self._former.get(peer.id, partial(ask_across_links, peer))(request))

    async def propose(
        self,
        node: Node,
        aggregate_hash: str,
        state: str,
        contributions: Iterable[Contribution] = (),
        witnesses: Mapping[str, str] | None = None,
    ) -> Certificate:
        """Commit the next round, with the changes of seats and voters that are due; see `certify`."""
        return await self._commit(self._machine.propose, aggregate_hash, state, contributions, witnesses)

    async def certify(self, node: Node, certificate: Certificate) -> Certificate:
        """Commit this certificate of the next round, and return it with the signatures of a quorum.

        Waits while no quorum is linked. Raises Deposed if this node does not lead in its term (any more), JournalError
        if it cannot be saved, and CourseError if it belongs to the wrong round or differs from `pending`.
        """
        return await self._commit(self._machine.certify, certificate)

    async def _commit(self, propose: Callable[..., None], *arguments: object) -> Certificate:
        await self.begun()
        ticket = self._submit(propose, *arguments)
        try:
            await self._wait(lambda: not ticket.done(), self._awaited_signatures)
        finally:
            if not ticket.cancel():
                ticket.exception()  # nobody else will look at it, if the caller was cancelled just now
        return cast(Certificate, ticket.result())

    # -- handlers ----------------------------------------------------------------------------------------------------

    @Consult.handler
    async def consult(self, request: Consult, peer: Peer) -> VoterState:
        return await self._call(VoterState, self._machine.receive, await self._claim(peer), request)

    @Follow.handler
    async def follow(self, request: Follow, peer: Peer) -> VoterState:
        return await self._follow(await self._claim(peer), request)

    @Stand.handler
    async def stand(self, request: Stand, peer: Peer) -> Promised:
        return await self._call(Promised, self._machine.receive, await self._claim(peer), request)

    @Endorse.handler
    async def endorse(self, request: Endorse, peer: Peer) -> Endorsed:
        return await self._receive(Endorsed, await self._claim(peer), request)

    @SpreadFollow.handler
    async def follow_spread(self, request: SpreadFollow, peer: Peer) -> VoterState:
        follow = await self.spreader.gather(Follow, request.notice, peer)
        return await self._follow(Claim(peer.id, await self.asker(peer)), follow)

    async def _follow(self, leader: Claim, request: Follow) -> VoterState:
        """It is no failure of this node if the leader has a newer state by the time that this one is fetched."""
        try:
            return await self._receive(VoterState, leader, request)
        except RemoteError as error:
            raise RequestOutdated(f"the leader no longer gives that round: {error}") from error

    @SpreadEndorse.handler
    async def endorse_spread(self, request: SpreadEndorse, peer: Peer) -> Endorsed:
        endorse = await self.spreader.gather(Endorse, request.notice, peer)
        return await self._receive(Endorsed, Claim(peer.id, await self.asker(peer)), endorse)

    async def _receive[ResultT](self, kind: type[ResultT], leader: Claim, request: Follow | Endorse) -> ResultT:
        with _fetching_from_asker():
            return await self._call(kind, self._machine.receive, leader, request)

    @Dissent.handler
    async def note_dissent(self, request: Dissent, peer: Peer) -> VoterState:
        return await self._call(VoterState, self._machine.receive, await self._claim(peer), request)

    @ShowVoters.handler
    async def show_voters(self, request: ShowVoters, peer: Peer) -> VotersShown:
        await self.asker(peer)
        return page_of(self._machine.chain, request)

    async def _claim(self, peer: Peer) -> Claim:
        """The sender of a request that has come directly. It must not overtake a `Follow` that is still in pieces."""
        await self.spreader.catch_up(peer)
        return Claim(peer.id, await self.asker(peer))

    # -- into the machine --------------------------------------------------------------------------------------------

    async def _call[ResultT](self, kind: type[ResultT], method: Callable[..., None], *arguments: object) -> ResultT:
        await self.begun()
        result = await self._submit(method, *arguments)
        assert isinstance(result, kind), "each input has one kind of result"
        return result

    def _submit(self, method: Callable[..., None], *arguments: object) -> asyncio.Future[object]:
        """Pass an input with a new ticket. Cancelling the ticket withdraws it."""
        ticket = asyncio.get_running_loop().create_future()
        ticket.add_done_callback(self._withdraw)
        self._drive(partial(method, ticket, *arguments))
        return ticket

    def _withdraw(self, ticket: asyncio.Future[object]) -> None:
        if ticket.cancelled():
            self._drive(partial(self._machine.withdraw, ticket))

    def _drive(self, happen: Callable[[], None] | None = None) -> None:
        """Give the machine the time, the links and an input, and do what it asks for."""
        machine = self._machine
        voter, leadership = machine.voter, machine.leadership
        machine.tick(asyncio.get_running_loop().time())
        self._look()
        if happen is not None:
            happen()
        actions = machine.actions()
        for request, alike in groupby(actions, lambda action: isinstance(action, SendRequest) and action.request):
            if request and may_spread(request):
                self._send_to_many(cast(list[SendRequest], list(alike)))
            else:
                for action in alike:
                    self._perform(action)
        for task, sent in list(self._asks.items()):
            if not machine.awaits(sent.to, sent.request):
                del self._asks[task]
                task.cancel()
        self._set_alarm(machine.timer)
        only_writes = bool(actions) and all(isinstance(action, HoldState | SaveVote) for action in actions)
        if only_writes and machine.voter is voter and machine.leadership is leadership:
            return  # nothing has changed for those that wait, and the end of the write comes here again
        if happen is not None or actions:
            self._node.notify_change()

    def _look(self) -> None:
        if (seen := self._view.look(self._node)) is None:
            return
        leadership = self.leadership
        self._machine.connect(seen.linked, seen.known)
        if self.leadership != leadership:
            self._node.notify_change()

    def _set_alarm(self, time: float) -> None:
        if self._alarm is not None:
            self._alarm.cancel()
        if time < math.inf:
            self._alarm = asyncio.get_running_loop().call_at(time, self._drive, partial(self._machine.tick, time))

    # -- out of the machine ------------------------------------------------------------------------------------------

    def _perform(self, action: Action) -> None:
        node = self._node
        match action:
            case HoldState() | SaveVote() | FetchChain():
                node.spawn(self._write(action))
            case SendRequest():
                node.spawn(self._ask(action))
            case Resolve(ticket, result):
                if not _future(ticket).done():
                    _future(ticket).set_result(result)
            case Fail(None, error):
                log.info("seat %d could not save a vote or a round: %s", self._machine.seat, error)
            case Fail(ticket, error):
                if not _future(ticket).done():
                    _future(ticket).set_exception(error)
            case Blame(member, reason):
                node.peer(member.id).strike(reason)
            case _:
                node.emit(action)

    async def _write(self, action: HoldState | SaveVote | FetchChain) -> None:
        result = None
        try:
            match action:
                case HoldState():
                    await self._hold_state(action)
                case SaveVote():
                    await self._save_vote(action)
                case FetchChain(source, round):
                    result = await fetch_chain(partial(self.ask, self._node.peer(source.id)), round)
        except Exception as error:  # noqa: BLE001 - the machine passes it on to the caller
            self._drive(partial(self._machine.failed, error))
        else:
            self._drive(partial(self._machine.done, result))

    async def _save_vote(self, action: SaveVote) -> None:
        if action.chain is not None and self._journal is not None:
            await action.chain.save(self._journal)
        await self._keep(action.voter.state())

    async def _hold_state(self, action: HoldState) -> None:
        """Give up once nobody waits for the state, since a slow source would hold up all votes."""
        source = None if action.source is None else self._node.peer(action.source.id)
        holding = asyncio.create_task(self._hold(action.certificate, source))
        if action.ticket is not None:
            _future(action.ticket).add_done_callback(lambda _: holding.cancel())
        try:
            await asyncio.wait([holding])
        finally:
            holding.cancel()
        if holding.cancelled():
            with suppress(asyncio.CancelledError):
                holding.result()  # the task then lets go of its error, whose traceback holds the state
            raise LinkClosed("nobody waits for the state any more")
        holding.result()

    def _send_to_many(self, sends: list[SendRequest]) -> None:
        """Send the same request to several members. In a large group, they pass it on."""
        request = sends[0].request
        peers = [self._node.peer(send.to.id) for send in sends]
        offer = ExitStack()
        notices = offer.enter_context(self.spreader.spread(request, peers))
        open_asks = len(sends)

        async def ask(send: SendRequest, peer: Peer) -> None:
            nonlocal open_asks
            try:
                await self._ask(send, short_for(request, notices[peer]) if peer in notices else None)
            finally:
                open_asks -= 1
                if not open_asks:
                    offer.close()

        for send, peer in zip(sends, peers, strict=True):
            self._node.spawn(ask(send, peer))

    async def _ask(self, action: SendRequest, short: SpreadEndorse | SpreadFollow | None = None) -> None:
        if not self._machine.awaits(action.to, action.request):
            return
        task = asyncio.current_task()
        assert task is not None, "it was spawned"
        peer = self._node.peer(action.to.id)
        reply: object = None
        if isinstance(action.request, Endorse | Stand):
            self._asks[task] = action
        try:
            with suppress(P2pflError):
                reply = await peer.ask(cast(Any, short or action.request))
        finally:
            self._asks.pop(task, None)
        is_same_member = peer.seat == action.to.seat
        self._drive(partial(self._machine.answered, action.to, action.request, reply if is_same_member else None))

    # -- what the node waits for -------------------------------------------------------------------------------------

    async def _wait(self, goes_on: Callable[[], bool], awaited: Callable[[], str]) -> None:
        """Wait while `goes_on` holds. Meanwhile report what `awaited` names, as one wait until it names nothing."""
        with ExitStack() as declared:
            reword = None
            while goes_on():
                if what := awaited():
                    reword = reword or declared.enter_context(self._node.waiting(what))
                    reword(what)
                else:
                    declared.close()
                    reword = None
                await self._node.change()

    def _awaited_leader(self) -> str:
        if self.leadership is not None:
            return ""
        if self._machine.lacking_voters:
            return f"{self._absent_voters()}, to elect a leader"
        return "a leader to be elected" if self._machine.votes(self._machine.own) else "a leader"

    def _awaited_signatures(self) -> str:
        machine = self._machine
        if not machine.lacking_signatures:
            return ""
        signatures = f"{machine.lacking_signatures} more signatures of voters"
        missing = self._absent_voters() if machine.lacking_voters else signatures
        return f"{missing}, to commit the next result"

    def _absent_voters(self) -> str:
        node = self._node
        there = {self._machine.seat, *(voter.seat for voter in self._machine.linked_voters)}
        seats = [seat for seat in self.voters if seat not in there]
        return missing_seats(node, seats, self._machine.lacking_voters)


@contextmanager
def _fetching_from_asker() -> Iterator[None]:
    """The block of a handler that fetches a round. If the link falls silent or ends meanwhile, nothing has failed here.

    A handler outlasts its link after a goodbye, and a silent link ends only long after `fetch_chain` has given up.
    """
    try:
        yield
    except RemoteProtocolError:
        raise
    except LinkError as error:
        raise RequestOutdated(f"that round could not be fetched: {error}") from error


def _future(ticket: Ticket) -> asyncio.Future[object]:
    assert isinstance(ticket, asyncio.Future), "the driver has made it"
    return ticket
