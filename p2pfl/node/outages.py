"""Decides which failed dials and refusals are news, and adds their causes to the line of a wait.

Hosts start, die and return at any time, and a node dials them for as long as it runs. So a host that is simply down
is named in the line of a wait, and a cause that somebody must mend gets a line of its own, once.
"""

import asyncio
import math
import re
from collections.abc import Callable
from dataclasses import dataclass, field

from p2pfl.link.ways import through
from p2pfl.node.events import Event, PeerJoined, PeerLost, PeerRefused, PeerUnreached, Waiting
from p2pfl.node.naming import called, short_address, without_ids
from p2pfl.node.node import Node
from p2pfl.text import joined

__all__ = ["Outages"]

_STARTING_SECONDS = 15.0  # in which the line of a wait usually names a host that is down, and a node finds itself
_RESTART_SECONDS = 60.0  # for which a lost peer may be starting again; its loss has had a line
_REMINDER_SECONDS = 600.0  # until the first reminder; each pause is twice the last, which makes 16 lines in a year
_SILENT_SECONDS = 4.0  # in which a peer has missed two pings
_MAX_OUTAGES = 1000  # strangers and the nodes of an overlay come and go without end
_MAX_CAUSES = 8  # for one host, since a peer may choose the words
_NO_ANSWER = "no answer"
_DOWN = {
    "refused": "connection refused",
    "no_route": "no route to the host",
    "timeout": _NO_ANSWER,
    "silent": _NO_ANSWER,
    "truncated": "the connection broke",
    "goodbye": "it is stopping",
}
"""Words for the faults of a host that is simply down."""


@dataclass(slots=True)
class _Outage:
    since: float  # on the loop's clock
    was_linked: bool = False
    is_told: bool = False  # whether people know that the host is down
    reminder_seconds: float = _REMINDER_SECONDS
    failure: PeerUnreached | None = None  # the latest one of a direct dial
    causes: set[str] = field(default_factory=set)  # those that were told

    def is_reminder_due(self) -> bool:
        """The caller must then give the reminder."""
        seconds = _now() - self.since
        if seconds < self.reminder_seconds:
            return False
        self.reminder_seconds = 2 * seconds
        return True

    def is_new_cause(self, reason: str) -> bool:
        """The caller must then tell it. Numbers do not count, since ports and times change with each attempt."""
        cause = re.sub(r"\d+", "", reason)
        if cause in self.causes or len(self.causes) == _MAX_CAUSES:
            return False
        self.causes.add(cause)
        return True


