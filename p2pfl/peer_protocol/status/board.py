"""Collects the status of a group's member."""

import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import msgspec

from p2pfl.bounds import ENDLESS
from p2pfl.consensus.host_list import HostList
from p2pfl.errors import LinkFault
from p2pfl.host.monitoring.machine import machine_status
from p2pfl.host.monitoring.status import AbsentHost, GroupSummary, MemberStatus, NodeStatus, PeerSummary, TroubleRow
from p2pfl.host.monitoring.troubles import SHOWN_SECONDS, gone_row, loss_words, since_words, warning_row
from p2pfl.host.monitoring.words import as_sentence, short
from p2pfl.node.events import (
    Bystander,
    Event,
    Observer,
    PeerJoined,
    PeerLost,
    PeerRefused,
    PeerUnreached,
    Trouble,
    UpdateMissing,
)
from p2pfl.node.naming import with_name
from p2pfl.peer_protocol.status.absences import ABSENCE_WORDS
from p2pfl.peer_protocol.status.attendance import GroupAttendance, own_name
from p2pfl.peer_protocol.status.census import PeerCensus
from p2pfl.peer_protocol.status.counts import means_counted
from p2pfl.peer_protocol.status.round_record import RoundRecord
from p2pfl.peer_protocol.status.script import ScriptProgress
from p2pfl.peer_protocol.status.sentences import add_ending, add_sentences, group_about, group_privacy
from p2pfl.peer_protocol.status.site_wait import add_absences
from p2pfl.sums.absences.exchange import exchange_of
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.text import plain

__all__ = ["GroupBoard"]

_MAX_ROWS = 12  # of troubles; the table of members has the rest
_MAX_LINKS = 1000  # whose last change is remembered
_HELD_UP_SECONDS = 5.0  # beyond the usual time of a round, before a slow member gets a row
_STALLED_SECONDS = 60.0  # the same, before the run counts as waiting; its members warn then, too
_DIAL_FAULTS: dict[LinkFault, str] = {
    "refused": "Nothing listens at its address.",
    "timeout": "It does not answer.",
    "no_route": "The host does not answer.",
}
_SHOWN_ELSEWHERE = ("HostLeftOut", "SettingsDiffer", "MeansCounted")  # they have a row for as long as they last


