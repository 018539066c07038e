"""The consensus of one member, as a state machine without I/O or a clock. Voters agree on one certificate per round.

A driver passes in what happens, and then does what `actions` returns:

    consensus.tick(now)
    consensus.receive(ticket, sender, request)
    for action in consensus.actions():
        ...                                     # see consensus/actions.py

A member is always a voter, which answers requests. Besides, it is in one of three roles:

- It *searches* while it knows no leader (`_seek`). It asks the others who leads, and campaigns when its turn comes.
- It *follows* a leader (`_follow`), until the link is lost or a higher term begins.
- It *leads* (`_preside`), once a quorum has promised it a term.

`_forget_leader` ends each role, and the search then begins anew. A leader commits a round in three stages:

1. `_propose` saves the state and the leader's own endorsement.
2. `_canvass` asks the voters. Each saves the state and its endorsement, and then signs (`_endorse`).
3. `_commit` saves the certificate with a quorum's signatures, and announces it. The others then `_learn` it.

"Votes" in PROTOCOL.md states the rules, and why they are safe. They come from:

L. Lamport: "The Part-Time Parliament", ACM Transactions on Computer Systems 16(2), 1998,
https://doi.org/10.1145/279227.279229. Each round is one instance, and terms are the ballots.

D. Ongaro: "Consensus: Bridging Theory and Practice", 2014. One election serves all following rounds; a voter promises
nothing to a candidate that knows fewer rounds, or while it has a leader; and voters change one at a time.

Deviations: the first term belongs to the first seat, without an election, and may add many voters at once.
"""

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
from p2pfl.consensus.voter import Refusal, Voter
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
Steps run one after the other, so the voter that a step has read is still the current one when it saves the next.
Other inputs are taken during a pause, so a step must look at the leadership again after each `yield`."""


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
        """This member's votes. They change only after they are saved, so no answer can rest on an unsaved one."""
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
        self._known: tuple[Claim, ...] = ()  # for this and the next, see `connect`
        self._linked: tuple[Claim, ...] = ()
        self._last_turnout = Turnout(None, self._first_voters, self._linked)
        self._rounds_of: dict[Claim, int] = {}  # the committed rounds that each member has last reported
        self._highest_term = 0  # that any member has reported
        self._campaigns_last = False  # since it has failed as a leader, or its results have differed from a quorum's
        self._refused: set[str] = set()  # the states of the next round that this member, or most voters, found wrong
        self._followed: Claim | None = None  # the leader, unless this member leads
        self._announcer: Claim | None = None  # the sender of the last news of a commit ...
        self._announced_round = 0  # ... and the round in it
        self._search: LeaderSearch | None = None
        self._tenure: Tenure | None = None
        self._proposal: Proposal | None = None
        self._steps: deque[tuple[Ticket, _Step]] = deque()  # those that have not begun
        self._writing: tuple[Ticket, _Step] | None = None  # the step that waits for `done` or `failed`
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
        # A voter that had reported a higher term would have ended the tenure, so each report is a confirmation.
        confirming = 1 + sum(map(self.votes, self._rounds_of))
        return confirming < self.quorum

    @property
    def _turnout(self) -> Turnout:
        """The voters and their links. It is made anew only after a round or a change of links."""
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
        if self._proposal is None:
            return 0
        return self.quorum - len(self._proposal.count.signatures)

    @property
    def pending(self) -> Certificate | None:
        """The certificate that this leader must certify first, because it may already be committed."""
        if self._tenure is None:
            return None
        pending = self._tenure.pending
        if pending is None or pending.round != self.voter.rounds:  # once its round is committed, it binds nobody
            return None
        return pending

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
            # A time in the past belongs to a voter without a link, and would make the driver spin.
            due = (time for time in retries if time > self._now)
            return min((self._tenure.deadline, *self._tenure.tell_at.values(), *due))
        if self._search is None:
            return math.inf
        return min((self._campaign_time(self._search), *self._search.consult_at.values()))

    def _campaign_time(self, search: LeaderSearch) -> float:
        """The time at which this member's campaign ends, or else its next one begins."""
        if search.campaign is not None:
            return search.campaign.deadline
        if self._writing or self._steps:  # a step may change the voter, from which a campaign takes its term and rounds
            return math.inf
        return search.turn(self._rank())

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
        knows_only_first_term = self.voter.next_term(heard=0) == 2
        if self.voter.leader == self.seat and knows_only_first_term:
            self._begin_to_lead(1, self.voter.accepted, frozenset({self.own}))

    def take_seat(self, seat: int) -> None:
        """Become a member, after a start with NO_SEAT. So far this node has only learned, and promised nothing."""
        self.seat = seat
        self.own = Claim(self.own.id, seat)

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
        # The report of a voter outlasts its link. Otherwise it would count as absent until it has answered again, and
        # could be voted out just after its return.
        self._rounds_of = {each: n for each, n in self._rounds_of.items() if each in there or self.votes(each)}
        if self._followed is not None and self._followed not in there:
            self._forget_leader()

    def receive(self, ticket: Ticket, sender: Claim, request: VoteRequest) -> None:
        """Take a member's request. The result is the reply.

        A request that may change the voter becomes a step, and is answered after its writes. The others are answered at
        once, also while a step waits for the disk.
        """
        match request:
            case Consult():
                self._consulted(sender, request)
                self._actions.append(Resolve(ticket, self._state()))
            case Follow(term=term, committed=None):
                self._follow(sender, term, rounds=0)
                self._actions.append(Resolve(ticket, self._state()))
            case Follow(term=term, committed=Certificate() as committed):
                self._follow(sender, term, committed.round + 1)
                self._announcer = sender
                self._announced_round = committed.round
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
        # The last two cases are failures. A link can outlast a lost request, so nothing else would repeat it.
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
        # The round, the term and the lineup are filled in when the step runs, since earlier steps may change them.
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
        # The pending round may be committed already, so its seats count as given.
        proposed = {} if self.pending is None else self.pending.seats
        claimed = (member.seat for member in (self.own, *self._known))
        taken = {*self.lineup.seats.values(), *proposed.values(), *seating.early.values(), *claimed}
        first_free = max(seating.first_free(self.lineup), max(proposed.values(), default=0) + 1)
        seat = choose(first_free, taken)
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
        last_fruitful_term = 1 if self.voter.committed is None else self.voter.committed.term
        fruitless_terms = self._tenure.term - last_fruitful_term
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
        # `_preside` may end the tenure. It comes first, so that `_canvass` asks for no signature after that, and
        # `_seek` begins at once. A step may change what all three see, so they run again after each.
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
        """Run a step until its next write or its end. `outcome`: the result or the error of its last write."""
        self._writing = None
        try:
            # The error of a write is raised at the step's `yield`, so that the step can handle it.
            write = step.throw(outcome) if isinstance(outcome, Exception) else step.send(outcome)
        except StopIteration as end:
            # `_propose` ends without a result. Its ticket stays open, and passes to `_commit`.
            if ticket is not None and end.value is not None:
                self._actions.append(Resolve(ticket, end.value))
        except Exception as failure:  # noqa: BLE001 - its caller gets it, and the other steps go on
            self._actions.append(Fail(ticket, failure))
        else:
            self._writing = ticket, step
            if isinstance(write, HoldState):  # a download holds up all steps, so the driver ends one that nobody awaits
                write = replace(write, ticket=ticket)
            self._actions.append(write)

    def _save(self, voter: Voter, chain: VoterChain | None = None) -> _Step:
        """Save a voter, and only then make it the current one. If the write fails, nothing has changed."""
        if voter == self.voter:
            return None
        changed_chain = None if chain == self.chain else chain
        yield SaveVote(voter, changed_chain)
        if chain is not None:
            self.chain = chain
        if voter.rounds != self.voter.rounds:  # what was refused or claimed concerned the round that is now committed
            self._refused.clear()
            self.unproven_rounds = 0
        before = self.voters
        self.voter = voter
        if self.voters != before:
            self._actions.append(VotersChanged(self.voters, self.quorum))
        return None

    # -- the voter ---------------------------------------------------------------------------------------------------

    def _promise(self, candidate: Claim, request: Stand) -> _Step:
        """Answer a candidate. A promise shows what this voter has endorsed, since that may be committed."""
        # A voter that has a leader promises nothing, so that a member with a bad link deposes nobody. A leader without
        # a quorum is the exception, since it can commit nothing anyway.
        lead = self.leadership
        is_stranded = self.leads and self.lacking_voters > 0
        if lead is not None and lead.seat != candidate.seat and not is_stranded:
            return Promised(refusal=self.voter.refusal(f"seat {lead.seat} leads", request.rounds))
        # A candidate that knows more rounds may have been voted in by one of those, so it is not judged.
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
        """Answer a leader's proposal. The state is saved first, then the vote, and only then is it signed.

        So a committed round is on the disks of a quorum, from which any later leader can get it.
        """
        voter, refusal = self.voter.endorse(certificate, leader.seat)
        if refusal is None and not (self.votes(leader) and self.votes(self.own)):
            refusal = self.voter.refusal(f"seats {leader.seat} and {self.seat} do not both vote", certificate.round)
        if refusal is not None:
            return Endorsed(refusal=refusal)
        try:
            # The state of a certificate with signatures counts as committed, and would be held without a check.
            yield HoldState(replace(certificate, signatures={}), leader)
        except StateRefused as error:
            self._refused.add(certificate.state)
            return Endorsed(refusal=self.voter.refusal(str(error), certificate.round), is_wrong=True)
        yield from self._save(voter)
        self._follow(leader, certificate.term, certificate.round)
        return Endorsed(self._signer.sign(certificate.statement))

    def _readmit(self, term: int, accepted: Certificate | None) -> _Step:
        """Save that this member votes again."""
        yield from self._save(self.voter.readmitted(term, accepted))
        return self._state()

    def _learn(self, source: Claim, certificate: Certificate) -> _Step:
        """Record a committed round, once its signatures are verified and its state is saved."""
        # News piles up during a download. Its sender no longer has the older states, so those rounds are skipped.
        if source == self._announcer and self.voter.rounds < certificate.round < self._announced_round - 1:
            return self._state()
        voter = self.voter.learn(certificate)
        if voter == self.voter:  # the round is known, or belongs to another run
            return self._state()
        chain = yield from self._chain_to(certificate, source)
        if chain is None:
            self.unproven_rounds = certificate.round + 1
            return self._state()
        yield HoldState(certificate, source)  # before the vote, so that a restart finds the state of its last round
        yield from self._save(voter, chain)
        # A predecessor may have committed the first round of this tenure. A later round, or a higher term, shows that
        # another member has led since this one was elected.
        tenure = self._tenure
        if tenure is not None and (certificate.term > tenure.term or certificate.round > tenure.first_round):
            self._forget_leader()
        return self._state()

    def _chain_to(self, certificate: Certificate, source: Claim) -> Generator[_Pause, Any, VoterChain | None]:
        """The chain of voters up to a certificate; None unless a quorum of its voters has signed it."""
        known = self._named_voters()
        rounds = self.voter.rounds
        verify = self._signer.verifies
        if not self.is_open:  # the voters never change
            return self.chain if is_certified(certificate, known, self.quorum, verify) else None
        if certificate.round == rounds:  # this member knows the voters of the next round
            return self.chain.extended(certificate, VoterChain(), known, rounds, verify)
        # The voters may have changed in the rounds that this member has missed, so another member must show how.
        sources = [*dict.fromkeys((source, *self.members))][:_CHAIN_SOURCES]
        failures = []
        for member in sources:
            try:
                shown = yield FetchChain(member, rounds)
            except P2pflError as error:
                failures.append(error)
                continue
            chain = self.chain.extended(certificate, shown, known, rounds, verify)
            if chain is not None:
                return chain
        if len(failures) == len(sources):  # without any answer, nothing speaks against the certificate
            raise failures[0]
        return None

    def _named_voters(self) -> dict[str, int]:
        """The seats that vote on the next round, by id, as far as their ids are known."""
        first = {member.id: member.seat for member in (self.own, *self._known) if self.votes(member)}
        return self.lineup.voters or first  # no certificate names them in a closed group, or before round 0

    def _state(self) -> VoterState:
        """The reply that tells another member this one's term and rounds."""
        return VoterState(self.voter.term, self.voter.rounds)

    # -- the follower ------------------------------------------------------------------------------------------------

    def _follow(self, leader: Claim, term: int, rounds: int) -> None:
        """Accept the leader of a term, until its link is lost, it looks for a leader, or a higher term begins."""
        is_news = self.leadership is None or term > self.leadership.term
        # A leader that knows more rounds may have got its seat in one of those.
        is_member = rounds > self.voter.rounds or not self.lineup.contradicts(leader)
        if is_news and is_member and leader in self._linked and self.voter.follows(term, leader.seat):
            self._set_leader(Leadership(term, leader.seat))
            self._followed = leader

    def _consulted(self, sender: Claim, request: Consult) -> None:
        """Take the question who leads. Only a member without a leader asks it, so the sender itself does not lead."""
        self._note(sender, VoterState(request.term, request.rounds))
        if sender == self._followed:
            self._forget_leader()
        self._announce([sender])

    def _note(self, member: Claim, state: VoterState) -> None:
        """Record a member's term and rounds. Either may show that this member's tenure is over."""
        self._rounds_of[member] = state.rounds
        if not self.lineup.contradicts(member):  # a member in a wrong seat must not be able to depose a leader
            self._hear_of(state.term)
            if self._has_resumed_from_backup(state):
                self._forget_leader()

    def _has_resumed_from_backup(self, other: VoterState) -> bool:
        """Whether this first leader has committed nothing since its start, and lacks rounds of its own term."""
        tenure = self._tenure
        is_resuming = tenure is not None and tenure.term == 1 and tenure.first_round == self.voter.rounds
        proposed_rounds = self.voter.rounds
        if self.voter.accepted is not None:  # others may know that its last proposal was committed
            proposed_rounds += 1
        return is_resuming and other.rounds > proposed_rounds

    def _hear_of(self, term: int) -> None:
        """Record a term that a member has entered. That member endorses nothing lower, so a leader below gives up."""
        self._highest_term = max(self._highest_term, term)
        if self._tenure is not None and term > self._tenure.term:
            self._forget_leader()

    def _set_leader(self, leadership: Leadership) -> None:
        """End the present role, and report a new leader."""
        self._forget_leader()
        self.leadership = leadership
        self._actions.append(LeaderElected(leadership.term, leadership.seat))

    def _forget_leader(self) -> None:
        """End the present role. This is always safe, since it changes no vote.

        An open proposal stays, so that `_canvass` can hand it to `_commit`, which ends its ticket.
        """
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
        if self._search is None:
            self._search = LeaderSearch(self._draw)
        search = self._search
        self._consult(search)
        # The turns run only while this member could win. So after an outage they begin anew, and the voters do not all
        # campaign at once.
        if self.lacking_voters or self.voter.abstains or not self.votes(self.own):
            search.since = math.inf
        else:
            search.since = min(search.since, self._now)
        if search.campaign is None and self._now >= self._campaign_time(search):
            self._begin_campaign(search)
        # A new campaign is looked at too, since the only voter of a group needs no answer.
        campaign = search.campaign
        if campaign is not None and self._is_decided(campaign):
            lacks_only_own = len(campaign.promises) + 1 >= self.quorum
            if lacks_only_own:
                self._steps.append((None, self._take_office(campaign)))
            search.end_campaign(self._now)

    def _consult(self, search: LeaderSearch) -> None:
        """Ask who leads: each member once for each link, and again if its answer was lost."""
        consult = Consult(self.voter.term, self.voter.rounds)
        due = self._take_due(search.consult_at)
        search.consulted -= due
        self._actions += [SendRequest(member, consult) for member in self._linked if member not in search.consulted]
        search.consulted = frozenset(self._linked)

    def _begin_campaign(self, search: LeaderSearch) -> None:
        """Ask the linked voters to promise a term above all that this member knows."""
        request = Stand(self.voter.next_term(self._highest_term), self.voter.rounds)
        search.campaign = Campaign(request, self._now + _PROMISE_SECONDS, set(self.linked_voters))
        search.campaign.wrong.update(self._refused)
        self._actions += [SendRequest(voter, request) for voter in self.linked_voters]

    def _is_decided(self, campaign: Campaign) -> bool:
        """Whether a campaign has nothing more to wait for.

        A quorum that shows a refused state would oblige the winner to propose that again. So it is not enough while
        further answers may give a quorum without one.
        """
        undoubted = len(campaign.undoubted())
        if not campaign.is_doubted(self.voter.accepted):  # this member's own promise is yet to come
            undoubted += 1
        return undoubted >= self.quorum or not campaign.awaited or self._now >= campaign.deadline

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
        if not self._campaigns_last:
            return before
        # The others still count one that campaigns last, which moves each of them back by one.
        return before + len(self.linked_voters) + 1

    def _count_promise(self, voter: Claim, reply: object) -> None:
        """Take a voter's answer to this member's campaign. A refusal tells what the next campaign must know."""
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
        """Add our own promise to those of a campaign, and lead.

        Our own promise comes last, because a useless promise would only raise the terms.
        """
        term = campaign.request.term
        # Since the campaign began, this member may have promised the term, learned a round or found a leader.
        voter, refusal = self.voter.stand(term, self.seat, campaign.request.rounds)
        if refusal is not None or self.leadership is not None:
            return None
        yield from self._save(voter)
        campaign.promises[self.own] = voter.accepted
        # Any quorum of promises shows a round that is committed, so one without a refused state may be picked.
        undoubted = campaign.undoubted()
        if len(undoubted) >= self.quorum:
            campaign.promises = undoubted
        # During the write, this member may have been stopped, or a leader may have announced itself.
        if self.is_running and (self.leadership is None or self.leadership.term < term):
            self._begin_to_lead(term, *campaign.inheritance())
        return None

    # -- the leader --------------------------------------------------------------------------------------------------

    def _begin_to_lead(self, term: int, pending: Certificate | None, holders: frozenset[Claim]) -> None:
        """Begin a tenure. `pending`: the certificate to propose first. `holders`: the members that have its state."""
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
        # Each member is told once for each link, and again if its answer was lost.
        due = self._take_due(tenure.tell_at)
        tenure.told -= due
        self._announce(member for member in self._linked if member not in tenure.told)
        tenure.told = frozenset(self._linked)

    def _announce(self, members: Iterable[Claim]) -> None:
        """If this member leads, say so, with the last committed round. That is repeated until it is answered."""
        if self._tenure is not None:
            follow = Follow(self._tenure.term, self.voter.committed)
            self._actions += [SendRequest(member, follow) for member in members]

    def _next_lineup(self, tenure: Tenure) -> Lineup:
        """The voters and seats for this leader's next certificate."""
        if not self.is_open:
            return self.lineup
        return tenure.seating.next_lineup(self.lineup, self._linked, self._rounds_of)

    def _propose_next(self, ticket: Ticket, tenure: Tenure | None, content: Certificate) -> _Step:
        """Complete the certificate of the next round, and propose it. `tenure`: that in which it was asked for."""
        if tenure is None or tenure is not self._tenure:  # the content may build on a round that is no longer the last
            raise Deposed("this node does not lead")
        voters, seats = self._next_lineup(tenure)
        # A voter that asks for a seat is only voted out by this round, and gets its seat from a later one.
        newcomers = {peer: each for peer, each in tenure.seating.waiting.items() if peer not in self.lineup.voters}
        certificate = replace(content, round=self.voter.rounds, term=tenure.term, voters=voters, seats=seats)
        certificate = replace(certificate, indexes=self.next_indexes())
        if self.pending is not None:  # that certificate may have been made before these newcomers asked
            newcomers = {}
        return (yield from self._propose(ticket, certificate, newcomers))

    def _propose(self, ticket: Ticket, certificate: Certificate, newcomers: dict[str, Ticket]) -> _Step:
        """Endorse a certificate as the leader, and open the proposal for which `_canvass` collects signatures.

        Our own endorsement is saved first, so that we cannot propose another one in this term after a crash.
        """
        tenure = self._tenure
        if tenure is None or tenure.term != certificate.term:
            raise Deposed(f"seat {self.seat} does not lead in term {certificate.term}")
        if self._proposal is not None or (self.pending is not None and not same_round(certificate, self.pending)):
            raise CourseError(f"round {self.voter.rounds} has been proposed already; certify `pending` first")
        voter, refusal = self.voter.endorse(certificate, self.seat)
        if refusal is not None:  # a voter may have reported meanwhile that the round is committed
            kind = Deposed if certificate.round < voter.rounds else CourseError
            raise kind(f"round {certificate.round} cannot be proposed: {refusal.reason}")
        # A leader that cannot hold the pending state may propose nothing else either, so it makes way for another.
        try:
            yield HoldState(certificate, self._source_of_pending(tenure))
        except StateRefused as error:
            # If it was refused before, no quorum was free of it. So it may be right, and another member should try.
            if certificate.state in self._refused:
                self._campaigns_last = True
            self._refused.add(certificate.state)
            self.resign()
            raise Deposed(f"round {certificate.round} cannot be proposed again: {error}") from error
        except (LinkError, RemoteError) as error:
            self.resign()
            raise Deposed(f"the state of round {certificate.round} is not available: {error}") from error
        yield from self._save(voter)
        is_new = self.pending is None
        tenure.pending = voter.accepted  # even if its caller withdraws, no other certificate may take its place
        tenure.holders = frozenset({self.own})
        count = SignatureCount(certificate, self.quorum, self._signer.verifies)
        count.add(self.own.id, self._signer.sign(certificate.statement))
        self._proposal = Proposal(ticket, tenure, Endorse(certificate), count, newcomers, is_new)
        return None

    def _source_of_pending(self, tenure: Tenure) -> Claim | None:
        """A linked member that has the state of the pending certificate, unless this one has it or there is none."""
        if self.pending is None or self.own in tenure.holders:
            return None
        return next((member for member in self._linked if member in tenure.holders), None)

    def _canvass(self, proposal: Proposal) -> None:
        """Ask the linked voters for signatures until there are enough, or the round is decided in another way."""
        is_undecided = proposal.tenure is self._tenure and proposal.request.certificate.round == self.voter.rounds
        if proposal.count.complete or not is_undecided:
            self._proposal = None
            self._steps.append((proposal.ticket, self._commit(proposal)))
            return
        for voter in self.linked_voters:
            if voter.id not in proposal.count.signatures and proposal.next_ask.get(voter, self._now) <= self._now:
                proposal.next_ask[voter] = math.inf  # until `_count_signature` gets its answer
                self._actions.append(SendRequest(voter, proposal.request))

    def _count_signature(self, voter: Claim, reply: object) -> None:
        """Take a voter's answer to the proposal. Unless it has signed, it is asked again after a pause."""
        assert self._proposal is not None, "the answer is awaited"
        proposal = self._proposal
        certificate = proposal.request.certificate
        if not isinstance(reply, Endorsed):  # the request has failed
            proposal.next_ask[voter] = self._now + _RETRY_SECONDS
            return
        if reply.refusal is None:
            if self.votes(voter):
                is_counted = proposal.count.add(voter.id, reply.signature)
                if is_counted:
                    proposal.tenure.objections.pop(voter, None)
                    return
            self._actions.append(Blame(voter, "its signature of a certificate is wrong"))
        elif reply.is_wrong:
            self._count_objection(proposal.tenure, voter, certificate.round)
        else:
            self._heed_refusal(voter, reply.refusal, certificate)
        proposal.next_ask[voter] = self._now + _RETRY_SECONDS

    def _heed_refusal(self, voter: Claim, refusal: Refusal, certificate: Certificate) -> None:
        """Act on the first cause that a voter's refusal of a certificate shows."""
        if refusal.committed is not None:  # the round is decided, perhaps with this very certificate
            self.learn(None, voter, refusal.committed)
        elif refusal.term > certificate.term:  # it has promised a later term
            self._hear_of(refusal.term)
        elif refusal.rounds < certificate.round:  # it can sign once it has learned the last round
            self._announce([voter])
        elif refusal.term == certificate.term:  # it follows another leader, which other voters have elected
            self.resign()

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
            if self._proposal.is_new:  # one that was proposed before may be committed, and must not be forgotten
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
        """End a proposal. The result is its committed certificate; otherwise it fails with Deposed."""
        certificate = proposal.request.certificate
        tenure = proposal.tenure
        # The signatures of a quorum commit the round, even if the tenure has ended since.
        if proposal.count.complete and certificate.round == self.voter.rounds:
            electorate = frozenset(self.voters)  # the voters of this round; after the write, those of the next
            signed = proposal.count.certificate
            chain = None
            if self.is_open:
                chain = self.chain.merged([VoterChange(self._named_voters(), signed)])
            yield from self._save(self.voter.learn(signed), chain)
            tenure.electorate = electorate
        # Another leader may have committed the same content in its own term, which serves the caller as well.
        if self.voter.committed is None or not same_round(self.voter.committed, certificate):
            raise Deposed(f"seat {self.seat} no longer leads in term {certificate.term}")
        self._announce(self._linked)
        if tenure is self._tenure:  # otherwise `_forget_leader` has ended the newcomers' tickets
            tenure.seating.note(self.lineup)
            for peer, ticket in proposal.newcomers.items():
                if tenure.seating.waiting.get(peer) == ticket:  # one that has asked again waits for a later round
                    del tenure.seating.waiting[peer]
                    self._actions.append(Resolve(ticket, certificate.seats[peer]))
        return self.voter.committed
