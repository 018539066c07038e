"""Finds the hosts that a group goes on without, and names them to this member's user."""

import asyncio
from collections.abc import Callable, Iterator
from typing import NamedTuple

from p2pfl.consensus.host_list import HostList
from p2pfl.host.monitoring.status import AbsenceReason, AbsentHost
from p2pfl.node.naming import known_name, short_address
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.node.waits.polling import next_poll
from p2pfl.peer_protocol.calls.adder import CallAdder
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.status.absences import Excuse, HostLeftOut
from p2pfl.peer_protocol.status.roll_call import AttendanceNoted, GroupRollCall, tell_quietly
from p2pfl.wire.message import Request
from p2pfl.wire.reveals import Reveals

__all__ = ["GroupAttendance", "NoteExcuse", "SeatedMember", "own_name"]

_LOOK_SECONDS = 1.0  # a node changes hundreds of times in a step, and people read less often
_TELLING_SECONDS = 1.0  # by which an error may be delayed, so that the others hear of it
_UNLISTED_SECONDS = 600.0  # for which a host is shown that has neither a seat nor a place in the list
_OWN_CHECK_SECONDS = 10.0  # in which hosts that start together have each compared their model with the run's
_MAX_EXCUSES = 128  # as many as a masked sum has members
_USUAL_SECONDS: dict[AbsenceReason, float] = {"unlinked": 10.0, "outside": 10.0, "elsewhere": 10.0, "idle": 60.0}
"""A host that starts or restarts is absent for so long. Afterwards, a step without it is worth a warning."""


class NoteExcuse(Request[AttendanceNoted], tag="group/excuse", reveals=Reveals.FAILURE):
    """The sender cannot take part, for a reason of this kind."""

    reason: Excuse
    address: str = ""
    """Its own in the list. The receiver may not have dialled it yet."""


class SeatedMember(NamedTuple):
    """The parts of a member that exist once it has a seat."""

    commits: Commits
    departures: Departures
    roll_call: GroupRollCall
    is_gathering: Callable[[], bool]
    """Whether the first result is held back for listed hosts."""
    adder: CallAdder


class _Noted(NamedTuple):
    """An absence, with the version of the state and the time on the event loop's clock at which it began."""

    host: AbsentHost
    version: int
    time: float