class GroupBoard(Bystander, Observer):
    """Watches the events of a member's node. Call its methods on the node's event loop."""

    def __init__(
        self,
        hosts: HostList,
        attendance: GroupAttendance,
        script: ScriptProgress,
        run: str,
        folder: Path | None,
        *,
        is_masked: bool,
    ) -> None:
        self.node = hosts.node
        self.folder = folder
        self.record = RoundRecord()
        self._attendance = attendance
        self._hosts = hosts
        self.script = script
        self._run = run
        self._is_masked = is_masked
        self._links: dict[str, tuple[float, PeerLost | None]] = {}  # by id: when its link began, or ended and why
        self._unreached: dict[str, PeerUnreached] = {}  # the latest, by listed address
        self._warnings: dict[str, tuple[float, str]] = {}  # by type: when the latest happened, and its text
        self._last: NodeStatus | None = None  # once the member has ended

    def push(self, event: Event) -> None:
        """Called by the node."""
        match event:
            case PeerJoined(peer) | PeerLost(peer):
                self._links.pop(peer, None)
                self._links[peer] = (time.time(), event if isinstance(event, PeerLost) else None)
                if len(self._links) > _MAX_LINKS:
                    del self._links[next(iter(self._links))]
            case PeerUnreached(address):
                if address in self._hosts.addresses:
                    self._unreached[address] = event
            case PeerRefused() | UpdateMissing():
                pass  # strangers need nobody's attention, and missing members have rows of their own
            case Trouble() if type(event).__name__ not in _SHOWN_ELSEWHERE:
                self._warnings[type(event).__name__] = (time.time(), with_name(event, self.node.members))

    def follow(self) -> None:
        """Note a new result. Call it after each change at the node."""
        seated = self._attendance.seated
        if seated is not None and self.script.entered is not None:
            self.record.follow(seated.commits.state, seated.commits.consensus.seats.values(), self.script.entered)

    def times_round(self, status: NodeStatus) -> bool:
        """Every member hears of each result. But an endless loop may have no data, and then awaits nobody."""
        return self.script.count != ENDLESS or bool(self._awaited)

    def missing_updates(self) -> Counter[str]:
        """See `StatusSource`."""
        return self.script.curves.missing

    def end(self) -> None:
        """Make the last status."""
        status = self.status()
        assert status.group is not None, "it is the status of a group"
        status.state = "finished" if self.script.has_left else "stopped"
        status.round = self.record.done
        status.ends = status.time
        status.troubles = [row for row in status.troubles if row.key.startswith(("left out", "counted"))]
        status.group.waits_for = []
        add_ending(status, status.group, status.time, self.script.ending)
        self._last = status
        self.has_left = True

    def status(self) -> NodeStatus:
        """The status now."""
        if self._last is not None:
            return self._last
        self.follow()
        absent = self._attendance.absent_hosts()
        census = self._census()
        members = self._members(census, absent)
        group = GroupSummary(
            is_member=self.script.entered is not None,
            unit="step" if self.record.stage is None else "round",
            step=0 if self._attendance.seated is None else self._attendance.seated.commits.state.step,
            leader=next((member.name for member in members if member.leads), ""),
            waits_for=[member.name for member in members if member.awaited],
            left_out=absent,
        )
        if self._held_for:
            group.waits_for = [self._held_for]
        status = self._values(group, members, census)
        status.troubles = [*self._troubles(status, absent)][:_MAX_ROWS]
        self._add_counts(status, group)
        longest = min(self.node.waits(), key=lambda wait: wait[1], default=("", 0.0))
        add_sentences(status, group, census, plain(longest[0]), is_after_loop=self._is_after_loop)
        add_absences(status, self.node)
        return status

    def _values(self, group: GroupSummary, members: list[MemberStatus], census: PeerCensus | None) -> NodeStatus:
        record = self.record
        name = next(member.name for member in members if member.own)
        status = NodeStatus(
            time=time.time(),
            utc_offset_seconds=time.localtime().tm_gmtoff,
            run=self._run,
            about=group_about(name, is_masked=self._is_masked),
            name=name,
            id=self.node.id,
            seat=self.node.seat,
            members=members,
            group=group,
            pooled=self.script.curves.shown(),
            metric="seconds",
            curve_title=f"Seconds per {group.unit}",
            curve=[*record.curve],
            curve_note="" if record.curve else f"No {group.unit} has ended since this site began",
            privacy=group_privacy(
                is_masked=self._is_masked,
                has_folder=self.folder is not None,
                trusts_leader=self._trusts_leader,
            ),
            machine=machine_status(self.node, self.folder),
        )
        if self.script.budget is not None:
            spent, budget = self.script.budget.status()
            status.privacy = msgspec.structs.replace(status.privacy, spent=spent, budget=budget)
        if census is None or not group.is_member:
            status.peers = self._summary_of_hosts(members)
            return status
        status.peers = census.summary()
        status.state = "waiting" if self._is_stalled(census, members) else "running"
        status.round = record.done + 1
        status.round_started = record.started
        status.last_round_ended = record.last_ended
        if record.stage is not None and record.stage == self.script.stage:
            self._add_loop(status, is_held_up=bool(group.waits_for))
        return status

    def _add_counts(self, status: NodeStatus, group: GroupSummary) -> None:
        if (seated := self._attendance.seated) is None:
            return
        counted = means_counted(self._hosts, seated)
        group.means = counted.total
        group.counted = counted.counts
        if not counted.is_complete and self.script.count != ENDLESS:  # its sites are meant to come and go
            title = "Not every site was counted each time"
            advice = (
                "Each site's log says why. Masked sums show a site that was left out. For a site that has consented, "
                "or without masks, Group(patience=SECONDS) makes the others wait longer."
            )
            meaning = as_sentence(counted.sentence)
            status.troubles.append(
                TroubleRow(key="counted", kind="warning", title=title, meaning=meaning, advice=advice)
            )

    def _add_loop(self, status: NodeStatus, *, is_held_up: bool) -> None:
        record = self.record
        count = self.script.count
        status.round = record.done if self._is_after_loop else min(status.round, max(record.done, count))
        if count == ENDLESS:
            return
        status.rounds = count
        if status.state == "running" and record.curve and not (is_held_up or self._is_after_loop):
            status.ends = status.time + max(0, count - record.done) * record.usual_seconds

    @property
    def _is_after_loop(self) -> bool:
        return self.script.ending is not None and self.record.stage == self.script.stage

    def _summary_of_hosts(self, members: list[MemberStatus]) -> PeerSummary:
        alive = sum(member.state != "missing" for member in members)
        quorum = self._hosts.majority
        return PeerSummary(leader=None, alive=alive, may_fail=alive - quorum, quorum=quorum, fewest=self._fewest)

    @property
    def _fewest(self) -> int:
        if not self._is_masked:
            return 1
        seated = self._attendance.seated
        if seated is None or self.node.id in seated.roll_call.roll.strict:  # the others go on without it
            return FEWEST_MASKED
        return seated.adder.fewest

    @property
    def _awaited(self) -> dict[str, float]:
        seated = self._attendance.seated
        return {} if seated is None else dict(seated.roll_call.awaited)

    @property
    def _held_for(self) -> str:
        seated = self._attendance.seated
        return "" if seated is None else seated.roll_call.roll.held_for

    @property
    def _trusts_leader(self) -> bool:
        seated = self._attendance.seated
        return seated is not None and seated.adder.has_fallen_back

    def _is_stalled(self, census: PeerCensus, members: list[MemberStatus]) -> bool:
        if census.may_fail < 0 or census.leader is None or any(each.awaited and each.left_out for each in members):
            return True
        patience = self.record.usual_seconds + _STALLED_SECONDS
        return bool(self._held_for) or any(time.time() - since > patience for since in self._awaited.values())

    # -- the members -------------------------------------------------------------------------------------------------

    def _census(self) -> PeerCensus | None:
        if (seated := self._attendance.seated) is None:
            return None
        node = self.node
        consensus = seated.commits.consensus
        seats = consensus.seats
        alive = frozenset(seat for each, seat in seats.items() if each == node.id or node.at(seat) is not None)
        roll = seated.roll_call.roll
        known = frozenset(seats[each] for each in seated.adder.census.ids if each in seats)
        needs_known = self._is_masked and len(known) >= self._fewest == FEWEST_MASKED and not self._trusts_leader
        return PeerCensus(
            leader=consensus.shown_leader,
            voters=frozenset(consensus.voters),
            trainers=alive & known if needs_known else alive,
            alive=alive,
            fewest=self._fewest,
            is_masked=self._is_masked,
            left_out=frozenset(seats[each] for each in (*roll.idle, *roll.strict) if each in seats) & alive,
            last_sum=frozenset(self.record.last_seats),
        )

    def _members(self, census: PeerCensus | None, absent: list[AbsentHost]) -> list[MemberStatus]:
        """The members by seat, and then the hosts that have none."""
        node = self.node
        seated = self._attendance.seated
        seats = {} if seated is None else seated.commits.consensus.seats
        listed = [each for address in self._hosts.addresses if (each := self._hosts.id_at(address))]
        found: dict[str, MemberStatus] = {}
        expected = set(listed) if seated is None else set(listed) - seated.departures.left
        expected.update(self._awaited)
        for peer_id in sorted(seats, key=seats.__getitem__):
            if census is not None and (seats[peer_id] in census.seats or peer_id in expected):
                found[peer_id] = self._member(peer_id, seats[peer_id], census)
        strangers = [each for each in found if each not in self._links and found[each].state == "missing"]
        if len(strangers) <= sum(not host.id for host in absent):  # these are shown by their addresses
            found = {
                each: member
                for each, member in found.items()
                if each not in strangers or each in listed or member.awaited
            }
        is_joining = self.script.entered is None
        for peer_id in (node.id, *(listed if is_joining else ()), *(host.id for host in absent)):
            if peer_id and peer_id not in found:
                found[peer_id] = self._member(peer_id, -1 - len(found), None)
        for host in absent:
            unknown = MemberStatus(seat=-1 - len(found), name=host.name, state="missing")
            member = found.setdefault(host.id or host.address, unknown)
            if host.reason != "unlinked":
                member.note = ABSENCE_WORDS[host.reason].brief
                member.left_out = True
        if census is None or is_joining or census.may_fail < 0 or self._is_gathering:
            for member in found.values():
                member.awaited |= member.state == "missing" or (member.left_out and member.seat < 0)
        return list(found.values())

    @property
    def _is_gathering(self) -> bool:
        seated = self._attendance.seated
        return seated is not None and seated.is_gathering()

    def _member(self, peer_id: str, seat: int, census: PeerCensus | None) -> MemberStatus:
        node = self.node
        member = MemberStatus(seat=seat, name=own_name(node), id=peer_id, own=peer_id == node.id)
        if not member.own:
            self._add_link(member)
        if census is not None:
            member.leads = seat == census.leader
            member.awaited = peer_id in self._awaited
        if (history := self.record.histories.get(seat)) is not None:
            member.took_part = [*history.took_part]
            member.missed = [*history.missed]
        return member

    def _add_link(self, member: MemberStatus) -> None:
        peer = self.node.peer(member.id)
        member.name = plain(peer.name)
        if member.id in self._links:
            member.since = self._links[member.id][0]
        if peer.active is None:
            member.state = "missing"
        elif relay := peer.active.link.relay:
            member.link = "relayed"
            member.carrier = plain(self.node.peer(relay).name)
        else:
            member.link = "direct"
        seated = self._attendance.seated
        if (seated is not None and member.id in seated.departures.left) or self._has_retired(member):
            member.note = "has left"

    def _has_retired(self, member: MemberStatus) -> bool:
        """Whether a site has stopped in order, and an endless loop can do without it."""
        _, loss = self._links.get(member.id, (0.0, None))
        if self.script.count != ENDLESS or loss is None or loss.fault != "goodbye" or member.awaited:
            return False
        exchange = exchange_of(self.node)
        return exchange is None or exchange.rule.excuses(member.id)

    # -- the troubles ------------------------------------------------------------------------------------------------

    def _troubles(self, status: NodeStatus, absent: list[AbsentHost]) -> Iterator[TroubleRow]:
        explained = {host.id for host in absent}
        others = [member for member in status.members if member.id and member.id not in explained]
        missing = [member for member in others if member.state == "missing"]
        yield from (self._gone(member) for member in missing if not self._has_retired(member))
        yield from map(self._left_out, absent)
        awaited = self._awaited
        usual_seconds = self.record.usual_seconds if self.record.curve else _STALLED_SECONDS
        for member in others:
            since = awaited.get(member.id, status.time)
            if member.state != "missing" and status.time - since > usual_seconds + _HELD_UP_SECONDS:
                yield TroubleRow(
                    key=f"awaited {member.seat}",
                    kind="warning",
                    title=f"{short(member.name)} holds up the others",
                    note=since_words(since),
                    meaning="It is linked, but its program has not made its call, or does not answer.",
                    advice="See whether it still trains, or hangs.",
                )
        for kind, (moment, text) in self._warnings.items():
            if status.time - moment < SHOWN_SECONDS:
                yield warning_row(kind, moment, text)

    def _gone(self, member: MemberStatus) -> TroubleRow:
        _, loss = self._links.get(member.id, (0.0, None))
        meaning, advice = "It has had no link since this site began.", "See whether it runs."
        if loss is not None:
            meaning, advice = loss_words(loss.fault, loss.reason)
        return gone_row(member, meaning, advice, (), ())

    def _left_out(self, host: AbsentHost) -> TroubleRow:
        words = ABSENCE_WORDS[host.reason]
        row_key = f"left out {host.id or host.address}"
        meaning = as_sentence(words.cause)
        advice = as_sentence(words.advice)
        if host.reason != "unlinked":
            title = f"{short(host.name)} is left out"
            return TroubleRow(key=row_key, kind="warning", title=title, meaning=meaning, advice=advice)
        if (failure := self._unreached.get(host.address)) is not None:
            meaning = _DIAL_FAULTS.get(failure.fault, f"Dialling it fails: {failure.reason[:200]}")
        title = f"{short(host.name)} has no link"
        return TroubleRow(key=row_key, kind="missing", title=title, meaning=meaning, advice=advice)
