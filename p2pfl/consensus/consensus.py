"""The consensus of one member, as a state machine without I/O or a clock. Voters agree on one certificate per round.

A driver passes in what happens, and then does what `actions` returns:

    consensus.tick(now)
    consensus.receive(ticket, sender, request)
    for action in consensus.actions():
        ...                                     # see consensus/actions.py

"Votes" in docs/reference/protocol.md states the rules, and why they are safe. They come from:

L. Lamport: "The Part-Time Parliament", ACM Transactions on Computer Systems 16(2), 1998,
https://doi.org/10.1145/279227.279229. Each round is one instance, and terms are the ballots.

D. Ongaro: "Consensus: Bridging Theory and Practice", 2014. One election serves all following rounds; a voter promises
nothing to a candidate that knows fewer rounds, or while it has a leader; and voters change one at a time.

Deviations: the first term belongs to the first seat, without an election, and may add many voters at once.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Generator, Iterable, Mapping
from dataclasses import replace
from typing import Any

from p2pfl.consensus.actions import (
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
from p2pfl.consensus.events import LeaderElected, LeaderStalled, VotersChanged
from p2pfl.consensus.messages import (
    Consult,
    Dissent,
    Endorse,
    Endorsed,
    Follow,
    Leadership,
    Promised,
    Stand,
    VoteRequest,
    VoterState,
)
from p2pfl.consensus.objections import LeaderRefused, StateRefused
from p2pfl.consensus.phases import Campaign, LeaderSearch, Proposal, Tenure
from p2pfl.consensus.quorums import SignatureCount, is_certified, majority, overlap, same_round
from p2pfl.consensus.seating import Lineup, Seating
from p2pfl.consensus.turnout import Turnout
from p2pfl.consensus.voter import Voter
from p2pfl.consensus.voter_chain import VoterChain, VoterChange
from p2pfl.crypto.signing import Signer
from p2pfl.errors import CourseError, LinkError, P2pflError, RemoteError
from p2pfl.journal.certificate import Certificate, Contribution

__all__ = ["Consensus"]

_PROMISE_SECONDS = 2.0  # for the answers to a candidate
_QUORUM_SECONDS = 1.0  # for a leader's lost quorum to link again
_RETRY_SECONDS = 1.0  # before a request is repeated that has failed, or that a voter did not endorse
_MAX_DOUBLINGS = 10  # of the time for a leader's own work
_CHAIN_SOURCES = 3  # members that are asked for their chains of voters, since one may have lost its own

_Pause = HoldState | SaveVote | FetchChain
_Step = Generator[_Pause, Any, object]
"""Work that may change the voter. It pauses at each write, and returns the result for its ticket, if it has one yet.
Steps run one after the other, so the voter that a step has read is still the current one when it saves the next."""


class Consensus:
    """Voter, candidate and leader of one member."""

    own: Claim
    _signer: Signer

    def __init__(
        self,
        voter: Voter,
        seat: int,
        first_voters: Collection[int],
        draw: Callable[[], float],
        *,
        is_open: bool = False,
        seats_early: bool = False,
    ) -> None:
        """`voter`: as it was last saved. `draw`: gives random numbers between 0 and 1.

        `is_open`: whether each certificate names the voters of the next round. Otherwise `first_voters` vote on all.
        `seats_early`: whether newcomers get their seats from `give_seat`, and not from `admit`.
        """
        self.voter = voter
        """Always the saved one."""
        self.chain = VoterChain()
        """The saved changes of voters. A driver sets it before `start`."""
        self.next_indexes: Callable[[], str] = str
        """Gives `Certificate.indexes` for this leader's next round."""
        self.unproven_rounds = 0
        """The rounds that a member has last claimed without a proof for this one; 0 once this one learns a round."""
        self.seat = seat
        self.is_open = is_open
        self.leadership: Leadership | None = None
        self.is_running = False
        self._first_voters = tuple(sorted(first_voters))
        self._draw = draw
        self._seats_early = seats_early
        self._now = 0.0
        self._known: tuple[Claim, ...] = ()
        self._linked: tuple[Claim, ...] = ()
        self._last_turnout = Turnout(None, self._first_voters, self._linked)
        self._rounds_of: dict[Claim, int] = {}  # the committed rounds that each member has last reported
        self._highest_term = 0  # that any member has reported
        self._campaigns_last = False  # since it has failed as a leader, or its results have differed from a quorum's
        self._refused: set[str] = set()  # the states of the next round that this member, or most voters, found wrong
        self._followed: Claim | None = None
        self._announced: tuple[Claim | None, int] = None, 0  # the last news of a commit: its sender and its round
        self._search: LeaderSearch | None = None
        self._tenure: Tenure | None = None
        self._proposal: Proposal | None = None
        self._steps: deque[tuple[Ticket, _Step]] = deque()
        self._writing: tuple[Ticket, _Step] | None = None
        self._actions: list[Action] = []

    # -- what this member knows --------------------------------------------------------------------------------------

    @property
    def leads(self) -> bool:
        """Whether this member leads."""
        return self._tenure is not None

    @property
    def may_be_superseded(self) -> bool:
        """Whether this is the first leader after a restart, and no quorum has yet said that its term still lasts."""
        if self._tenure is None or self._tenure.term > 1 or not self._tenure.first_round:
            return False
        return 1 + sum(map(self.votes, self._rounds_of)) < self.quorum

    @property
    def _turnout(self) -> Turnout:
        committed = self.voter.committed if self.is_open else None
        if self._last_turnout.committed is not committed or self._last_turnout.linked is not self._linked:
            self._last_turnout = Turnout(committed, self._first_voters, self._linked)
        return self._last_turnout

    @property
    def lineup(self) -> Lineup:
        """The voters and seats that the last committed round names. Empty in a closed group."""
        return self._turnout.lineup

    @property
    def voters(self) -> tuple[int, ...]:
        """The seats that vote on the next round."""
        return self._turnout.voters

    @property
    def quorum(self) -> int:
        """The number of voters that commit the next round."""
        return majority(len(self.voters))

    def votes(self, member: Claim) -> bool:
        """Whether a member votes on the next round."""
        return self._turnout.votes(member)

    @property
    def members(self) -> list[Claim]:
        """The other members that are linked, unless the committed seats contradict them."""
        return list(self._turnout.members)

    @property
    def linked_voters(self) -> list[Claim]:
        """The other voters that are linked."""
        return list(self._turnout.linked_voters)

    @property
    def lacking_voters(self) -> int:
        """The number of voters that must still link for a quorum."""
        return max(0, self.quorum - self.votes(self.own) - len(self.linked_voters))

    @property
    def lacking_signatures(self) -> int:
        """The number of signatures that this leader's proposal still needs; 0 without one."""
        return 0 if self._proposal is None else self.quorum - len(self._proposal.count.signatures)

    @property
    def pending(self) -> Certificate | None:
        """The certificate that this leader must certify first, because it may already be committed."""
        pending = None if self._tenure is None else self._tenure.pending
        return pending if pending is not None and pending.round == self.voter.rounds else None

    @property
    def has_changes(self) -> bool:
        """Whether this leader's next round would change the seats, the voters or the indexes."""
        if self._tenure is None:
            return False
        indexes = "" if self.voter.committed is None else self.voter.committed.indexes
        return self._next_lineup(self._tenure) != self.lineup or self.next_indexes() != indexes

    @property
    def timer(self) -> float:
        """The time at which the driver must call `tick` and `actions`, if nothing else happens. May be infinite."""
        if self._tenure is not None:
            retries = () if self._proposal is None else self._proposal.next_ask.values()
            due = (time for time in retries if time > self._now)
            return min((self._tenure.deadline, *self._tenure.tell_at.values(), *due))
        if self._search is None:
            return math.inf
        return min((self._campaign_time(self._search), *self._search.consult_at.values()))

    def _campaign_time(self, search: LeaderSearch) -> float:
        """The time at which this member's campaign ends, or else its next one begins."""
        if search.campaign is not None:
            return search.campaign.deadline
        return math.inf if self._writing or self._steps else search.turn(self._rank())

    def awaits(self, member: Claim, request: VoteRequest) -> bool:
        """Whether the answer to a request is still of use."""
        if isinstance(request, Endorse):
            return self._proposal is not None and self._proposal.request == request
        if isinstance(request, Stand):
            campaign = None if self._search is None else self._search.campaign
            return campaign is not None and campaign.request == request and member in campaign.awaited
        return True

    # -- inputs ------------------------------------------------------------------------------------------------------

    def start(self, signer: Signer) -> None:
        """Begin to take part. The first leader goes on in its term after a restart, since that had no election."""
        self.own = Claim(signer.peer_id, self.seat)
        self._signer = signer
        self.is_running = True
        if self.voter.leader == self.seat and self.voter.next_term(heard=0) == 2:
            self._begin_to_lead(1, self.voter.accepted, frozenset({self.own}))

    def stop(self) -> None:
        """Lead and campaign no more. Requests are still answered."""
        self.is_running = False
        self._forget_leader()

    def tick(self, now: float) -> None:
        """Set the time, in seconds."""
        self._now = now

    def connect(self, linked: Iterable[Claim], known: Iterable[Claim]) -> None:
        """Say which other members are linked now. `known`: all other members, for their signatures."""
        self._linked = tuple(linked)
        self._known = tuple(known)
        there = set(self._linked)
        self._rounds_of = {each: n for each, n in self._rounds_of.items() if each in there or self.votes(each)}
        if self._followed is not None and self._followed not in there:
            self._forget_leader()

    def receive(self, ticket: Ticket, sender: Claim, request: VoteRequest) -> None:
        """Take a member's request. The result is the reply."""
        match request:
            case Consult():
                self._consulted(sender, request)
                self._actions.append(Resolve(ticket, self._state()))
            case Follow(term=term, committed=None):
                self._follow(sender, term, rounds=0)
                self._actions.append(Resolve(ticket, self._state()))
            case Follow(term=term, committed=Certificate() as committed):
                self._follow(sender, term, committed.round + 1)
                self._announced = sender, committed.round
                self.learn(ticket, sender, committed)
            case Dissent():
                if self._tenure is not None and request.term == self._tenure.term:
                    self._count_objection(self._tenure, sender, request.round)
                self._actions.append(Resolve(ticket, self._state()))
            case Stand():
                self._steps.append((ticket, self._promise(sender, request)))
            case Endorse():
                self._steps.append((ticket, self._endorse(sender, request.certificate)))

    def answered(self, member: Claim, request: VoteRequest, reply: object) -> None:
        """Take the reply to a request. It is None if the request has failed."""
        if not self.awaits(member, request):
            return
        if isinstance(request, Stand):
            self._count_promise(member, reply)
        elif isinstance(request, Endorse):
            self._count_signature(member, reply)
        elif isinstance(reply, VoterState):
            self._note(member, reply)
        elif isinstance(request, Follow) and self._tenure is not None:
            self._tenure.tell_at.setdefault(member, self._now + _RETRY_SECONDS)
        elif isinstance(request, Consult) and self._search is not None:
            self._search.consult_at.setdefault(member, self._now + _RETRY_SECONDS)

    def learn(self, ticket: Ticket, source: Claim, certificate: Certificate) -> None:
        """Take a round that a member reports as committed. It is ignored unless a quorum has signed it."""
        self._steps.append((ticket, self._learn(source, certificate)))

    def propose(
        self,
        ticket: Ticket,
        aggregate_hash: str,
        state: str,
        contributions: Iterable[Contribution],
        witnesses: Mapping[str, str] | None = None,
    ) -> None:
        """Commit the next round, with the changes of seats and voters that are due; see `certify`."""
        content = Certificate(self.voter.run, 0, 0, aggregate_hash, tuple(contributions), state=state)
        content = replace(content, witnesses=dict(witnesses or {}))
        self._steps.append((ticket, self._propose_next(ticket, self._tenure, content)))

    def certify(self, ticket: Ticket, certificate: Certificate) -> None:
        """Commit this certificate of the next round. The result has the signatures of a quorum.

        Fails with Deposed if this member does not lead in its term (any more), with CourseError if it belongs to
        another round or differs from `pending`, and with the error of a write.
        """
        self._steps.append((ticket, self._propose(ticket, certificate, {})))

    def admit(self, ticket: Ticket, peer_id: str) -> None:
        """Give a node a new seat. That is the result, once a round has committed it. Fails with Deposed.

        A voter that asks has forgotten its votes, so it is voted out first.
        """
        if self._tenure is None:
            self._actions.append(Fail(ticket, Deposed("this node does not lead")))
            return
        waiting = self._tenure.seating.waiting
        if peer_id in waiting:
            self._actions.append(Fail(waiting[peer_id], Deposed("the same node has asked again")))
        waiting[peer_id] = ticket

    def give_seat(self, peer_id: str, choose: Callable[[int, Collection[int]], int]) -> int:
        """Give a node a new seat at once. The next certificate names it, and the node cannot vote before.

        `choose` gets the lowest seat above all that were ever given, and the seats that it must not return. Raises
        Deposed, and CourseError if it returns one of these.
        """
        if self._tenure is None:
            raise Deposed("this node does not lead")
        seating = self._tenure.seating
        proposed = {} if self.pending is None else self.pending.seats
        claimed = (member.seat for member in (self.own, *self._known))
        taken = {*self.lineup.seats.values(), *proposed.values(), *seating.early.values(), *claimed}
        seat = choose(max(seating.first_free(self.lineup), max(proposed.values(), default=0) + 1), taken)
        if seat in taken:
            raise CourseError(f"seat {seat} is taken; leave --seat out to get a free one")
        seating.give(peer_id, seat)
        return seat

    def release(self, leaving: Collection[str], fewest_voters: int | None) -> None:
        """Name the members that are about to leave, so that this leader votes them out; see Seating."""
        if self._tenure is not None:
            self._tenure.seating.leaving = leaving
            self._tenure.seating.fewest_voters = fewest_voters

    def readmit(self, ticket: Ticket, term: int, accepted: Certificate | None) -> None:
        """End this member's abstention; see consensus/readmission.py. Fails with the error of a write."""
        self._steps.append((ticket, self._readmit(term, accepted)))

    def withdraw(self, ticket: Ticket) -> None:
        """Drop a request or a call for which nobody waits any more. A step that has begun goes on."""
        self._steps = deque(step for step in self._steps if step[0] != ticket)
        if self._proposal is not None and self._proposal.ticket == ticket:
            self._proposal = None
        if self._tenure is not None:
            seating = self._tenure.seating
            seating.waiting = {peer: each for peer, each in seating.waiting.items() if each != ticket}

    def consult_again(self, member_id: str) -> None:
        """Ask a member anew whether it leads, if no leader is known. Its announcement may have been lost."""
        if self._search is not None:
            self._search.consulted = frozenset(each for each in self._search.consulted if each.id != member_id)

    def resign(self) -> None:
        """Give up the leadership, so that another member can take it."""
        if self.leads:
            self._forget_leader()

    def stand_back(self) -> None:
        """Resign, and campaign last from now on. A member that cannot save a round may well save its vote, and win."""
        self._campaigns_last = True
        self.resign()

    def note_stall(self, seconds: float, limit: float) -> None:
        """Say that this member has worked for so long without progress, although it waits for nobody.

        A leader gives up after `limit`, and campaigns last from then on. Giving up is always safe. The work may just be
        long, so each leader after one that has committed nothing has twice the time.
        """
        if self._tenure is None:
            return
        fruitless_terms = self._tenure.term - (1 if self.voter.committed is None else self.voter.committed.term)
        if seconds >= limit * 2 ** min(fruitless_terms, _MAX_DOUBLINGS):
            self._campaigns_last = True
            self._actions.append(LeaderStalled(seconds))
            self._forget_leader()

    def done(self, result: VoterChain | None = None) -> None:
        """The last HoldState, SaveVote or FetchChain has succeeded."""
        assert self._writing is not None, "a write was asked for"
        self._resume(*self._writing, result)

    def failed(self, error: Exception) -> None:
        """The last HoldState, SaveVote or FetchChain has failed."""
        assert self._writing is not None, "a write was asked for"
        self._resume(*self._writing, error)

    # -- outputs -----------------------------------------------------------------------------------------------------

    def actions(self) -> list[Action]:
        """Go on as far as possible, and return what the driver must do, in this order."""
        while True:
            if self._tenure is not None:
                self._preside(self._tenure)
            if self._proposal is not None:
                self._canvass(self._proposal)
            if self.leadership is None and self.is_running:
                self._seek()
            if self._writing is not None or not self._steps:
                break
            self._resume(*self._steps.popleft())
        actions = self._actions
        self._actions = []
        return actions

    def _resume(self, ticket: Ticket, step: _Step, outcome: Exception | VoterChain | None = None) -> None:
        self._writing = None
        try:
            write = step.throw(outcome) if isinstance(outcome, Exception) else step.send(outcome)
        except StopIteration as end:
            if ticket is not None and end.value is not None:
                self._actions.append(Resolve(ticket, end.value))
        except Exception as failure:  # noqa: BLE001 - its caller gets it, and the other steps go on
            self._actions.append(Fail(ticket, failure))
        else:
            self._writing = ticket, step
            self._actions.append(replace(write, ticket=ticket) if isinstance(write, HoldState) else write)

    def _save(self, voter: Voter, chain: VoterChain | None = None) -> _Step:
        if voter != self.voter:
            yield SaveVote(voter, None if chain == self.chain else chain)
            self.chain = chain or self.chain
            if voter.rounds != self.voter.rounds:
                self._refused.clear()
                self.unproven_rounds = 0
            before = self.voters
            self.voter = voter
            if self.voters != before:
                self._actions.append(VotersChanged(self.voters, self.quorum))
        return None

    # -- the voter ---------------------------------------------------------------------------------------------------

    def _promise(self, candidate: Claim, request: Stand) -> _Step:
        lead = self.leadership
        is_stranded = self.leads and self.lacking_voters > 0
        if lead is not None and lead.seat != candidate.seat and not is_stranded:  # so a bad link deposes nobody
            return Promised(refusal=self.voter.refusal(f"seat {lead.seat} leads", request.rounds))
        if request.rounds == self.voter.rounds and not self.votes(candidate):
            return Promised(refusal=self.voter.refusal(f"seat {candidate.seat} does not vote", request.rounds))
        voter, refusal = self.voter.stand(request.term, candidate.seat, request.rounds)
        if refusal is not None:
            return Promised(refusal=refusal)
        yield from self._save(voter)
        if self.leadership is not None and self.leadership.term < request.term:
            self._forget_leader()
        if self._search is not None:
            self._search.since = self._now  # the candidate gets time for its attempt
        return Promised(voter.accepted, wrong=tuple(sorted(self._refused)))

    def _endorse(self, leader: Claim, certificate: Certificate) -> _Step:
        voter, refusal = self.voter.endorse(certificate, leader.seat)
        if refusal is None and not (self.votes(leader) and self.votes(self.own)):
            refusal = self.voter.refusal(f"seats {leader.seat} and {self.seat} do not both vote", certificate.round)
        if refusal is not None:
            return Endorsed(refusal=refusal)
        try:
            yield HoldState(replace(certificate, signatures={}), leader)
        except StateRefused as error:
            self._refused.add(certificate.state)
            return Endorsed(refusal=self.voter.refusal(str(error), certificate.round), is_wrong=True)
        yield from self._save(voter)
        self._follow(leader, certificate.term, certificate.round)
        return Endorsed(self._signer.sign(certificate.statement))

    def _readmit(self, term: int, accepted: Certificate | None) -> _Step:
        yield from self._save(self.voter.readmitted(term, accepted))
        return self._state()

    def _learn(self, source: Claim, certificate: Certificate) -> _Step:
        announcer, latest = self._announced
        if source == announcer and self.voter.rounds < certificate.round < latest - 1:
            return self._state()  # news that has piled up during a download; its sender no longer has that state
        voter = self.voter.learn(certificate)
        chain = None if voter == self.voter else (yield from self._chain_to(certificate, source))
        if chain is not None:
            yield HoldState(certificate, source)
            yield from self._save(voter, chain)
            tenure = self._tenure
            if tenure is not None and (certificate.term > tenure.term or certificate.round > tenure.first_round):
                self._forget_leader()  # another member has led since this one was elected
        elif voter != self.voter:
            self.unproven_rounds = certificate.round + 1
        return self._state()

    def _chain_to(self, certificate: Certificate, source: Claim) -> Generator[_Pause, Any, VoterChain | None]:
        """The chain of voters up to a certificate; None unless a quorum of its voters has signed it."""
        known = self._named_voters()
        rounds = self.voter.rounds
        verify = self._signer.verifies
        if not self.is_open:
            return self.chain if is_certified(certificate, known, self.quorum, verify) else None
        if certificate.round == rounds:
            return self.chain.extended(certificate, VoterChain(), known, rounds, verify)
        sources = [*dict.fromkeys((source, *self.members))][:_CHAIN_SOURCES]
        failures = []
        for member in sources:
            try:
                shown = yield FetchChain(member, rounds)
            except P2pflError as error:
                failures.append(error)
                continue
            if (chain := self.chain.extended(certificate, shown, known, rounds, verify)) is not None:
                return chain
        if len(failures) == len(sources):
            raise failures[0]
        return None

    def _named_voters(self) -> dict[str, int]:
        """The seats that vote on the next round, by id, as far as their ids are known."""
        first = {member.id: member.seat for member in (self.own, *self._known) if self.votes(member)}
        return self.lineup.voters or first

    def _state(self) -> VoterState:
        return VoterState(self.voter.term, self.voter.rounds)

    # -- the follower ------------------------------------------------------------------------------------------------

    def _follow(self, leader: Claim, term: int, rounds: int) -> None:
        """Accept the leader of a term, until its link is lost, it looks for a leader, or a higher term begins."""
        is_news = self.leadership is None or term > self.leadership.term
        is_member = rounds > self.voter.rounds or not self.lineup.contradicts(leader)
        if is_news and is_member and leader in self._linked and self.voter.follows(term, leader.seat):
            self._set_leader(Leadership(term, leader.seat))
            self._followed = leader

    def _consulted(self, sender: Claim, request: Consult) -> None:
        self._note(sender, VoterState(request.term, request.rounds))
        if sender == self._followed:
            self._forget_leader()
        self._announce([sender])

    def _note(self, member: Claim, state: VoterState) -> None:
        self._rounds_of[member] = state.rounds
        if not self.lineup.contradicts(member):
            self._hear_of(state.term)
            if self._has_resumed_from_backup(state):
                self._forget_leader()

    def _has_resumed_from_backup(self, other: VoterState) -> bool:
        """Whether this first leader has committed nothing since its start, and lacks rounds of its own term."""
        tenure = self._tenure
        is_resuming = tenure is not None and tenure.term == 1 and tenure.first_round == self.voter.rounds
        return is_resuming and other.rounds > self.voter.rounds + (self.voter.accepted is not None)

    def _hear_of(self, term: int) -> None:
        self._highest_term = max(self._highest_term, term)
        if self._tenure is not None and term > self._tenure.term:
            self._forget_leader()

    def _set_leader(self, leadership: Leadership) -> None:
        self._forget_leader()
        self.leadership = leadership
        self._actions.append(LeaderElected(leadership.term, leadership.seat))

    def _forget_leader(self) -> None:
        if self._tenure is not None:
            for ticket in self._tenure.seating.waiting.values():
                self._actions.append(Fail(ticket, Deposed("this node no longer leads")))
        self.leadership = None
        self._followed = None
        self._tenure = None
        self._search = None

    # -- the candidate -----------------------------------------------------------------------------------------------

    def _seek(self) -> None:
        """Ask each linked member for its state, and campaign when it is our turn."""
        search = self._search = self._search or LeaderSearch(self._draw)
        consult = Consult(self.voter.term, self.voter.rounds)
        search.consulted -= self._take_due(search.consult_at)
        self._actions += [SendRequest(member, consult) for member in self._linked if member not in search.consulted]
        search.consulted = frozenset(self._linked)
        if self.lacking_voters or self.voter.abstains or not self.votes(self.own):
            search.since = math.inf
        else:
            search.since = min(search.since, self._now)
        if search.campaign is None and self._now >= self._campaign_time(search):
            request = Stand(self.voter.next_term(self._highest_term), self.voter.rounds)
            search.campaign = Campaign(request, self._now + _PROMISE_SECONDS, set(self.linked_voters))
            search.campaign.wrong.update(self._refused)
            self._actions += [SendRequest(voter, request) for voter in self.linked_voters]
        if (campaign := search.campaign) is None:
            return
        lacks_only_own = len(campaign.promises) + 1 >= self.quorum
        is_free = len(campaign.undoubted()) + (not campaign.is_doubted(self.voter.accepted)) >= self.quorum
        if is_free or not campaign.awaited or self._now >= campaign.deadline:
            if lacks_only_own:
                self._steps.append((None, self._take_office(campaign)))
            search.end_campaign(self._now)

    def _take_due(self, times: dict[Claim, float]) -> set[Claim]:
        """Remove the members whose time has come, and return them."""
        due = {member for member, time in times.items() if time <= self._now}
        for member in due:
            del times[member]
        return due

    def _rank(self) -> int:
        """The number of linked voters that campaign before us: with more rounds, or as many and a lower seat."""
        ours = -self.voter.rounds, self.seat
        before = sum((-self._rounds_of.get(voter, 0), voter.seat) < ours for voter in self.linked_voters)
        # The others still count one that campaigns last, which moves each of them back by one.
        return before + len(self.linked_voters) + 1 if self._campaigns_last else before

    def _count_promise(self, voter: Claim, reply: object) -> None:
        assert self._search is not None and self._search.campaign is not None, "the answer is awaited"
        campaign = self._search.campaign
        campaign.awaited.remove(voter)
        if not isinstance(reply, Promised):
            return
        if reply.refusal is None:
            campaign.promises[voter] = reply.accepted
            campaign.wrong.update(reply.wrong)
            return
        self._hear_of(reply.refusal.term)
        if reply.refusal.committed is not None:
            self.learn(None, voter, reply.refusal.committed)

    def _take_office(self, campaign: Campaign) -> _Step:
        """Our own promise comes last, because a useless promise would only raise the terms."""
        term = campaign.request.term
        voter, refusal = self.voter.stand(term, self.seat, campaign.request.rounds)
        if refusal is None and self.leadership is None:
            yield from self._save(voter)
            campaign.promises[self.own] = voter.accepted
            if len(free := campaign.undoubted()) >= self.quorum:
                campaign.promises = free
            if self.is_running and (self.leadership is None or self.leadership.term < term):
                self._begin_to_lead(term, *campaign.inheritance())
        return None

    # -- the leader --------------------------------------------------------------------------------------------------

    def _begin_to_lead(self, term: int, pending: Certificate | None, holders: frozenset[Claim]) -> None:
        self._set_leader(Leadership(term, self.seat))
        seating = Seating(self.own, term, self.lineup, is_early=self._seats_early)
        self._tenure = Tenure(term, frozenset(self.voters), self.voter.rounds, pending, holders, seating)

    def _preside(self, tenure: Tenure) -> None:
        """Lead while that is safe and a quorum is linked. The first leader also waits for its first quorum."""
        if not self.lacking_voters:
            tenure.has_had_quorum = True
            tenure.deadline = math.inf
        elif tenure.has_had_quorum:
            tenure.deadline = min(tenure.deadline, self._now + _QUORUM_SECONDS)
        # A quorum of the electorate accepts no lower term. Without an overlap, other voters could still commit in one.
        shuts_out_lower_terms = tenure.term == 1 or overlap(frozenset(self.voters), tenure.electorate)
        if not shuts_out_lower_terms or not self.votes(self.own) or self._now >= tenure.deadline:
            self._forget_leader()
            return
        tenure.told -= self._take_due(tenure.tell_at)
        self._announce(member for member in self._linked if member not in tenure.told)
        tenure.told = frozenset(self._linked)

    def _announce(self, members: Iterable[Claim]) -> None:
        """If this member leads, say so, with the last committed round. That is repeated until it is answered."""
        if self._tenure is not None:
            follow = Follow(self._tenure.term, self.voter.committed)
            self._actions += [SendRequest(member, follow) for member in members]

    def _next_lineup(self, tenure: Tenure) -> Lineup:
        if not self.is_open:
            return self.lineup
        return tenure.seating.next_lineup(self.lineup, self._linked, self._rounds_of)

    def _propose_next(self, ticket: Ticket, tenure: Tenure | None, content: Certificate) -> _Step:
        if tenure is None or tenure is not self._tenure:
            raise Deposed("this node does not lead")
        voters, seats = self._next_lineup(tenure)
        newcomers = {peer: each for peer, each in tenure.seating.waiting.items() if peer not in self.lineup.voters}
        certificate = replace(content, round=self.voter.rounds, term=tenure.term, voters=voters, seats=seats)
        certificate = replace(certificate, indexes=self.next_indexes())
        return (yield from self._propose(ticket, certificate, newcomers if self.pending is None else {}))

    def _propose(self, ticket: Ticket, certificate: Certificate, newcomers: dict[str, Ticket]) -> _Step:
        """Endorse our own proposal first, so that we cannot propose another one in this term after a crash."""
        tenure = self._tenure
        if tenure is None or tenure.term != certificate.term:
            raise Deposed(f"seat {self.seat} does not lead in term {certificate.term}")
        if self._proposal is not None or (self.pending is not None and not same_round(certificate, self.pending)):
            raise CourseError(f"round {self.voter.rounds} has been proposed already; certify `pending` first")
        voter, refusal = self.voter.endorse(certificate, self.seat)
        if refusal is not None:  # a voter may have reported meanwhile that the round is committed
            kind = Deposed if certificate.round < voter.rounds else CourseError
            raise kind(f"round {certificate.round} cannot be proposed: {refusal.reason}")
        holders = () if self.pending is None or self.own in tenure.holders else tenure.holders
        try:
            yield HoldState(certificate, next((member for member in self._linked if member in holders), None))
        except StateRefused as error:
            self._campaigns_last |= certificate.state in self._refused  # no quorum was free of it, so it may be right
            self._refused.add(certificate.state)
            self.resign()
            raise Deposed(f"round {certificate.round} cannot be proposed again: {error}") from error
        except (LinkError, RemoteError) as error:
            self.resign()
            raise Deposed(f"the state of round {certificate.round} is not available: {error}") from error
        yield from self._save(voter)
        is_new = self.pending is None
        tenure.pending = voter.accepted
        tenure.holders = frozenset({self.own})
        count = SignatureCount(certificate, self.quorum, self._signer.verifies)
        count.add(self.own.id, self._signer.sign(certificate.statement))
        self._proposal = Proposal(ticket, tenure, Endorse(certificate), count, newcomers, is_new)
        return None

    def _canvass(self, proposal: Proposal) -> None:
        """Ask the linked voters for signatures until there are enough, or the round is decided in another way."""
        is_undecided = proposal.tenure is self._tenure and proposal.request.certificate.round == self.voter.rounds
        if proposal.count.complete or not is_undecided:
            self._proposal = None
            self._steps.append((proposal.ticket, self._commit(proposal)))
            return
        for voter in self.linked_voters:
            if voter.id not in proposal.count.signatures and proposal.next_ask.get(voter, self._now) <= self._now:
                proposal.next_ask[voter] = math.inf
                self._actions.append(SendRequest(voter, proposal.request))

    def _count_signature(self, voter: Claim, reply: object) -> None:
        assert self._proposal is not None, "the answer is awaited"
        proposal = self._proposal
        certificate = proposal.request.certificate
        if isinstance(reply, Endorsed) and reply.refusal is None:
            if self.votes(voter) and proposal.count.add(voter.id, reply.signature):
                proposal.tenure.objections.pop(voter, None)
                return
            self._actions.append(Blame(voter, "its signature of a certificate is wrong"))
        elif isinstance(reply, Endorsed) and reply.is_wrong:
            self._count_objection(proposal.tenure, voter, certificate.round)
        elif isinstance(reply, Endorsed) and (refusal := reply.refusal) is not None:
            if refusal.committed is not None:
                self.learn(None, voter, refusal.committed)
            elif refusal.term > certificate.term:
                self._hear_of(refusal.term)
            elif refusal.rounds < certificate.round:
                self._announce([voter])
            elif refusal.term == certificate.term:  # it follows another leader, which other voters have elected
                self.resign()
        proposal.next_ask[voter] = self._now + _RETRY_SECONDS

    def _count_objection(self, tenure: Tenure, voter: Claim, round: int) -> None:
        """Give way once the voters that do not find this round wrong are no quorum."""
        if tenure is not self._tenure or round != self.voter.rounds or not self.votes(voter):
            return
        tenure.objections[voter] = round
        seats = sorted(each.seat for each, objected in tenure.objections.items() if objected == round)
        if len(self.voters) - len(seats) >= self.quorum:
            return
        self._actions.append(LeaderRefused(round + 1, tuple(seats)))
        self._campaigns_last = True
        if self._proposal is not None:
            self._refused.add(self._proposal.request.certificate.state)
            if self._proposal.is_new:
                self._steps.append((None, self._retract(self._proposal.request.certificate)))
        self._forget_leader()

    def _retract(self, certificate: Certificate) -> _Step:
        """Forget our own endorsement of a new proposal that we will never complete, so that no successor inherits it.

        Leaving the term keeps us from making a second proposal in it, also after a restart.
        """
        if self.voter.term == certificate.term and self.voter.accepted == certificate:
            voter, _ = self.voter.stand(certificate.term + 1, self.seat, self.voter.rounds)
            yield from self._save(replace(voter, accepted=None))
        return None

    def _commit(self, proposal: Proposal) -> _Step:
        certificate = proposal.request.certificate
        tenure = proposal.tenure
        if proposal.count.complete and certificate.round == self.voter.rounds:
            electorate = frozenset(self.voters)
            signed = proposal.count.certificate
            chain = self.chain.merged([VoterChange(self._named_voters(), signed)]) if self.is_open else None
            yield from self._save(self.voter.learn(signed), chain)
            tenure.electorate = electorate
        if self.voter.committed is None or not same_round(self.voter.committed, certificate):
            raise Deposed(f"seat {self.seat} no longer leads in term {certificate.term}")
        self._announce(self._linked)
        if tenure is self._tenure:
            tenure.seating.note(self.lineup)
            for peer, ticket in proposal.newcomers.items():
                if tenure.seating.waiting.get(peer) == ticket:
                    del tenure.seating.waiting[peer]
                    self._actions.append(Resolve(ticket, certificate.seats[peer]))
        return self.voter.committed