class Outages:
    """The hosts to which a node has no link, and what one reader of its events has been told about them."""

    def __init__(self, node: Node, is_listed: Callable[[str], bool]) -> None:
        """`is_listed`: whether the user has given an address, and so expects a host there."""
        self._node = node
        self._is_listed = is_listed
        self._hosts: dict[str, _Outage] = {}  # by id, or by address until it is known who is there
        self._refused: dict[str, _Outage] = {}  # by the address of a host that was turned away

    def tells(self, event: Event) -> bool:
        """Whether to report this event. Call it once for each event of the node."""
        match event:
            case PeerUnreached():
                return self._tells_of_dial(event)
            case PeerRefused():
                outage = _entry(self._refused, event.address)
                return outage.is_new_cause(event.reason) or outage.is_reminder_due()
            case PeerJoined(peer):
                self._forget(peer)
            case PeerLost(peer):
                self._forget(peer)
                outage = _entry(self._hosts, peer)
                outage.was_linked = True
                outage.is_told = True
        return True

    def line(self, wait: Waiting) -> str:
        """The line of a wait, with the hosts that are down and why. They need no line of their own after that."""
        members = self._node.members
        sentence = without_ids(wait, members)
        down: dict[str, list[str]] = {}  # the names, by cause
        has_other_causes = any(name in sentence for name in self._lost_without_cause())
        for name, outage, failure in self._unreached():
            if name not in sentence and not self._is_listed(failure.address):
                continue
            if failure.fault not in _DOWN:
                has_other_causes = True
                continue
            cause = _DOWN[failure.fault]
            if failure.fault == "timeout" and not outage.was_linked:
                cause += ", perhaps because of a firewall"
            down.setdefault(cause, []).append(name)
            outage.is_told = True
        is_each_named = all(name in sentence for names in down.values() for name in names)
        if len(down) == 1 and is_each_named and not has_other_causes:
            sentence = f"{sentence.rpartition(' (')[0]} ({next(iter(down))}; {wait.seconds:.0f} s)"
        elif down:
            hosts = (f"{joined(names)} ({cause})" for cause, names in down.items())
            sentence += f"; no link to {', nor to '.join(hosts)}"
        if silent := self.silent():
            sentence += f"; nothing is heard from {joined(silent)}"
        return sentence

    def silent(self) -> list[str]:
        """The names of the linked peers that answer no pings, as when their processes are stopped."""
        silent = (peer for peer in self._node.peers if peer.silent_seconds >= _SILENT_SECONDS)
        return [called(peer.id, self._node.members) or peer.name for peer in silent]

    def has_lost_peer(self, within_seconds: float) -> bool:
        """Whether a peer was lost at most so long ago, and is not back."""
        return any(outage.was_linked and _now() - outage.since <= within_seconds for outage in self._hosts.values())

    def _tells_of_dial(self, event: PeerUnreached) -> bool:
        host = self._host_at(event.address)
        outage = _entry(self._hosts, host)
        is_relayed = through(event.address) is not None
        is_down = is_relayed or event.fault in _DOWN
        if is_down and self._is_own(event.address):
            return False
        has_listed_failure = outage.failure is not None and self._is_listed(outage.failure.address)
        if not is_relayed and (self._is_listed(event.address) or not has_listed_failure):
            outage.failure = event
        seconds = _now() - outage.since
        if event.fault == "protocol" and outage.is_new_cause(event.reason):  # no wait and no other way will mend that
            outage.is_told = True
            return True
        if outage.was_linked and seconds < _RESTART_SECONDS:
            return False
        if not is_down and outage.is_new_cause(event.reason):
            outage.is_told = True
            return True
        is_linked = self._is_linked(host)
        is_last_try = math.isinf(event.retry_seconds) and not is_linked  # else another way has won the race
        if not outage.is_told and (is_last_try or seconds >= _STARTING_SECONDS):
            outage.is_told = True
            return True
        return not is_linked and outage.is_reminder_due()

    def _unreached(self) -> list[tuple[str, _Outage, PeerUnreached]]:
        """The other hosts that have no link now, each with its name and its latest failure."""
        found = {}
        for outage in self._hosts.values():
            failure = outage.failure
            if failure is None or self._is_own(failure.address):
                continue
            host = self._host_at(failure.address)
            if not self._is_linked(host):
                name = called(host, self._node.members) or failure.address
                found[name] = (name, outage, failure)
        return [found[name] for name in sorted(found)]

    def _lost_without_cause(self) -> list[str]:
        """The names of the lost peers at which no dial has failed yet."""
        lost = (host for host, outage in self._hosts.items() if outage.was_linked and outage.failure is None)
        return [called(host, self._node.members) or host[:10] for host in lost]

    def _host_at(self, address: str) -> str:
        """The id of the node at an address; the address itself if that is not known."""
        if ends := through(address):
            return ends[1]
        if answered := self._node.dialler.answered.get(address):
            return answered
        if self._is_listed(address):  # a peer could claim it
            return address
        return next((member.id for member in self._node.members if address in member.addresses), address)

    def _is_own(self, address: str) -> bool:
        """A node dials its own address before it listens there, and some routers never let it through."""
        node = self._node
        return address in node.dialler.own or short_address(address) in map(short_address, node.addresses)

    def _is_linked(self, host: str) -> bool:
        """A peer that has dialled this node counts at its announced address, while this node has yet to dial it."""
        for peer in self._node.peers:
            member = self._node.members.get(peer.id)
            announced = () if member is None else member.addresses
            if peer.id == host or short_address(host) in map(short_address, announced):
                return True
        return False

    def _forget(self, peer_id: str) -> None:
        """The failures so far are outdated, since this peer has been linked."""
        self._hosts.pop(peer_id, None)
        for address, answered in self._node.dialler.answered.items():
            if answered == peer_id:
                self._hosts.pop(address, None)


def _entry(outages: dict[str, _Outage], key: str) -> _Outage:
    if key not in outages:
        if len(outages) == _MAX_OUTAGES:
            del outages[next(iter(outages))]
        outages[key] = _Outage(_now())
    return outages[key]


def _now() -> float:
    return asyncio.get_running_loop().time()
