"""Real consensus machines on a network, disks and a clock that a test controls. `Ledger` checks all that they do."""

from collections import defaultdict, deque
from dataclasses import dataclass, field, replace
from itertools import count
from random import Random

from p2pfl.consensus.actions import Blame, Claim, Fail, FetchChain, HoldState, Resolve, SaveVote, SendRequest
from p2pfl.consensus.consensus import Consensus
from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.messages import Endorse, Endorsed, Follow, Promised
from p2pfl.consensus.objections import StateRefused
from p2pfl.consensus.voter import Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import CourseError, JournalError, LinkError
from p2pfl.sim.signer import SimulatedSigner
from tests.consensus.certificates import RUN, peer, sign


def value(certificate):
    """All that must be equal in two certificates of one round."""
    return replace(certificate, term=0, signatures={}).statement


class Ledger:
    """A record of the members' writes and messages, with its invariants. It uses none of the product's rules."""

    def __init__(self, first_voters):
        self.first_voters = frozenset(Claim(peer(seat), seat) for seat in first_voters)
        self.chosen = {}  # by round: what a quorum has saved in one term, whether anybody knows that or not
        self.endorsers = defaultdict(set)  # by round, term and value
        self.promisers = defaultdict(set)  # by term and the candidate's seat
        self.leaders = defaultdict(list)  # by term, with their voters
        self.proposed = {}  # by round and term
        self.holders = {}  # by seat

    def voters(self, round):
        named = self.chosen[round - 1].voters if round else {}
        return frozenset(Claim(*each) for each in named.items()) or self.first_voters

    def is_quorum(self, members, round):
        return 2 * len(members & self.voters(round)) > len(self.voters(round))

    def saved(self, member, before, voter, held):
        assert voter.term >= before.term and voter.rounds >= before.rounds, "a voter has gone back"
        self.promisers[voter.term, voter.promised].add(member)
        for certificate in filter(None, (voter.accepted, voter.committed)):
            assert certificate.state in held, "a round is saved without its state"
        if voter.committed != before.committed:
            chosen = self.chosen.get(voter.committed.round)
            assert chosen and value(chosen) == value(voter.committed), "a round is committed that no quorum has saved"
        if voter.accepted is not None and voter.accepted != before.accepted:
            self._endorsed(member, voter.accepted)
        if voter.accepted is None and before.accepted is not None and voter.rounds == before.rounds:
            self._retracted(member, before.accepted)

    def _retracted(self, member, certificate):
        """Only its leader could have completed it. If anybody learns it all the same, `saved` notices."""
        self.endorsers[certificate.round, certificate.term, value(certificate)].remove(member)
        if self.chosen.get(certificate.round) == certificate:
            del self.chosen[certificate.round]

    def _endorsed(self, member, certificate):
        round, term, content = certificate.round, certificate.term, value(certificate)
        assert member in self.voters(round), "a member without a vote has endorsed"
        assert self.proposed.setdefault((round, term), content) == content, "two proposals in one round and term"
        self.endorsers[round, term, content].add(member)
        if self.is_quorum(self.endorsers[round, term, content], round):
            assert value(self.chosen.setdefault(round, certificate)) == content, "two values for one round"
            assert certificate.voters.items() <= certificate.seats.items(), "a voter has not its committed seat"
            for holder, seat in certificate.seats.items():
                assert self.holders.setdefault(seat, holder) == holder, "two ids have had one seat"

    def elected(self, member, term, rounds):
        voters = self.voters(rounds)
        if term == 1:
            assert member.seat == 0, "another seat leads in the first term"
        else:
            assert self.is_quorum(self.promisers[term, member.seat], rounds), "a leader without a quorum"
            rivals = [other for other, theirs in self.leaders[term] if len(voters ^ theirs) <= 1]
            assert not rivals, "two leaders in one term"
        self.leaders[term].append((member, voters))

    def sent(self, member, saved, message, request=None):
        """Nothing is sent before it is saved."""
        match message:
            case Promised(refusal=None):
                assert saved.term >= request.term, "a promise is sent before it is saved"
                assert member in self.promisers[request.term, saved.promised]
                assert message.accepted == saved.accepted, "a promise hides what was endorsed"
            case Endorsed(refusal=None) | Endorse():
                signed = (request or message).certificate
                assert member in self.endorsers[signed.round, signed.term, value(signed)], "signed, and not saved"
            case Follow():
                assert saved.term >= message.term and saved.committed == message.committed, "told, and not saved"


