"""Words the troubles of a node: what is wrong since when, what it means, and what to do."""

import time
from collections.abc import Iterator, Sequence

from p2pfl.course.policy.strangers import SitesUnlisted
from p2pfl.course.status.disks import DiskReports
from p2pfl.course.status.peers import MemberTable
from p2pfl.course.status.rounds import RoundTracker
from p2pfl.host.monitoring.status import BudgetStatus, MemberStatus, NodeStatus, TroubleRow
from p2pfl.host.monitoring.troubles import MAX_ROWS, SHOWN_SECONDS, gone_row, loss_words, since_words, warning_row
from p2pfl.host.monitoring.words import as_sentence, clock, counted, listed, short
from p2pfl.node.events import Event, PeerRefused, PeerUnreached, Trouble, UpdateMissing
from p2pfl.node.introductions import OneRelayOnly, only_relay
from p2pfl.node.naming import with_name
from p2pfl.rounds.durable import NotDurable
from p2pfl.rounds.election.peer_events import LeaderCannotSave
from p2pfl.rounds.secure.cuts import SumDistorted

__all__ = ["TroubleList"]

_FEW = 24  # with more members, some are always missing; they get rows only if the run waits for them


class TroubleList:
    """Makes the troubles of a status."""

    def __init__(self, tracker: RoundTracker, table: MemberTable) -> None:
        self.disks = DiskReports(tracker)
        self.unlisted = ""
        """The warning of SitesUnlisted. It holds until the node starts again."""
        self._tracker = tracker
        self._table = table
        self._recent: dict[str, tuple[float, str]] = {}  # by type: when the latest event happened, and its text
        self._distortions: dict[str, tuple[float, SumDistorted]] = {}  # by setting; they stay, as their effect does
        self._unsaved: dict[int, float] = {}  # by seat: when its disk was last seen to fail

    def push(self, event: Event) -> None:
        """Follow an event of the node."""
        match event:
            case NotDurable(disk=disk) | LeaderCannotSave(disk=disk):
                self.disks.failed_here(full=disk == "full")
            case SumDistorted(setting=setting):
                self._distortions[setting] = (time.time(), event)
            case SitesUnlisted(sentence):
                self.unlisted = as_sentence(sentence)
            case PeerRefused() | UpdateMissing(cause="late" | "lost"):
                pass  # strangers need nobody's attention, and missing members have rows of their own
            case Trouble():
                self._recent[type(event).__name__] = (time.time(), with_name(event, self._tracker.node.members))

    def rows(self, status: NodeStatus, gone: Sequence[MemberStatus]) -> list[TroubleRow]:
        """The rows, the most urgent first. `gone`: the members that this node needs and has no link to."""
        rows: list[TroubleRow] = []
        if status.state == "waiting" or len(self._tracker.facts.partners) <= _FEW:
            lost = [member for member in gone if status.state != "starting" or member.since is not None]
            rows += [self._gone(member, simulated=status.simulated) for member in lost[:MAX_ROWS]]
            if more := [member.name for member in lost[MAX_ROWS:]]:
                rows.append(TroubleRow(key="gone", kind="missing", title=f"{len(more):,} more", meaning=listed(more)))
            rows += [*self._late()][:MAX_ROWS]
            rows += [*self._back(status)][:MAX_ROWS]
        rows += [*_budget(status.privacy.budget), *[*self._disks()][:MAX_ROWS], *self._warnings(status)]
        return sorted(rows, key=lambda row: ("missing", "warning", "over").index(row.kind))

    def _gone(self, member: MemberStatus, *, simulated: bool) -> TroubleRow:
        change, record = self._table.changes.get(member.id), self._tracker.node.members.get(member.id)
        if simulated:
            meaning, advice = "The simulation has cut it off.", ""
        elif change is None:
            meaning, advice = "It has had no link since this node started.", "See whether p2pfl runs there."
        elif not change.loss:
            meaning, advice = "It is connected again, and has not taken its seat yet.", ""
        else:
            meaning, advice = loss_words(change.fault, change.loss)
        theirs = () if record is None else record.addresses
        return gone_row(member, meaning, advice, theirs, self._tracker.node.addresses)

    def _late(self) -> Iterator[TroubleRow]:
        for seat, change in sorted(self._tracker.late.items()):
            effect = "have had to wait for it" if change.pace == "slow" else "have gone on without it"
            yield TroubleRow(
                key=f"late {seat}",
                kind="warning",
                title=f"{short(self._tracker.name(seat))} is late",
                meaning=f"It is connected, but the others {effect}.",
                advice="See whether its script is slow or hangs.",
            )

    def _back(self, status: NodeStatus) -> Iterator[TroubleRow]:
        for member in filter(None, (status.coordinator, *status.members)):
            change = self._table.changes.get(member.id)
            needed = member.link != "none" and member.state != "unknown"
            if needed and change is not None and change.again and status.time - change.time < SHOWN_SECONDS:
                title = f"{short(member.name)} is back"
                yield TroubleRow(key=f"gone {member.seat}", kind="over", title=title, note=clock(change.time))

    def _disks(self) -> Iterator[TroubleRow]:
        failing, now = self.disks.failing(), time.time()
        lately = {seat: seen for seat, seen in self._unsaved.items() if now - seen < SHOWN_SECONDS}
        self._unsaved = lately | dict.fromkeys(failing, now)
        for seat, seen in self._unsaved.items():
            who = "This node" if seat == self._tracker.facts.seat else short(self._tracker.name(seat))
            if (failure := failing.get(seat)) is None:
                yield TroubleRow(key=f"disk {seat}", kind="over", title=f"{who} can save again", note=clock(seen))
                continue
            yield TroubleRow(
                key=f"disk {seat}",
                kind="warning",
                title=f"{who}'s disk is full" if failure.full else f"{who} cannot save",
                note=since_words(failure.since),
                meaning="It goes on. If it crashes now, it falls back to the last round that it saved.",
                advice=f"{'Free some space on' if failure.full else 'Check'} that disk. No restart is needed.",
            )

    def _warnings(self, status: NodeStatus) -> Iterator[TroubleRow]:
        if self.unlisted:
            yield TroubleRow(key="unlisted", kind="warning", title="This site has no allow list", meaning=self.unlisted)
        for setting, (moment, event) in self._distortions.items():
            yield TroubleRow(
                key=f"secagg {setting}",
                kind="warning",
                title="Secure aggregation changes the result",
                note=clock(moment),
                meaning=f"In round {event.round}, {event.cause}.",
                advice=f"To avoid that, {event.fix}, and start a new run.",
            )
        for kind, (moment, text) in self._recent.items():
            settled = kind == PeerUnreached.__name__ and (status.view != "none" or self._tracker.node.peers)
            lasts = kind == OneRelayOnly.__name__  # and is shown for as long as it is true
            if only_relay(self._tracker.node) if lasts else status.time - moment < SHOWN_SECONDS and not settled:
                yield warning_row(kind, moment, text)


def _budget(budget: BudgetStatus | None) -> Iterator[TroubleRow]:
    if budget is not None and budget.rounds_left is not None:
        earlier = f" Earlier runs with the same data have used {budget.earlier:.2f}." if budget.earlier else ""
        yield TroubleRow(
            key="budget",
            kind="warning",
            title="The privacy budget ends" if budget.rounds_left else "The privacy budget is spent",
            note=f"{budget.spent:.2f} of {budget.limit:g} is spent",
            meaning=f"It is enough for {counted(budget.rounds_left, 'more round')}.{earlier}",
            advice="Decide with the person who answers for the data. This node sends nothing beyond the limit.",
        )
