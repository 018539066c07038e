"""Describes the other nodes of a course as one node sees them: their links, and where their updates are."""

import time
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from itertools import islice

from p2pfl.course.status.rounds import MAX_MEMBERS, RoundTracker
from p2pfl.errors import LinkFault
from p2pfl.host.monitoring.seat_history import SeatHistory
from p2pfl.host.monitoring.status import MemberState, MemberStatus, Turnover
from p2pfl.link.encrypted.sealed import SealedLink
from p2pfl.node.events import Event, PeerJoined, PeerLost, PeerUnreached
from p2pfl.peer_protocol.status.census import PeerCensus

__all__ = ["LinkChange", "MemberTable"]


@dataclass(slots=True)
class LinkChange:
    """The last time that the link to a peer began or ended."""

    time: float
    loss: str = ""  # why it ended, or why the last attempt to dial failed; empty while there is a link
    again: bool = False  # whether it began after a loss
    fault: LinkFault = "other"  # the kind of `loss`


class MemberTable:
    """Makes the members of a status."""

    def __init__(self, tracker: RoundTracker) -> None:
        self.changes: dict[str, LinkChange] = {}  # by peer id
        self._tracker = tracker

    def push(self, event: Event) -> None:
        """Follow an event of the node."""
        match event:
            case PeerJoined(peer):
                self.changes[peer] = LinkChange(time.time(), again=self.changes.pop(peer, None) is not None)
            case PeerLost(peer, reason):
                self.changes[peer] = LinkChange(time.time(), reason, fault=event.fault)
            case PeerUnreached(address, reason):
                for peer, change in self.changes.items():
                    member = self._tracker.node.members.get(peer) if change.loss else None
                    if member is not None and address in member.addresses:
                        change.loss = reason
                        change.fault = event.fault
        if isinstance(event, PeerLost) and self._tracker.facts.is_open and self._tracker.facts.view == "gossip":
            del self.changes[event.peer]  # nobody waits for it, and the turnover tells of it
        if len(self.changes) > 2 * MAX_MEMBERS:
            del self.changes[next(iter(self.changes))]

    def coordinator(self) -> MemberStatus | None:
        """The node that gets this node's updates."""
        above = self._tracker.facts.above
        if above is None or self._tracker.facts.peers is not None:
            return None
        member = self._member(above)
        member.state = "missing" if member.link == "none" else "idle"
        return member

    def members(self) -> list[MemberStatus]:
        """All nodes but the one in the middle."""
        tracker, facts = self._tracker, self._tracker.facts
        if facts.view == "none":
            return [self._member(peer.seat) for peer in tracker.node.peers if peer.seat is not None]
        if (census := tracker.census()) is not None:
            return [self._peer(seat, census) for seat in sorted(census.seats)[:MAX_MEMBERS]]
        if facts.view == "client":
            linked = [peer.seat for peer in tracker.node.peers if peer.seat is not None and facts.shape.all_give_seats]
            seats = {*range(min(facts.seats, MAX_MEMBERS)), *linked, facts.seat} - {facts.above}
            return [self._own() if seat == facts.seat else self._member(seat) for seat in sorted(seats)]
        absent, weights = set(tracker.absent()), facts.mixing_weights()
        near = facts.below if len(facts.below) <= MAX_MEMBERS else [*islice(tracker.asked | absent, MAX_MEMBERS)]
        found = {seat: self._member(seat) for seat in near}
        for seat, member in found.items():
            member.state = self._state(seat, absent=seat in absent)
            member.weight = weights.get(seat, member.weight)
            if member.state in ("training", "sending"):
                self._add_progress(member, seat, outgoing=False)
        if facts.topology is not None and len(facts.partners) + 1 < facts.seats:
            self._add_distant(found, facts.topology.union.senders)
        for seat in tracker.dead() & found.keys():  # even if its update of this round has arrived
            found[seat].state = "missing"
        for seat in tracker.late.keys() & found.keys():
            found[seat].slow = True
            found[seat].note = "late"
        return [found[seat] for seat in sorted(found)]

    def turnover(self) -> Turnover | None:
        """The comings and goings in an open course. A client sees none."""
        tracker, facts, log = self._tracker, self._tracker.facts, self._tracker.turnover
        if not facts.is_open or facts.view not in ("server", "gossip"):
            return None
        former = []
        for seat, name in log.former.items():
            past = tracker.histories.get(seat) or SeatHistory()
            former.append(MemberStatus(seat=seat, name=name, took_part=[*past.took_part], missed=[*past.missed]))
        came, left, lost, parted = (log.counts[kind] for kind in ("joined", "left", "lost", "parted"))
        totals = f"{came:,} came, {left:,} left, {lost:,} {'was' if lost == 1 else 'were'} lost"
        return Turnover(
            title="neighbours" if facts.view == "gossip" else "other peers" if facts.peers else "clients",
            present=len(facts.below),
            totals=totals + (f", {parted:,} changed to others" if parted else ""),
            changes=[*log.changes],
            former=former,
        )

    def _add_distant(self, found: dict[int, MemberStatus], senders: Callable[[int], Iterable[int]]) -> None:
        """Add the nodes whose updates arrive through others, each on a shortest way."""
        circle, own = list(found.values()), self._tracker.facts.seat
        while circle:
            turns = deque((nearer, iter(senders(nearer.seat))) for nearer in circle)
            circle = []
            while turns and len(found) < MAX_MEMBERS:  # taking turns makes the branches about equally large
                nearer, seats = turns.popleft()
                if (seat := next((each for each in seats if each not in found and each != own), None)) is not None:
                    member = found[seat] = self._member(seat)
                    member.parent, member.distance = nearer.seat, nearer.distance + 1
                    circle.append(member)
                    turns.append((nearer, seats))

    def _state(self, seat: int, *, absent: bool) -> MemberState:
        tracker = self._tracker
        if seat in tracker.arrived and (tracker.open or not absent):
            return "here"
        if absent or seat in tracker.failed:
            return "missing"
        if not (tracker.open and seat in tracker.asked):
            return "idle"
        return "sending" if seat in tracker.trained else "training"

    def _peer(self, seat: int, census: PeerCensus) -> MemberStatus:
        if seat == self._tracker.facts.seat:
            member = self._own()
        else:
            member = self._member(seat)
            member.state = self._state(seat, absent=seat not in census.alive)
        member.leads = seat == census.leader
        member.slow = seat in census.slow
        member.left_out = seat in census.left_out
        return member

    def _own(self) -> MemberStatus:
        tracker = self._tracker
        member = self._member(tracker.facts.seat)
        member.own, member.state = True, "training" if tracker.open else "idle"
        answered = not tracker.open and member.took_part and member.took_part[-1][1] == tracker.round
        if answered and tracker.facts.above is not None:
            member.state = "here"
            self._add_progress(member, tracker.facts.above, outgoing=True)
        return member

    def _add_progress(self, member: MemberStatus, seat: int, *, outgoing: bool) -> None:
        peer = self._tracker.node.at(seat)
        link = None if peer is None else peer.connection().link
        if isinstance(link, SealedLink) and (share := link.progress(outgoing=outgoing)) is not None:
            member.state, member.progress = "sending", round(share, 3)

    def _member(self, seat: int) -> MemberStatus:
        tracker, node = self._tracker, self._tracker.node
        past = tracker.histories.get(seat) or SeatHistory()
        member = MemberStatus(
            seat=seat, name=tracker.name(seat), weight=past.weight, took_part=[*past.took_part], missed=[*past.missed]
        )
        if (record := node.members.at(seat) or node.members.last_at(seat)) is not None:
            member.id = record.id
        if (change := self.changes.get(member.id)) is not None:
            member.since = change.time
        if (peer := node.at(seat)) is not None:
            member.link = "direct"
            if relay := peer.connection().link.relay:
                carrier = node.peer(relay)
                member.link, member.carrier_seat = "relayed", carrier.seat
                member.carrier = carrier.name if carrier.seat is None else tracker.name(carrier.seat)
        return member
