"""Follows the rounds of a node through its events and messages, whatever the algorithm."""

import time
from collections import defaultdict, deque
from collections.abc import Mapping
from typing import Any

from p2pfl.consensus.events import LeaderElected
from p2pfl.course.runs.method_results import result_entries, shown_result
from p2pfl.course.status.census import PeerWatch, seat_name
from p2pfl.course.status.curve import MetricCurve
from p2pfl.course.status.facts import CourseFacts
from p2pfl.course.status.turnover import NeighbourNews, TurnoverLog
from p2pfl.host.monitoring.elements import DrawnResult
from p2pfl.host.monitoring.seat_history import SeatHistory
from p2pfl.host.monitoring.words import short
from p2pfl.node.events import (
    CourseEnded,
    Event,
    PeerLost,
    RoundAnswered,
    RoundAsked,
    RoundEnded,
    RoundStarted,
    UpdateMissing,
)
from p2pfl.node.node import Node
from p2pfl.node.overlay.events import NeighboursChanged
from p2pfl.node.peer import Peer
from p2pfl.node.waits.pace import PeerPaceChanged
from p2pfl.peer_protocol.status.census import PeerCensus
from p2pfl.rounds.client_events import ClientJoined, ClientLeft
from p2pfl.rounds.election.peer_events import MeasuredLocally
from p2pfl.rounds.finish.events import FinalModelMeasured
from p2pfl.tables.results.drawings import drawn
from p2pfl.tables.sums.events import QuestionAnswered, ResultKnown
from p2pfl.wire.packet import BUILT_IN, Body, Incoming

__all__ = ["MAX_MEMBERS", "RoundTracker"]

MAX_MEMBERS = 2000
"""The most members in a status. In a closed course, later seats have no history."""
_ROUNDS_AHEAD = 64
_ASKS = ("Train", "Enlist", "Weigh", "Grow", "Deliver")  # tags, because most of these types need torch
_UPDATES = ("Update", "Masked", "Weighed", "Tallied", "Delivered")
_QUESTIONS, _ANSWERS = ("AddMasked", "AddPlain", "TellOwn"), ("MaskedSummand", "PlainSummand", "SiteNote")
_MAX_ROUNDS = 2**31  # of a Flower app that does not tell their number