class GroupAttendance:
    """The role that hears why others cannot take part, and tells them why this host cannot."""

    def __init__(self, hosts: HostList, is_elsewhere: Callable[[str], bool]) -> None:
        """`is_elsewhere`: whether the node with an id has a seat in a run of another name."""
        self.seated: SeatedMember | None = None
        """Set by `watch`."""
        self.is_run_left: Callable[[], bool] = bool
        """Whether the others have left the run. Its last results then arrive without them, but nobody is left out."""
        self._hosts = hosts
        self._node = hosts.node
        self._is_elsewhere = is_elsewhere
        self._excuses: dict[str, _Noted] = {}  # by id
        self._joined: set[str] = set()  # the listed addresses that have had a seat
        self._absent: dict[tuple[str, str], _Noted] = {}  # by address or id, and reason
        self._warned_of: set[tuple[str, str]] = set()
        self._telling: list[asyncio.Task[None]] = []

    # -- excuses -----------------------------------------------------------------------------------------------------

    def excuse(self, reason: Excuse) -> None:
        """Tell the linked hosts that this one cannot take part. Await `finish_telling` before the node stops."""
        node = self._node
        self._note_excuse(AbsentHost(name=own_name(node), reason=reason, id=node.id))
        self._telling = [task for task in self._telling if not task.done()]
        if self._telling:
            return
        listed = self._hosts.linked
        place = self._hosts.position
        note = NoteExcuse(reason, "" if place is None else self._hosts.addresses[place])
        for peer in node.peers:
            if peer in listed or peer.seat is not None:
                self._telling.append(node.spawn(tell_quietly(peer, note)))

    async def excuse_at_start(self, reason: Excuse) -> None:
        """`excuse`, for a host whose links may still be under way."""
        await wait_while(self._node, lambda: len(self._hosts.linked) + 1 < self._hosts.size, _TELLING_SECONDS)
        self.excuse(reason)

    async def finish_telling(self) -> None:
        """Wait briefly for the others to hear an excuse."""
        if pending := [task for task in self._telling if not task.done()]:
            await asyncio.wait(pending, timeout=_TELLING_SECONDS)

    @NoteExcuse.handler
    async def note(self, request: NoteExcuse, peer: Peer) -> AttendanceNoted:
        address = self._hosts.linked.get(peer, "")
        if not address and request.address in self._hosts.addresses and self._hosts.id_at(request.address) is None:
            address = request.address
        self._note_excuse(AbsentHost(name=peer.name, reason=request.reason, id=peer.id, address=address))
        self.look()
        return AttendanceNoted()

    def _note_excuse(self, host: AbsentHost) -> None:
        self._excuses.pop(host.id, None)
        self._excuses[host.id] = self._noted(host)
        if len(self._excuses) > _MAX_EXCUSES:
            del self._excuses[next(iter(self._excuses))]

    def _noted(self, host: AbsentHost) -> _Noted:
        version = 0 if self.seated is None else self.seated.commits.state.version
        return _Noted(host, version, asyncio.get_running_loop().time())

    def _still_holds(self, excuse: _Noted) -> bool:
        host = excuse.host
        if host.address and self._hosts.id_at(host.address) not in (host.id, None):  # it has restarted without a folder
            return False
        commits = None if self.seated is None else self.seated.commits
        if commits is None or (seat := commits.consensus.seats.get(host.id)) is None:
            return bool(host.address) or asyncio.get_running_loop().time() < excuse.time + _UNLISTED_SECONDS
        if host.reason == "settings":
            return self._node.at(seat) is None
        newest = commits.state.newest
        return newest is None or newest.version <= excuse.version or seat not in newest.seats

    # -- all absences ------------------------------------------------------------------------------------------------

    def absent_hosts(self) -> list[AbsentHost]:
        """The hosts that are left out now, each with the most telling reason. This one may be among them."""
        excused = (each.host for each in self._excuses.values() if self._still_holds(each))
        found: dict[str, AbsentHost] = {}
        for host in (*excused, *self._on_roll(), *self._listed()):
            if host.id or all(each.address != host.address for each in found.values()):
                found.setdefault(host.id or host.address, host)
        return list(found.values())

    def _on_roll(self) -> Iterator[AbsentHost]:
        if self.seated is None:
            return
        roll = self.seated.roll_call.roll
        seats = self.seated.commits.consensus.seats
        reasons: dict[AbsenceReason, tuple[str, ...]] = {"policy": roll.strict, "idle": roll.idle}
        for reason, ids in reasons.items():
            for peer_id in ids:
                if peer_id == self._node.id:
                    yield AbsentHost(name=own_name(self._node), reason=reason, id=peer_id)
                elif peer_id in seats and (peer := self._node.at(seats[peer_id])) is not None:
                    yield AbsentHost(name=peer.name, reason=reason, id=peer_id)

    def _listed(self) -> Iterator[AbsentHost]:
        """The listed hosts that are not in the run. A member that has died or left is not one of them."""
        node = self._node
        elsewhere = self._hosts.elsewhere
        ids = {address: self._hosts.id_at(address) for address in self._hosts.addresses if address not in elsewhere}
        for address in elsewhere:
            peer_id = self._hosts.id_at(address)
            if address not in self._joined or self._has_strayed(peer_id):
                name = node.peer(peer_id).name if peer_id else short_address(address)
                yield AbsentHost(name=name, reason="elsewhere", id=peer_id or "", address=address)
        linked = {peer.id: peer for peer in node.peers}
        silent = [address for address, peer_id in ids.items() if peer_id is None]
        unplaced = {peer.id for peer in linked.values() if peer.seat is not None} - set(ids.values())
        unplaced |= self._perhaps_retired() - {node.id, *ids.values()}
        is_self_unplaced = node.id not in ids.values()
        if len(silent) > len(unplaced) + is_self_unplaced:  # otherwise they may be members that only dial this host
            for address in silent:
                yield AbsentHost(name=short_address(address), reason="unlinked", address=address)
        for address, peer_id in ids.items():
            if peer_id and peer_id != node.id and (reason := self._why_absent(address, peer_id, linked.get(peer_id))):
                yield AbsentHost(name=node.peer(peer_id).name, reason=reason, id=peer_id, address=address)

    def _perhaps_retired(self) -> set[str]:
        """The ids of all members of an endless loop. Each restart would otherwise warn of one that has retired."""
        seated = self.seated
        if seated is None:
            return set()
        is_before_loop = seated.commits.state.has_loops and seated.adder.position.stage == 0  # it may be endless
        return set(seated.commits.consensus.seats) if is_before_loop or seated.adder.history.is_endless else set()

    def _has_strayed(self, peer_id: str | None) -> bool:
        """Whether a host in another run still has a seat in this one, and has not left it in order."""
        seated = self.seated
        return (
            seated is not None and peer_id in seated.commits.consensus.seats and peer_id not in seated.departures.left
        )

    def _why_absent(self, address: str, peer_id: str, link: Peer | None) -> AbsenceReason | None:
        seated = self.seated
        if seated is not None and (seat := seated.commits.consensus.seats.get(peer_id)) is not None:
            self._joined.add(address)
            if link is None or self._node.at(seat) is link or peer_id in seated.departures.left:
                return None
        elif address in self._joined:
            return None
        if link is None:
            return "unlinked"
        if self._is_elsewhere(peer_id):
            return "elsewhere"
        return None if seated is None else "outside"

    # -- warnings ----------------------------------------------------------------------------------------------------

    async def watch(self, seated: SeatedMember) -> None:
        """Keep the roll and warn of absences, until this is cancelled."""
        self.seated = seated
        while True:
            looked = self._node.changes
            seated.roll_call.look()
            self.look()
            await next_poll(self._node, _LOOK_SECONDS, min([seated.roll_call.deadline, *self._warning_times()]))
            if not seated.roll_call.is_due and self._absent.keys() <= self._warned_of:
                await self._node.change(looked)

    def _warning_times(self) -> list[float]:
        """The coming times at which an absence becomes longer than usual."""
        times = (each.time + _USUAL_SECONDS.get(each.host.reason, 0.0) for each in self._absent.values())
        return [time for time in times if time >= asyncio.get_running_loop().time()]

    def look(self) -> None:
        """Warn once of each other host that is left out."""
        self._excuses = {peer_id: each for peer_id, each in self._excuses.items() if self._still_holds(each)}
        others = [host for host in self.absent_hosts() if host.id != self._node.id]
        present = {(host.id or host.address, str(host.reason)): self._noted(host) for host in others}
        self._absent = {key: self._absent.get(key, now) for key, now in present.items()}
        self._warned_of &= present.keys()
        if self.is_run_left() or self._is_own_tree_refused():
            return
        for key, now in present.items():
            if key not in self._warned_of and _is_worth_warning(self._absent[key], now):
                self._warned_of.add(key)
                self._node.emit(HostLeftOut(now.host.name, now.host.reason))

    def _is_own_tree_refused(self) -> bool:
        """Whether this host has an error of its own. After an edit of the model, all have one, and none is left out."""
        excuse = self._excuses.get(self._node.id)
        return excuse is not None and excuse.host.reason == "tree"


def own_name(node: Node) -> str:
    """The name by which the others call this node."""
    return known_name(node.id, node.members) or node.name


def _is_worth_warning(first: _Noted, now: _Noted) -> bool:
    has_gone_on = now.version > first.version
    seconds = now.time - first.time
    if now.host.reason == "tree":  # this host's own model may be about to be refused too
        return has_gone_on or seconds >= _OWN_CHECK_SECONDS
    usual_seconds = _USUAL_SECONDS.get(now.host.reason)
    return usual_seconds is None or (has_gone_on and seconds >= usual_seconds)
