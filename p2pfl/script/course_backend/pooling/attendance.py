"""Applies the rule on absences to the sites of a script; see sums/absences.

Only a masked star whose sums can have all sites keeps that rule. In any other masked course, each site has consented at
its start. The rule lies in the home of the run, since it covers the pooled calls around the course as well.
"""

from collections.abc import Collection
from contextlib import suppress
from functools import partial

from p2pfl.errors import JournalError
from p2pfl.host.launched import Launched
from p2pfl.node.events import WaitKind
from p2pfl.node.naming import seat_called
from p2pfl.node.peer import Peer
from p2pfl.script.course_backend.run.meeting import ScriptMeeting
from p2pfl.script.course_backend.run.messages import LastingAbsence, ScriptPlace
from p2pfl.script.course_backend.run.progress import ProgressTable
from p2pfl.sums.absences.exchange import ConsentExchange, RunPlace, exchange_of
from p2pfl.sums.absences.notices import SiteWait
from p2pfl.sums.stance import MemberPlan
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["StarAttendance", "place_in_run"]


def place_in_run(meeting: ScriptMeeting) -> RunPlace:
    """The place of a node on a star."""

    def members() -> list[Peer]:
        return [peer for peer in meeting.node.peers if meeting.is_here(peer)]

    folder = meeting.home.path if meeting.shown_folder else None
    is_site = meeting.seat in meeting.course.sites
    name_of = partial(_name_of, meeting)
    shown = meeting.shown_folder if is_site else _folder_of_sites()
    is_transient = is_site and folder is None
    return RunPlace(
        members, lambda: meeting.home.facts.hub, folder, shown, name_of, is_transient, is_dialled=meeting.is_server
    )


def _folder_of_sites() -> str:
    """For a server's operator, who passes the command on. A server knows that folder only under `p2pfl launch`."""
    launched = Launched.here()
    return (launched and launched.folder) or "FOLDER"


def _name_of(meeting: ScriptMeeting, site: str) -> str:
    peer = meeting.node.peer(site)
    seat = meeting.seat_of(peer)
    if seat is None and meeting.seat == 0:  # A newcomer may have its seat and its name by now.
        return f"former-{site[:10]}"
    has_own_name = not site.startswith(peer.stable_name)
    return peer.stable_name if has_own_name or seat is None else seat_called(seat, meeting.node.members)


class StarAttendance:
    """Decides with which sites the adder may begin a run, and may make a sum. Its seats are in `progress.present`."""

    def __init__(self, meeting: ScriptMeeting, progress: ProgressTable) -> None:
        self._meeting = meeting
        self._progress = progress
        self._course = meeting.course

    @property
    def exchange(self) -> ConsentExchange | None:
        """None in a run without the rule, and until this node has its seat."""
        return exchange_of(self._meeting.node)

    # -- the start of a run ------------------------------------------------------------------------------------------

    def wait_kind(self) -> WaitKind:
        """The kind of the adder's waits. Before the loop, nothing else shows a site that has not come."""
        is_early = self._meeting.home.facts.rounds is None and self._progress.adder() == self._meeting.node.id
        return "too_few" if is_early and len(self._progress.present) < self._course.min_sites else "other"

    def kind_of_lateness(self) -> WaitKind:
        """The kind of the wait for a late site. In a service, that site may just get no data for a whole night."""
        return "quiet" if self._meeting.home.facts.has_no_count else "other"

    @property
    def lacks_founders(self) -> bool:
        return self.exchange is not None and not self.exchange.rule.stance.founders

    async def look(self) -> None:
        """Store what the reports say about the run's sites. Call it after each `ProgressTable.look`."""
        present = self._progress.present
        if self.exchange is None or not present:
            return
        home = self._meeting.home
        # A restarted server must not wait for ever for such a site either.
        folderless = {each.peer.id for each in present.values() if self.exchange.is_transient(each.peer.id)}
        home.update(folderless=tuple(sorted(folderless.union(home.facts.folderless))))
        if self.lacks_founders and self._are_founders_here():
            await self.note_list([each.peer.id for each in present.values()])
            self._meeting.node.notify_change()  # The first round of the course waits for this.

    def _are_founders_here(self) -> bool:
        """A site that comes later is a newcomer, so each absent one first gets its time to mend a link."""
        present = self._progress.present
        members = self._meeting.node.members
        expected = [seat for seat in self._meeting.roster.expected if seat in present or not members.given_up(seat)]
        settled = present.keys() | self._progress.dismissed()
        is_enough = len(settled) >= min(self._course.min_sites, len(expected)) or self._meeting.patience > 0
        return is_enough and len(present) >= FEWEST_MASKED and not self._is_anyone_awaited(expected)

    def _is_anyone_awaited(self, seats: Collection[int]) -> bool:
        return bool(self._progress.awaited(ScriptPlace(), seats, ready=self._progress.present))

    def may_begin(self, ready: Collection[int]) -> bool:
        """Whether the loop, or a call before it, may begin with these sites. Users start theirs at different times."""
        if self.lacks_founders:
            return False
        if len(ready) >= self._course.min_sites:
            return True
        if ready and len(self._progress.dismissed().union(ready)) >= self._course.min_sites:
            return not self.must_wait(ready)
        has_limit = self.exchange is not None or (self._course.has_server and self._meeting.patience > 0)
        # A linked site may load its data for any time.
        if not (ready and has_limit) or self._progress.present.keys() - ready:
            return False
        return not self._is_anyone_awaited(self._course.sites) and not self.must_wait(ready)

    # -- a sum -------------------------------------------------------------------------------------------------------

    def plan(self, seats: Collection[int]) -> MemberPlan:
        """The sum that these sites accept."""
        ids = frozenset(self._progress.present[seat].peer.id for seat in seats)
        return MemberPlan(ids) if self.exchange is None else self.exchange.plan(ids)

    def must_wait(self, seats: Collection[int]) -> bool:
        """Whether these sites make no sum without some other one."""
        plan = self.plan(seats)
        return bool(plan.objections) and not plan.members

    def wait_of(self, seats: Collection[int]) -> SiteWait | None:
        """The names for `must_wait`; None unless that holds."""
        return None if self.exchange is None else SiteWait.of(self.plan(seats), "", self.exchange.name_of)

    def announce(self, plan: MemberPlan | None, step: str, source: str) -> None:
        """See `ConsentExchange.announce`."""
        if self.exchange is not None:
            self.exchange.announce(plan, step, source=source)

    async def note_list(self, ids: Collection[str]) -> None:
        """Store the list of an attempt. On a full disk it stays in memory, and each site has its own record anyway."""
        if self.exchange is not None:
            with suppress(JournalError):
                await self.exchange.rule.note_list(ids)

    def lasting_absence(self, unable: Collection[int]) -> LastingAbsence | None:
        """The wait that no restart would end, if there is one. `unable`: the linked sites that will not add."""
        present = self._progress.present
        folderless = set(self._meeting.home.facts.folderless) - {each.peer.id for each in present.values()}
        lost = folderless.union(present[seat].peer.id for seat in unable)
        able = present.keys() - unable
        wait = self.wait_of(able) if lost else None
        if wait is None:
            return None
        objections = self.plan(able).objections.values()
        if not any(each.missing & lost or (each.lacking and each.lacking <= lost) for each in objections):
            return None
        return LastingAbsence(wait, has_folder=folderless.isdisjoint(wait.awaited))