class RoundTracker:
    """The current round of a node, and the rounds so far. Rounds count from 1."""

    def __init__(self, node: Node) -> None:
        self.node = node
        self.facts = CourseFacts()
        self.round = 0
        self.open = False  # whether that round is going on
        self.started: float | None = None
        self.last_ended: float | None = None
        self.reason = ""  # why the course has ended
        self.asked: set[int] = set()
        self.arrived: set[int] = set()
        self.trained: set[int] = set()  # with masks, these send their updates only once the others have trained too
        self.failed: set[int] = set()
        self.late: dict[int, PeerPaceChanged] = {}  # linked seats that do not keep up, in a script's course
        self.through: set[int] = set()  # neighbours that have run all rounds
        self.histories: defaultdict[int, SeatHistory] = defaultdict(SeatHistory)
        self.curve = MetricCurve()
        self.result: DrawnResult | None = None
        self.latest: tuple[str, float | None] = ("", None)
        self.turnover = TurnoverLog()
        self.spectral_gap: float | None = None
        self._at_work: set[int] = set()  # asked seats that have not answered since
        self._early: defaultdict[int, set[int]] = defaultdict(set)  # by round: neighbours that are ahead
        self._named: defaultdict[str, set[int]] = defaultdict(set)  # the asked seats, as UpdateMissing names them
        self._starts: deque[tuple[int, float]] = deque(maxlen=10)

    def name(self, seat: int) -> str:
        """The name of the node in a seat."""
        return seat_name(self.node, seat)

    def census(self) -> PeerCensus | None:
        """The peers now, in a course among peers."""
        return None if self.facts.peers is None else self.facts.peers.census(self.node)

    def absent(self) -> list[int]:
        """The seats to which this node needs a link and has none."""
        node = self.node
        if (census := self.census()) is not None:
            return sorted(census.seats - census.alive)
        needed = (seat for seat in self.facts.partners if not node.members.on_call(seat) and seat not in self.through)
        return [seat for seat in needed if node.at(seat) is None]

    def dead(self) -> set[int]:
        """In a script's course, all seats whose links have ended without a goodbye, also those of distant nodes."""
        if not self.facts.is_of_script:
            return set()
        return set(filter(self._is_dead, range(self.facts.seats)))

    def _is_dead(self, seat: int) -> bool:
        member = self.node.members.last_at(seat)
        if member is None or seat == self.facts.seat:
            return False
        peer = self.node.peer(member.id)
        return not peer.connected and peer.lost_at is not None

    def _follow_pace(self, event: Event) -> None:
        """A seat without a link is missing, and not late."""
        if not self.facts.is_of_script:
            return
        match event:
            case PeerPaceChanged(seat=int(seat), pace="in time"):
                self.late.pop(seat, None)
            case PeerPaceChanged(seat=int(seat)) if self.node.at(seat) is not None:
                self.late[seat] = event
            case PeerLost():
                self.late = {seat: change for seat, change in self.late.items() if self.node.at(seat) is not None}

    def _follow_partners(self, event: Event) -> None:
        """Follow the election of a server, and the nodes that come and go in an open course."""
        node, present = self.node, self.turnover.present
        match event:
            case LeaderElected(_, seat):
                self.facts.follow(seat)
            case _ if self.reason or (0 < self.facts.rounds == self.round and not self.open):  # at the end, all leave
                pass
            case _ if node.guard is not None and node.guard.bars(node.id):  # the others have shut this node out
                pass
            case NeighboursChanged(seats):
                self._meet({seat: peer for seat in seats if (peer := present.get(seat) or node.at(seat)) is not None})
            case ClientJoined(_, seat) if (peer := node.at(seat)) is not None:
                self._meet({**present, seat: peer})
            case ClientLeft(_, seat):
                self._meet({other: peer for other, peer in present.items() if other != seat})

    def _meet(self, partners: Mapping[int, Peer]) -> None:
        """Take these as the present partners in an open course, and forget the past of most others."""
        facts, among_peers = self.facts, self.facts.view == "gossip"
        changes = self.turnover.update(partners, self.name, self.round, neighbours=among_peers)
        facts.below = sorted(partners)
        for seats in (self.asked, self.arrived, self.failed, self.through, self._at_work):
            seats.intersection_update(partners)
        for seat in self.histories.keys() - partners.keys() - self.turnover.former.keys():
            del self.histories[seat]
        for change in changes:
            self.say(change.text)
            if among_peers and change.kind != "parted":
                self.node.emit(NeighbourNews(change.text))

    def measure(self, round: int, metrics: Mapping[str, float]) -> None:
        """Note the metrics of a finished round."""
        self._plot(round, metrics)
        self.spectral_gap = metrics.get("spectral_gap", self.spectral_gap)

    def _plot(self, round: int, metrics: Mapping[str, object]) -> None:
        """Add metrics of the course to the curve, unless that has the local ones."""
        if not self.facts.measures_here:
            self.curve.add(round, metrics)

    def expected_end(self) -> float | None:
        """When the last round ends, at the pace of the latest ones."""
        if not (self._starts and self.facts.rounds) or self._starts[0][0] >= self.round:
            return None
        (first, began), (last, latest) = self._starts[0], self._starts[-1]
        each = (latest - began) / max(1, last - first)
        return max(time.time(), latest + each) + each * max(0, self.facts.rounds - last)

    def say(self, text: str) -> None:
        """Note the last thing that happened."""
        self.latest = (text, time.time())

    def push(self, event: Event) -> None:
        """Follow an event of the node."""
        self._follow_pace(event)
        leads = self.facts.view in ("server", "gossip")
        match event:
            case RoundStarted(round) if leads:
                self._begin(round)
            case RoundEnded(round, _, metrics):
                self._end(round, metrics, leads=leads)
            case MeasuredLocally(round, metrics):
                self.curve.add(round, metrics)
            case FinalModelMeasured(metrics):
                self.curve.add(self.facts.rounds, metrics)
            case UpdateMissing(_, name, _, cause) if len(seats := self._named.get(name, set())) == 1:
                if cause == "unusable":
                    self.arrived -= seats
                self.failed |= seats - self.arrived
            case QuestionAnswered(round) if 0 < round <= self.facts.rounds:
                self._begin(round)
                self.histories[self.facts.seat].note(round, came=True)
                self._close()
            case ResultKnown(result):
                shown = shown_result(result_entries(self.facts.shape.algorithm, result))
                self.result = None if shown is None else drawn(shown)
            case CourseEnded(rounds, reason):
                self.round, self.reason = rounds, reason
                self.say("the run ended")
            case _:
                self._follow_partners(event)

    def _end(self, round: int, metrics: dict[str, float], *, leads: bool) -> None:
        self.measure(round, metrics)
        if self.facts.peers is not None:
            self._note_sum(round, self.facts.peers)
        if leads:
            self.round = round
            self._close()
        elif self.facts.shape.settings.is_elected and round > self.round:  # a voter hears of rounds without its update
            self._begin(round)
            self._close()

    def _note_sum(self, round: int, peers: PeerWatch) -> None:
        """Among peers, the certificate of a round says who took part."""
        rules, census = self.facts.rules, peers.census(self.node)
        trainers = census.trainers | census.last_sum
        wants_all = rules is not None and not rules.unseen and rules.enough(len(trainers)) == len(trainers)
        for seat in trainers:
            came = seat in census.last_sum
            if self._has_history(seat) and (came or wants_all or seat not in census.alive):
                self.histories[seat].note(round, came=came)
        peers.note_round((census.trainers & census.alive) - census.last_sum if wants_all else ())

    def _note(self, seat: int, round: int, *, came: bool) -> None:
        if self.facts.peers is None:
            self.histories[seat].note(round, came=came)

    def sending(self, seat: int, body: Body) -> None:
        """Follow a message to a seat."""
        if self.facts.is_of_script and body.is_own:  # a script's messages are no part of a round, whatever their tags
            return
        if body.tag in _ASKS or (body.tag in _QUESTIONS and self.facts.shape.kind.answers_questions):
            self._ask(seat)
            if self.facts.in_step:  # an edge server asks several times in a round
                self.arrived.discard(seat)
                self.trained.discard(seat)
        elif body.tag == "GiveMasked":
            self.trained.add(seat)
        elif seat != self.facts.above:
            return
        elif body.tag in _UPDATES and self.open:
            self._plot(self.round, {"train_loss": body.content.fields.get("loss")})
            self._note(self.facts.seat, self.round, came=True)
            self._close()
            self.say(f"this node sends its update of round {self.round}")
            self.node.emit(RoundAnswered(self.round))
        elif body.tag == "Score":
            metrics = body.content.fields.get("rating", {}).get("metrics", {})
            self._plot(self.round, {f"client_{name}": value for name, value in metrics.items()})

    def received(self, seat: int, content: Incoming) -> None:
        """Follow a message from a seat."""
        if self.facts.is_of_script and not content.wire_tag.startswith(BUILT_IN):
            return
        facts, said = self.facts, content.fields.get("round")
        round = said + 1 if isinstance(said, int) and 0 <= said < (facts.rounds or _MAX_ROUNDS) else None
        if facts.view == "client" and facts.above is None and content.tag in _ASKS:
            facts.follow(seat)  # an elected leader asks before this node reports the election
        if content.tag in _ANSWERS and facts.shape.kind.answers_questions:
            self._arrive(seat, {})
        elif seat == facts.above:
            self._obey(content, round)
        elif facts.view != "gossip":
            self._follow_client(seat, content)
        elif content.tag == "Standing" and facts.rounds and said == facts.rounds:
            self.through.add(seat)
        elif seat in facts.below and self._is_model(seat, content):
            if not facts.in_step or round in (None, self.round):
                self._arrive(seat, {})
            elif round is not None and self.round < round <= self.round + _ROUNDS_AHEAD:
                self._early[round].add(seat)

    def _follow_client(self, seat: int, content: Incoming) -> None:
        if seat not in self.asked:
            return
        if content.tag == "Masked" and self.facts.is_of_script and seat not in self.trained:
            return  # its value in one of the script's calls
        if content.tag in _UPDATES:
            self._arrive(seat, content.fields)
        elif content.tag == "Keys" and self.facts.peers is None:  # the answer to Enlist
            self.trained.add(seat)
        elif content.tag == "Abstention":  # it has the weight 0, so no update will come
            self.asked.discard(seat)

    def _is_model(self, seat: int, content: Incoming) -> bool:
        """Whether a neighbour's message has its model, whatever the algorithm of gossip calls that message."""
        if not content.buffers or "/" in content.tag or content.tag == "Pulled":
            return False
        if self.facts.is_of_script and self.facts.in_step:  # the values in a script's calls have no round
            return "round" in content.fields or seat in self.trained
        return True

    def _obey(self, content: Incoming, round: int | None) -> None:
        """Follow a message of the server above."""
        if content.tag == "Finish" and isinstance(rounds := content.fields.get("rounds"), int):
            self.round, self.open = max(self.round, min(rounds, self.facts.rounds)), False
            self.reason = "the server has sent the final model"
            self.say("the run ended")
        elif content.tag == "Conclude" and isinstance(rounds := content.fields.get("rounds"), int):
            self.round = max(self.round, min(rounds, self.facts.rounds))  # a party that sends bins sees no rounds
        elif round is None:
            return
        elif content.tag == "Deliver" and round == self.round:  # an app may ask several times in a round
            self.open = True
        elif content.tag in _ASKS and not (self.open and round == self.round):
            if self.open:
                self._note(self.facts.seat, self.round, came=False)
            self._begin(round)
            self.node.emit(RoundAsked(round, self.facts.rounds))
        elif content.tag == "Evaluate" and not self.open:
            self.round = max(self.round, round)

    def _begin(self, round: int) -> None:
        facts = self.facts
        at_work = set() if facts.in_step else self._at_work - self.failed
        self.round, self.open, self.started = round, True, time.time()
        self._starts.append((round, self.started))
        self.asked, self.arrived, self.failed = set(), self._early.pop(round, set()), set()
        self._early = defaultdict(set, {later: seats for later, seats in self._early.items() if later > round})
        self.trained.clear()
        self._named.clear()
        self._at_work.clear()
        if facts.view == "gossip" and facts.in_step:
            at_work = set(facts.below if facts.topology is None else facts.topology.at(round - 1).senders(facts.seat))
        for seat in at_work:
            self._ask(seat)
        self.say(f"round {round} began")

    def _ask(self, seat: int) -> None:
        self.asked.add(seat)
        self._at_work.add(seat)
        self.failed.discard(seat)
        peer = self.node.at(seat)
        self._named[f"seat {seat}" if peer is None or self.facts.view == "gossip" else peer.name].add(seat)

    def _arrive(self, seat: int, fields: Mapping[str, Any]) -> None:
        self.arrived.add(seat)
        self._at_work.discard(seat)
        rules, examples = self.facts.rules, fields.get("num_examples")
        if rules is not None and rules.by_examples and isinstance(examples, int) and self._has_history(seat):
            self.histories[seat].weight = min(examples, rules.most_examples)
        self.say(f"{short(self.name(seat))} sent its {self.facts.noun} of round {self.round}")

    def _close(self) -> None:
        self.open, self.last_ended = False, time.time()
        awaited = self.asked if self.facts.in_step else self.failed
        for seat in {*awaited, *self.arrived, *self.absent()}:
            if self._has_history(seat):
                self._note(seat, self.round, came=seat in self.arrived)

    def _has_history(self, seat: int) -> bool:
        if self.facts.is_open:
            return seat in self.histories or len(self.histories) < MAX_MEMBERS
        return seat <= MAX_MEMBERS
