"""All histories of three real consensus machines, for one round.

Every message that was ever sent may arrive at any time, any number of times. So delays, duplicates, losses and disorder
need no rules of their own, and a crash between two outputs equals a loss. Timers fire and members restart at any time.
A machine's reaction to an input is computed once for each of its states, so a state of the world is a few numbers.
"""

import math
from collections import deque
from copy import deepcopy
from dataclasses import fields, is_dataclass
from functools import cache
from typing import NamedTuple

from p2pfl.consensus.actions import Claim, Fail, HoldState, Resolve, SaveVote, SendRequest
from p2pfl.consensus.consensus import Consensus
from p2pfl.consensus.events import LeaderElected
from p2pfl.consensus.messages import Consult, Endorsed, Promised, Stand
from p2pfl.consensus.voter import Voter
from p2pfl.errors import CourseError
from p2pfl.sim.signer import SimulatedSigner
from tests.consensus.certificates import RUN, peer

SEATS = range(3)
MEMBERS = [Claim(peer(seat), seat) for seat in SEATS]
_ONLY_TIMING = {"_now", "_rounds_of", "_draw", "_signer", "_turn_seconds", "_jitter_seconds", "consulted", "told"}
_LEFT_OUT = {*_ONLY_TIMING, "_last_turnout"}  # that follows from the rest


def frozen(thing):
    """A hashable copy, without what only decides when a timer fires."""
    if isinstance(thing, float):
        return math.isinf(thing)
    if thing is None or isinstance(thing, str | int | bytes | Claim):
        return thing
    if isinstance(thing, dict):
        return frozenset((key, frozen(each)) for key, each in thing.items() if key not in _LEFT_OUT)
    if isinstance(thing, set | frozenset):
        return frozenset(thing)
    if isinstance(thing, list | tuple | deque):
        return tuple(map(frozen, thing))
    if callable(thing):
        return None
    if is_dataclass(thing):
        return type(thing), frozen({each.name: getattr(thing, each.name) for each in fields(thing)})
    return frozen(vars(thing))


class Numbers(list):
    """Numbers things in the order of their first appearance."""

    def __init__(self):
        self._numbers = {}

    def of(self, thing):
        number = self._numbers.setdefault(frozen(thing), len(self))
        if number == len(self):
            self.append(thing)
        return number


class Fact(NamedTuple):
    """An input that a seat may get from now on, or something that it has done."""

    seat: int
    kind: str
    details: tuple


class Histories:
    """`terms`: the highest term for which each seat campaigns."""

    def __init__(self, terms):
        self._terms = terms
        self._machines = Numbers()
        self._facts = Numbers()
        self._inputs = [0] * len(SEATS)  # by seat, as bits of facts
        self._deeds = 0
        self._reaction = cache(self._react)
        self._successors = cache(self._successors_of)
        self.check = cache(self._check)
        self.outcomes = set()  # each term and value that was committed in some history
        always = [Fact(seat, kind, ()) for seat in SEATS for kind in ("timer", "propose", "leader lost", "restart")]
        self._always = self._bits(always)

    def explore(self):
        """Check every state, and return their number."""
        first = (*(self._machines.of(self._started(seat, Voter(RUN))) for seat in SEATS), self._always)
        seen = {first}
        waiting = [first]
        while waiting:
            *machines, facts = waiting.pop()
            self.check(facts & self._deeds)
            for seat, machine in enumerate(machines):
                for after, new in self._successors(machine, facts & self._inputs[seat]):
                    state = (*machines[:seat], after, *machines[seat + 1 :], facts | new)
                    if state not in seen:
                        seen.add(state)
                        waiting.append(state)
        return len(seen)

    def _bits(self, facts):
        bits = 0
        for fact in facts:
            bit = 1 << self._facts.of(fact)
            bits |= bit
            if fact.kind in ("endorsed", "committed", "leads"):
                self._deeds |= bit
            else:
                self._inputs[fact.seat] |= bit
        return bits

    def _among(self, bits):
        return [number for number in range(bits.bit_length()) if bits >> number & 1]

    def _successors_of(self, machine, inputs):
        return {self._reaction(machine, number) for number in self._among(inputs)} - {(machine, 0)}

    def _started(self, seat, voter):
        machine = Consensus(voter, seat, SEATS, lambda: 0.0)
        machine.start(SimulatedSigner(peer(seat)))
        others = [member for member in MEMBERS if member.seat != seat]
        machine.connect(others, others)
        machine.actions()
        return machine

    def _react(self, number, fact):
        signer = self._machines[number]._signer
        machine = deepcopy(self._machines[number], {id(signer): signer})  # It cannot be copied, and only signs here.
        seat, kind, details = self._facts[fact]
        others = [member for member in MEMBERS if member.seat != seat]
        if kind == "restart":
            machine = self._started(seat, machine.voter)
        elif kind == "timer" and machine.timer < math.inf:
            machine.tick(machine.timer)
        elif kind == "leader lost":
            machine.resign()
            machine.connect([], others)
            machine.connect(others, others)
        elif kind == "propose" and machine.pending is not None and not machine.lacking_signatures:
            machine.certify("call", machine.pending)
        elif kind == "propose" and machine.leads and machine.pending is None and machine.voter.rounds == 0:
            machine.propose("call", f"of seat {seat} in term {machine.leadership.term}", "", ())
        elif kind == "request":
            machine.receive(details, *details)
        elif kind == "reply":
            machine.answered(*details)
        facts = list(self._outputs(machine))
        campaigns = [new.details[1] for new in facts if new.kind == "request" and isinstance(new.details[1], Stand)]
        if any(stand.term > self._terms.get(seat, 0) or stand.rounds for stand in campaigns):
            return number, 0
        return self._machines.of(machine), self._bits(facts)

    def _outputs(self, machine):  # noqa: C901 - one case for each action
        seat = machine.seat
        while actions := machine.actions():
            for action in actions:
                match action:
                    case HoldState():
                        machine.done()
                    case SaveVote(voter):
                        if voter.accepted is not None:
                            yield Fact(seat, "endorsed", (voter.accepted.term, voter.accepted.aggregate_hash))
                        if voter.committed is not None:
                            yield Fact(seat, "committed", (voter.committed.term, voter.committed.aggregate_hash))
                        machine.done()
                    case SendRequest(to, request) if not isinstance(request, Consult) and _matters(request):
                        yield Fact(to.seat, "request", (machine.own, request))
                    case Resolve((asker, request), Promised(refusal=None) | Endorsed(refusal=None) as reply):
                        yield Fact(asker.seat, "reply", (machine.own, request, reply))
                    case LeaderElected(term, leader) if leader == seat:
                        yield Fact(seat, "leads", (term,))
                    case Fail(error=error) if not isinstance(error, CourseError):
                        raise error

    def _check(self, deeds):
        facts = [self._facts[number] for number in self._among(deeds)]
        terms = [fact.details for fact in facts if fact.kind == "leads"]
        assert len(terms) == len(set(terms)), f"two leaders in one term: {facts}"
        endorsed = [fact.details for fact in facts if fact.kind == "endorsed"]
        chosen = {each for each in endorsed if endorsed.count(each) >= 2}
        for term, model in chosen:
            assert all(other == model for later, other in endorsed if later >= term), f"two values: {facts}"
        committed = {fact.details for fact in facts if fact.kind == "committed"}
        assert committed <= chosen, f"committed without a quorum: {facts}"
        self.outcomes |= committed


def _matters(request):
    """An announcement without a round only makes a voter refuse candidates, which equals a loss."""
    return getattr(request, "committed", True) is not None