@dataclass
class Host:
    """`machine` is None while it is down, and `seat` while it has no folder."""

    id: str
    seat: int | None
    vote: Voter = field(default_factory=lambda: Voter(RUN))
    chain: VoterChain = field(default_factory=VoterChain)
    held: set[str] = field(default_factory=set)
    machine: Consensus | None = None
    outputs: deque = field(default_factory=deque)
    call: object = None  # the ticket of its proposal

    @property
    def claim(self):
        return Claim(self.id, self.seat)


@dataclass(frozen=True, eq=False)
class Letter:
    """A request, or with `is_reply` its answer."""

    asker: Claim
    asked: Claim
    request: object
    is_reply: bool = False
    reply: object = None


class Cluster:
    """Host n has the id `peer(n)`. In an open cluster, host 0 begins alone and the others need admission."""

    def __init__(self, size, *, is_open=False, seed=0):
        self.rng = Random(seed)
        self.is_open = is_open
        self.first_voters = range(1 if is_open else size)
        self.ledger = Ledger(self.first_voters)
        self.hosts = [Host(peer(n), n if n in self.first_voters else None) for n in range(size)]
        self.by_id = {host.id: host for host in self.hosts}
        self.now = 0.0
        self.letters = []
        self.cuts = set()
        self.is_lost = lambda letter: False
        self.refuses = lambda host, certificate: False  # to endorse its state
        self.disk_failures = 0.0  # the probability for each write
        self._admissions = {}  # by ticket
        self._given = {0}
        self._numbers = count()
        for host in self.hosts:
            self.start(host)

    # -- faults ------------------------------------------------------------------------------------------------------

    def start(self, host):
        if host.machine is None and host.seat is not None:
            vote = Voter.restored(RUN, host.vote.state())
            host.machine = Consensus(vote, host.seat, self.first_voters, self.rng.random, is_open=self.is_open)
            host.machine.chain = host.chain
            host.machine.start(SimulatedSigner(host.id))
            self.relink()

    def crash(self, host):
        """All that it has not done yet is lost."""
        host.machine = None
        host.call = None
        host.outputs.clear()
        self.relink()

    def lose_folder(self, host):
        self.crash(host)
        host.seat = None
        host.vote = Voter(RUN)
        host.chain = VoterChain()
        host.held = set()

    def part(self, *numbers):
        """Cut these hosts off from the others. Without any, heal all."""
        side = {peer(n) for n in numbers}
        self.cuts = {frozenset((one, other)) for one in side for other in self.by_id.keys() - side}
        self.relink()

    def links(self, one, other):
        both_run = self.by_id[one].machine is not None and self.by_id[other].machine is not None
        return both_run and frozenset((one, other)) not in self.cuts

    def relink(self):
        for host in self.running:
            known = [other.claim for other in self.hosts if other is not host and other.seat is not None]
            self.tell(host, "connect", [other for other in known if self.links(host.id, other.id)], known)

    # -- single steps ------------------------------------------------------------------------------------------------

    @property
    def running(self):
        return [host for host in self.hosts if host.machine is not None]

    def tell(self, host, method, *arguments):
        """Give a machine one input, and check what it wants to send against its disk."""
        host.machine.tick(self.now)
        getattr(host.machine, method)(*arguments)
        for action in host.machine.actions():
            match action:
                case SendRequest(request=request):
                    self.ledger.sent(host.claim, host.vote, request)
                case Resolve(Letter(request=request), reply):
                    self.ledger.sent(host.claim, host.vote, reply, request)
                case LeaderElected(term, seat) if seat == host.seat:
                    self.ledger.elected(host.claim, term, host.vote.rounds)
            host.outputs.append(action)
        assert host.machine.voter == host.vote, "a machine acts on a vote that is not saved"
        assert host.machine.timer > self.now, "a timer that has passed would keep its driver busy"

    def perform(self, host):  # noqa: C901 - one case for each action
        """Do the next output of a host."""
        match host.outputs.popleft():
            case HoldState() | SaveVote() if self.rng.random() < self.disk_failures:
                self.tell(host, "failed", JournalError("the disk is full"))
            case FetchChain(source) if self.links(host.id, source.id):
                self.tell(host, "done", self.by_id[source.id].chain)
            case FetchChain():
                self.tell(host, "failed", LinkError("that member is gone"))
            case HoldState(certificate) if not certificate.signatures and self.refuses(host, certificate):
                self.tell(host, "failed", StateRefused("it differs"))
            case HoldState(certificate, source):
                self._hold(host, certificate.state, source)
            case SaveVote(voter, chain):
                host.chain = chain or host.chain
                self.ledger.saved(host.claim, host.vote, voter, host.held)
                host.vote = voter
                self.tell(host, "done")
            case SendRequest(to, request):
                self.letters.append(Letter(host.claim, to, request))
            case Resolve(Letter() as letter, reply):
                self.letters.append(replace(letter, is_reply=True, reply=reply if letter.asked == host.claim else None))
            case Resolve(ticket, seat) if ticket in self._admissions:
                self._seat(ticket, seat)
            case Resolve(ticket, certificate) if ticket == host.call:
                assert value(certificate) == value(self.ledger.chosen[certificate.round])
                host.call = None
            case Fail(ticket, error):
                if not isinstance(error, CourseError | JournalError | LinkError):
                    raise error
                if isinstance(ticket, Letter):
                    self.letters.append(replace(ticket, is_reply=True))
                host.call = None if ticket == host.call else host.call
            case Blame() as blame:
                raise AssertionError(f"an honest member is blamed: {blame}")

    def _hold(self, host, state, source):
        is_offered = source is not None and self.links(host.id, source.id) and state in self.by_id[source.id].held
        if state in host.held or is_offered or state == "forged":
            host.held.add(state)
            self.tell(host, "done")
        else:
            self.tell(host, "failed", LinkError("nobody has that state"))

    def _seat(self, ticket, seat):
        host = self._admissions.pop(ticket)
        assert seat not in self._given, "a seat is given again"
        assert self.ledger.holders.get(seat) == host.id, "a seat is given before it is committed"
        self._given.add(seat)
        if host.seat is None:
            host.seat = seat
            self.start(host)

    def deliver(self, letter, *, is_lost=False):
        """A lost request or reply fails at its asker."""
        is_lost = is_lost or self.is_lost(letter) or not self.links(letter.asker.id, letter.asked.id)
        asker = self.by_id[letter.asker.id]
        if not (letter.is_reply or is_lost):
            self.tell(self.by_id[letter.asked.id], "receive", letter, letter.asker, letter.request)
        elif asker.machine is not None and asker.claim == letter.asker:
            self.tell(asker, "answered", letter.asked, letter.request, None if is_lost else letter.reply)

    def propose(self, host):
        """Let a leader begin its next round."""
        if host.machine is None or not host.machine.leads or host.call is not None:
            return
        host.call = f"state {next(self._numbers)}"
        if host.machine.pending is not None:
            self.tell(host, "certify", host.call, host.machine.pending)
        else:
            host.held.add(host.call)
            self.tell(host, "propose", host.call, "model", host.call, ())

    def ask_for_seat(self, host, leader):
        """An earlier request of the host is over."""
        if host.seat is None and leader.machine is not None and frozenset((host.id, leader.id)) not in self.cuts:
            for ticket in [ticket for ticket, asking in self._admissions.items() if asking is host]:
                del self._admissions[ticket]
            self._admissions[ticket := next(self._numbers)] = host
            self.tell(leader, "admit", ticket, host.id)

    def forge(self, host):
        """Show a host a round that no quorum has signed."""
        voter, rng = host.vote, self.rng
        voters = sorted(member.id for member in self.ledger.voters(voter.rounds))
        knows_voters = not self.is_open or voter.rounds > 0
        forged = replace(self.ledger.chosen[0], round=voter.rounds, state="forged", signatures={})
        signers = [*rng.sample(voters, len(voters) // 2), peer(90), peer(91), peer(92)]
        signatures = [{}, {each: sign(99, forged) for each in voters}]
        if knows_voters and rng.random() < 0.6:
            signatures = [{each: SimulatedSigner(each).sign(forged.statement) for each in signers}]
        else:
            forged = replace(forged, round=voter.rounds + rng.randrange(3))
            signatures.append({peer(90): sign(90, forged)})
        self.tell(host, "learn", None, host.claim, replace(forged, signatures=rng.choice(signatures)))

    def wait(self, seconds):
        self.now += seconds
        for host in self.running:
            if host.machine.timer <= self.now:
                self.tell(host, "tick", self.now)

    # -- many steps --------------------------------------------------------------------------------------------------

    def settle(self):
        """Do all outputs and deliver all letters, in order."""
        for _ in range(10_000):
            if busy := [host for host in self.hosts if host.outputs]:
                self.perform(busy[0])
            elif self.letters:
                self.deliver(self.letters.pop(0))
            else:
                return
        raise AssertionError("the members never stop sending")

    def run_until(self, holds, seconds=120.0, *, proposes=True):
        """Run without new faults."""
        end = self.now + seconds
        self.settle()
        while not holds():
            assert self.now < end, "no progress"
            self.wait(0.25)
            for leader in [host for host in self.running if host.machine.leads and proposes]:
                for host in self.hosts:
                    self.ask_for_seat(host, leader)
                self.propose(leader)
            self.settle()

    def all_vote(self):
        return all(host.machine is not None and len(host.machine.voters) == len(self.hosts) for host in self.hosts)
