"""A node as a member of one run: its roles and tasks, from its admission until it has left.

entering.py gets the seat. `GroupMember.running` then starts the tasks and waits for the group, and `take_leave` ends
the membership in order.
"""

import asyncio
import logging
import math
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Any

from p2pfl.consensus.actions import NO_SEAT
from p2pfl.consensus.ending import tell_end
from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.consensus.host_census import HostCensus
from p2pfl.consensus.host_list import HostList
from p2pfl.consensus.quorums import majority
from p2pfl.consensus.spread_sums import SpreadSumMember
from p2pfl.errors import JournalError, UserError
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.peer_protocol.calls.caller import GroupCaller
from p2pfl.peer_protocol.calls.commits import FOUNDER, Commits, loss_of_state
from p2pfl.peer_protocol.calls.departures import Departures
from p2pfl.peer_protocol.calls.grace import GRACE_SECONDS
from p2pfl.peer_protocol.calls.own_pace import WorkTimer
from p2pfl.peer_protocol.calls.planner import SumPlanner
from p2pfl.peer_protocol.calls.results import GroupState, LoopEnd, StepResult
from p2pfl.peer_protocol.calls.step_messages import AskLoop
from p2pfl.peer_protocol.member.admission import Admitter
from p2pfl.peer_protocol.member.archive import HolderEnd
from p2pfl.peer_protocol.member.consents import consent_exchange, place_in_group
from p2pfl.peer_protocol.member.forks import ForkWatch
from p2pfl.peer_protocol.member.index_table import IndexTable
from p2pfl.peer_protocol.member.indexes import IndexKeeper, OwnIndex
from p2pfl.peer_protocol.member.majority_advice import majority_advice
from p2pfl.peer_protocol.member.missed_end import START_ANY, EndSearch
from p2pfl.peer_protocol.member.returned_hosts import ReturnedHosts
from p2pfl.peer_protocol.member.runs import RESTORE, GroupSeat, ProgramEnd
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.peer_protocol.status.attendance import GroupAttendance, SeatedMember
from p2pfl.peer_protocol.status.counts import MeansCounted, means_counted, member_names
from p2pfl.peer_protocol.status.late_members import key_of_host, late_members
from p2pfl.peer_protocol.status.notices import LoopLeftAlone
from p2pfl.peer_protocol.status.roll_call import GroupRollCall
from p2pfl.peer_protocol.status.script import ScriptProgress
from p2pfl.sums.absences.late_sites import LateSites
from p2pfl.sums.masked.pledges import Pledges
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.text import joined

__all__ = ["GroupMember"]

log = logging.getLogger(__name__)

_GATHERING_SECONDS = 30.0  # the least for the listed hosts to start, before the first result
_LINGERING_SECONDS = 300.0  # the same for one that is still in another run, such as the fold before
_REGAINING = "this site gets it again once another host is started in this run"
_LEAVING_SECONDS = 5.0  # for each goodbye to be answered
_FOUNDING_SECONDS = 5.0  # for linked hosts to become voters; each takes a few round trips
_NEWS_SECONDS = 1.0  # for them to hear of that, since nobody answers the news of a commit
_HANDOVER_SECONDS = 120.0  # for the leader to take this member's vote; it may have to end a long step first


class GroupMember:
    """A node with a seat. It does all that the group needs of it, whether or not its program makes a call."""

    def __init__(
        self,
        site: GroupSite,
        hosts: HostList,
        admitter: Admitter,
        seat: GroupSeat,
        attendance: GroupAttendance,
        script: ScriptProgress,
        *,
        is_masked: bool,
    ) -> None:
        """Build the member's roles from the run's folder. Raises JournalError."""
        run = site.run
        self.site = site
        self.node = site.node
        self.hosts = hosts
        self.attendance = attendance
        self.script = script
        self.own: OwnIndex  # once it runs
        self.is_new = admitter.is_new
        """Whether this is the member's first start in the run."""
        self.program_end = run.program_end()
        """The point at which its program has ended before."""
        self.is_left_behind = False
        """Whether it has learned, amid a loop or a call, that the run has ended for good without it."""
        self.has_only_replayed = False
        """Whether it has left in order from a state in which the run had ended before."""
        self.label = admitter.label(seat)
        self.began = asyncio.get_running_loop().time()
        first = run.first_state(seat.run) if seat.seat == FOUNDER else GroupState()
        journal = run.journal(seat.run)
        self.commits = Commits(seat.run, seat.seat, journal, first, is_masked=is_masked)
        saved = self.commits.saved_state().results.values()
        if is_masked and any(result.call.is_sum and seat.seat in result.seats for result in saved):
            run.require_pledges()
        pledges = Pledges(run.journal_of_pledges(seat.run), site.minimums, is_endless=True, reads_given=False)
        departures = Departures(hosts, self.commits.consensus, FEWEST_MASKED if is_masked else 1, site.addresses)
        timer = WorkTimer(run.journal_of_pledges(seat.run))
        census = HostCensus(hosts, departures, run.journal(seat.run))
        exchange = consent_exchange(site, seat.run, self.commits.consensus, departures) if is_masked else None
        self._returned = ReturnedHosts(site, hosts, census, None if exchange is None else exchange.rule)
        self._returned.relist()
        planner = SumPlanner(self.commits, census, departures, exchange, str(site.folder or ""))
        self.caller = GroupCaller(self.commits, planner, departures, timer, pledges, site.minimums, str(run))
        self.caller.history.ended_at = 0 if self.program_end is None else self.program_end.version
        self.caller.steps.hear_patience(site.patience)
        departures.can_be_mended = not site.is_in_job
        self._place = place_in_group(site, self.commits.consensus)
        self._absent_hosts: Callable[[], list[str]] = list  # their addresses; `_gather` sets it
        self._admitter = admitter
        self._seat = seat
        self._end_search: EndSearch | None = None  # once it runs, unless it is in a job
        self._forks = ForkWatch(self.node, self.commits, str(run))
        self._has_told_of_finish = False
        self._tasks: list[asyncio.Task[None]] = []
        self.older_models = run.older_models(journal)
        if journal is not None and self.commits.lacks_state:
            if len(self.commits.consensus.seats) == 1:
                raise JournalError(f"{loss_of_state(journal)}; the run has no other site, so {RESTORE}")
            log.warning("%s; %s", loss_of_state(journal), _REGAINING)
            journal.damage.clear()
        run.report_damage()

    @property
    def state(self) -> GroupState:
        """The last committed state that this member has."""
        return self.commits.state

    @property
    def has_finished(self) -> bool:
        """Whether this member's program came to its end in the present state, before a restart."""
        end = self.program_end
        return end is not None and self.commits.is_current and end.version == self.state.version

    @property
    def ids(self) -> tuple[str, ...]:
        """The ids of this member and of those that are linked with it, by seat."""
        consensus = self.commits.consensus
        linked = {self.node.id, *(peer.id for peer in consensus.members())}
        return tuple(sorted(linked.intersection(consensus.seats), key=consensus.seats.__getitem__))

    def advice(self) -> str:
        """The end of a sentence about a wait, if its user may have to act; otherwise empty."""
        if self.commits.lacks_state:
            holders = self.names_of(self.commits.consensus.seats.keys() - self.ids)
            start = f"start {' or '.join(holders)}; " if holders else ""
            return f" (its folder has lost the last state; {start}if no host has it, {RESTORE})"
        if self._forks.is_outnumbered:
            return f" ({self._forks.difference})"
        if not self.commits.consensus.lacks_quorum:
            may_be_late = self._end_search is not None and self.state.version > 0 and self._is_stranded()
            return f" (too few sites are there; {START_ANY})" if may_be_late else ""
        if self._admitter.has_rival(self._seat):
            return (
                " (other hosts have another run of this name; if they have declared this one gone, delete its folder)"
            )
        voters = self.caller.departures.voters
        missing = voters.difference(self.ids)
        return majority_advice(self.site, self.hosts, voters, self.ids, self.names_of(missing) if missing else [])

    def names_of(self, ids: set[str]) -> list[str]:
        """The sorted names of these members, or their ids as long as this member has not begun to run."""
        seated = self.attendance.seated
        return sorted(ids if seated is None else member_names(ids, self.hosts, seated).values())

    def awaited_words(self, what: str) -> str:
        """Describe a call's wait for `what`. A follower names those that hold it up, as its leader has told it."""
        if self.caller.planner.awaited:
            return self.caller.planner.awaited
        if (objection := self.caller.objection) is not None:
            return objection.awaited
        seated = self.attendance.seated
        if seated is None or self.commits.consensus.leads:  # a leader reports its own wait for them
            return what + self.advice()
        held_for = seated.roll_call.roll.held_for
        if held_for:
            return held_for
        names = [self.node.peer(each).name for each in seated.roll_call.awaited if each != self.node.id]
        if names:
            return f"{joined(names)}, and so for {what}{self.advice()}"
        return self.caller.steps.words_for_hosts or what + self.advice()

    def counts_of(self, stage: int) -> MeansCounted | None:
        """The number of a stage's means that each member was in; None if the tally is that of another stage."""
        seated = self.attendance.seated
        if seated is None or self.state.tally.stage != stage:
            return None
        return means_counted(self.hosts, seated)

    # -- entering ----------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def running(self, own: OwnIndex, end_search: EndSearch | None) -> AsyncIterator[None]:
        """Take part while the block lasts. It begins once this member has heard the group."""
        self.own = own
        self._end_search = end_search
        node = self.node
        commits = self.commits
        caller = self.caller
        spreader = commits.consensus.spreader
        roles = [commits.consensus, commits.replica, commits.slicer, caller, caller.steps, caller.departures]
        roles.append(caller.steps.maker.missing)
        roll_call = GroupRollCall(node, commits, caller.steps)
        indexes = IndexKeeper(own, self.hosts, commits.consensus)
        roles += [spreader, SpreadSumMember(spreader, caller), roll_call, indexes, self._forks]
        self.site.step = lambda: commits.state.step + 1
        # The roles come before the announcement, so that a member which sees the seat finds their handlers.
        node.add(*roles)
        exchange = caller.planner.exchange
        try:
            if exchange is not None:
                exchange.open()
            await node.members.announce(seat=self._seat.seat if self._has_seat else None, run=self.label)
            self._start_tasks(roll_call)
            self._admitter.consensus = commits.consensus
            self.site.dialling.consensus = commits.consensus
            with node.waiting(lambda: f"a majority of the voters, and their leader{self.advice()}"):
                await self._hear_group()
            self.start(indexes.run())
            await self.site.dialling.remember_own()
            caller.enter()
            self.script.entered = self.state.newest_version
            node.notify_change()  # wakes `GroupCaller.report`, which tells the leader that this member has entered
            with node.waiting("the leader to commit this site's index"):  # the next step already waits for it
                # `IndexKeeper._look` ends this wait when it sets `is_settled`. A lost link may end it too.
                await self.until(lambda: indexes.is_settled or self._is_leaderless)
            yield
        finally:
            if exchange is not None:
                exchange.close()
            await self._stop()
            node.remove(*roles)
        await self.attendance.finish_telling()

    def _start_tasks(self, roll_call: GroupRollCall) -> None:
        """Start the work that goes on beside the program. `until` raises its errors, and `_stop` ends it."""
        commits = self.commits
        caller = self.caller
        self.start(commits.consensus.run(self.node))
        self.start(caller.steps.lead())
        self.start(caller.report())
        self.start(self._gather())
        seated = SeatedMember(commits, caller.departures, roll_call, lambda: bool(caller.steps.awaited_hosts()), caller)
        self.start(self.attendance.watch(seated))

        def find_late() -> dict[str, str]:
            return late_members(self.hosts, seated, self._absent_hosts())

        self.start(LateSites(self.node, self._place, find_late).watch())
        self.start(caller.timer.keep_saved())
        self.start(self._keep_older_models())
        self.start(self._raise_trouble())
        self.start(self._returned.watch(lambda: self.ids))
        self.start(self._forks.watch())
        self.start(self._watch_left_loops())
        end_search = self._end_search
        if end_search is not None:
            self.attendance.is_run_left = lambda: end_search.has_holder and commits.consensus.lacks_quorum
            self.start(end_search.follow_holders(commits, self._is_stranded, partial(self._take_end, end_search)))
        if not self._has_seat:
            self.start(self._take_seat_later())

    async def _keep_older_models(self) -> None:
        while self.older_models is not None:
            looked = self.node.changes
            await self.older_models.note(self.state)  # `Commits.catch_up` notifies of each new state
            await self.node.change(looked)

    async def _raise_trouble(self) -> None:
        """Fail with the site's trouble, so that `until` raises it in the program."""
        raise await self.site.trouble()

    async def _hear_group(self) -> None:
        """Wait for a leader. A member does without one if it has finished, or if the others have left meanwhile."""
        node = self.node
        commits = self.commits
        consensus = commits.consensus

        def is_member() -> bool:
            is_heard = self.caller.reporter.is_heard or (self.caller.departures.is_deserted and commits.is_current)
            return is_heard and (node.id in consensus.seats or not self._has_seat)

        def may_begin() -> bool:
            if self._forks.is_outnumbered:  # the program would take a model that the others have replaced
                return False
            return is_member() or (self.has_finished and consensus.lacks_quorum)

        # `Commits.catch_up` ends the first wait. The caller ends the later ones, when it sets `is_heard`.
        await wait_while(node, lambda: not commits.is_current, SETTLE_SECONDS)  # until its saved state is read
        if self.has_finished:
            await self._await_stayers()
            await wait_while(node, lambda: not is_member(), SETTLE_SECONDS)
        await self.until(may_begin)

    @property
    def _is_leaderless(self) -> bool:
        """Whether nobody can commit an index. A follower that has just started may lack links that its leader has."""
        consensus = self.commits.consensus
        return consensus.lacks_quorum and (consensus.leadership is None or consensus.leads or self.has_finished)

    async def _await_stayers(self) -> None:
        """Wait for the members that this one has left behind in a loop. Only they know whether it is unfinished."""

        def is_any_missing() -> bool:
            return self.has_finished and not self._former_stayers.issubset(self.ids)

        with self.node.waiting("the sites that were still in the loop when this one left it"):
            await self._wait_patiently(is_any_missing, GRACE_SECONDS)

    @property
    def _former_stayers(self) -> set[str]:
        """See `ProgramEnd.stayers`. `_take_end` clears them, once another site shows how the run has ended."""
        return set(() if self.program_end is None else self.program_end.stayers)

    async def _wait_patiently(self, condition: Callable[[], object], seconds: float) -> None:
        """Wait while a condition holds, for so long or for the group's patience, which may grow meanwhile."""
        clock = asyncio.get_running_loop().time
        began = clock()
        while condition():
            end = began + max(seconds, self.caller.steps.patience)
            if clock() >= end:
                return
            await change_by(self.node, self.node.changes, end)

    async def _gather(self) -> None:
        """Hold back the first result until all listed hosts are there, or until the group's patience is over."""
        steps = self.caller.steps
        planner = self.caller.planner
        departures = self.caller.departures
        hosts = self.hosts
        clock = asyncio.get_running_loop().time
        is_early = True

        def absent() -> list[str]:
            if self.state.version or not (planner.is_gathering or planner.needs_exact_list):
                return []
            there = {*self.ids, *departures.left, *filter(planner.is_excused, self.commits.consensus.seats)}
            # In the end the number of hosts decides, since one behind a firewall never answers at its listed address.
            if not is_early and len(there) >= hosts.size:
                return []
            dialling = () if departures.to_come else hosts.dialling
            settled = there.union(self.node.dismissed)
            awaited = (each for each in hosts.addresses if key_of_host(hosts, each) not in settled)
            return [each for each in awaited if each not in dialling]

        def missing() -> list[str]:
            return [f"{address} (in another run)" if address in hosts.elsewhere else address for address in absent()]

        def is_any_elsewhere() -> bool:
            return not self.state.version and bool(hosts.elsewhere)

        steps.awaited_hosts = missing
        self._absent_hosts = absent
        await wait_while(self.node, is_any_elsewhere, _LINGERING_SECONDS)
        began = clock()
        await asyncio.sleep(_GATHERING_SECONDS)
        is_early = False
        self.node.notify_change()  # wakes `StepLeader`, which may have held back the first result
        # `StepLeader.note` notifies of a patience that another member has set.
        while clock() < (end := began + (steps.patience or math.inf)):
            await change_by(self.node, self.node.changes, end)
        planner.is_gathering = False
        self.node.notify_change()

    def start(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a task as long as this member runs. `until` raises its error."""
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self.node.notify_change())  # so that `until` sees a task that has failed
        self._tasks.append(task)

    async def until(self, condition: Callable[[], bool], deadline: Callable[[], float] = lambda: math.inf) -> None:
        """Wait for a condition, which is checked after each change at the node, and at the deadline.

        Raises the error of a task without which it would never hold.
        """
        while not condition():
            for task in self._tasks:
                if task.cancelled():
                    raise UserError("the group was left during this call; await the call within `async with`")
                if task.done():
                    task.result()
            await change_by(self.node, self.node.changes, deadline())

    # -- an end that it has missed; see missed_end.py ----------------------------------------------------------------

    @property
    def _has_seat(self) -> bool:
        return self._seat.seat != NO_SEAT

    async def _take_seat_later(self) -> None:
        """Become a full member if the others return to the run, as for further rounds."""
        self._seat = await self._admitter.await_admission()
        self.commits.consensus.take_seat(self._seat.seat)
        await self.node.members.announce(seat=self._seat.seat)

    def _is_stranded(self) -> bool:
        """Whether too few members are there to go on, and this one does not know that the others have ended."""
        caller = self.caller
        if caller.steps.is_leaving or caller.departures.leaves_too_few(caller.departures.left):
            return False
        if self.has_finished and not self._former_stayers:
            return False
        if self.program_end is not None and not self.commits.is_current:  # its saved state is yet to be read
            return False
        return self.commits.consensus.lacks_quorum or len(self.ids) < caller.steps.members.fewest

    async def _take_end(self, end_search: EndSearch, holder: Peer, end: HolderEnd) -> None:
        """Act on a holder's end, whose last round this member has learned. Raises JournalError."""
        consensus = self.commits.consensus
        committed = consensus.committed
        if committed is None or not self.commits.is_current:
            return
        await self.own.take_from_end(IndexTable.parse(committed.indexes), end.index)
        left = {holder.id}
        if end.is_final and end.certificate.state == committed.state:
            program_end = ProgramEnd(self.state.version, dict(end.loops))
            await self.site.run.keep_program_end(program_end)
            await end_search.tell_kept()  # first, since the script may leave as soon as it goes on
            self.program_end = program_end
            self.caller.history.ended_at = program_end.version
            self.is_left_behind = self._may_call_in_vain(program_end)
            left = set()
            if self.is_left_behind:
                left = set(consensus.seats)
                self.caller.note_ended_loops(program_end.loops)
        if consensus.lacks_quorum:
            consensus.resign()  # a restarted founder takes itself for the leader, and so would not feel deserted
        self.caller.departures.note_missed_goodbyes(left)

    def _may_call_in_vain(self, end: ProgramEnd) -> bool:
        """Whether the script may be in a call that nobody will ever make, so that all others must count as gone.

        Any other script is now like one that has finished: it reads the run alone, or waits if it wants more rounds.
        """
        if self.script.stage is None:
            return self.script.entered is not None and not end.loops
        if self.caller.history.is_endless:  # only `finish` ends it, and the state tells of that
            return False
        loop = end.loops.get(self.script.stage)
        return loop is None or self.script.count <= loop.count

    # -- leaving -----------------------------------------------------------------------------------------------------

    async def finish_founding(self) -> None:
        """Let the linked hosts vote before the founder goes. They have chosen it, and would wait for it for ever."""
        if self._seat.seat != FOUNDER or self.state.version or not self.hosts.voters:
            return
        consensus = self.commits.consensus

        def is_any_outside() -> bool:
            voters = {} if consensus.committed is None else consensus.committed.voters
            listed = (peer.id for peer in self.hosts.voters if not self._admitter.is_elsewhere(peer.id))
            return any(each not in voters and each not in self.caller.departures.left for each in listed)

        # The consensus driver ends this wait when it commits new voters, and `Departures.conclude` when one leaves.
        await wait_while(self.node, is_any_outside, _FOUNDING_SECONDS)
        await asyncio.sleep(_NEWS_SECONDS)

    async def stay_for(self, others: Callable[[], Awaitable[None]], loops: dict[int, LoopEnd]) -> None:
        """Remain a full member until `others` returns, since one that restarts needs a majority to catch up.

        The program's end is saved first. From then on, this member can itself restart without the others.
        """
        await self._keep_program_end(loops, ())
        self.caller.has_made_last_call = True  # others may have further calls or rounds, as after its `break`
        self.node.notify_change()
        with self.node.waiting("the other sites to end this run"):
            await others()

    async def take_leave(self, loops: dict[int, LoopEnd]) -> None:
        """Finish a step that this member leads, hand on the last result, and give up the vote.

        `loops`: see ProgramEnd. The program's end is saved before the goodbye, so that a restart during it knows of
        that end. It is saved again afterwards, if the state has moved on meanwhile.
        """
        node = self.node
        steps = self.caller.steps
        departures = self.caller.departures
        self.attendance.look()  # the last step may have been the first one without a host
        self.script.has_left = True
        self.has_only_replayed = self.has_finished
        steps.is_leaving = True
        self._admitter.consensus = None
        node.notify_change()  # wakes `StepLeader`, which then sees `is_leaving`
        # `StepMembers.attempt` ends this wait when its step is over.
        await wait_while(node, lambda: steps.members.is_busy, _LEAVING_SECONDS)

        counts = self.counts_of(stage=0)  # of a program without a loop; `OpenLoop` tells those of each loop
        if counts is not None and not counts.is_complete:
            self.node.emit(counts)
        stayers = await self._stayers()
        if stayers:
            self.script.end_loop("break alone")
            if not self.has_finished:  # otherwise its script has only loaded the model again
                self._tell_of_finish()
        await self._keep_program_end(loops, stayers)
        # This goes on beside the goodbye below, so that it takes no further time.
        telling = None if self._end_search is None else node.spawn(self._end_search.tell_kept())
        consensus = self.commits.consensus
        nbytes = sum(len(result.content) for result in self.state.results.values())
        await tell_end(node, consensus, _LEAVING_SECONDS, nbytes, self.began)
        if departures.can_give_up_vote:
            with node.waiting("the leader to take this site's vote"):
                # The consensus driver ends this wait, when it learns of the change of voters.
                await wait_while(node, lambda: departures.can_give_up_vote, _HANDOVER_SECONDS)
            await tell_end(node, consensus, _LEAVING_SECONDS, nbytes, None)  # they may have only endorsed the change
        await self._keep_program_end(loops, stayers)
        if telling is not None:
            await telling

    async def _watch_left_loops(self) -> None:
        """Notice a mean of a loop that this member has left. Its script may wait in a later call for a long time."""
        while not self._has_told_of_finish:
            seen = self.state.newest_version
            await self.node.change()  # `Commits.catch_up` notifies of each new state
            newest = self.state.newest
            if newest is not None and newest.version > seen and self._is_mean_of_stayers(newest):
                self._tell_of_finish()

    def _is_mean_of_stayers(self, result: StepResult) -> bool:
        """Whether a result is the mean of a loop that this member has left, and in which others go on."""
        if result.call.operation != "round.average" or result.call.position.stage >= self.caller.position.stage:
            return False
        if result.version <= self.caller.seen_version:  # a member with the weight 0 gets means that lack its seat
            return False
        # A mean that was under way can still end after all have left, or after `finish`.
        return self.node.seat not in result.seats and self.caller.history.finish_of(result) is None

    def _tell_of_finish(self) -> None:
        if not self._has_told_of_finish:
            self._has_told_of_finish = True
            self.node.emit(LoopLeftAlone())

    async def _stayers(self) -> tuple[str, ...]:
        """Ask which members go on with the loop that this one has left by `break`; see `ProgramEnd.stayers`."""
        if self.script.stage is None or self.script.ending != "break":
            return ()
        stayers = self._former_stayers if self.has_finished else set()
        heard = {self.node.id}
        asking = self.node.ask_all(self.commits.consensus.members(), AskLoop(self.script.stage))
        with suppress(TimeoutError):
            async with asyncio.timeout(_LEAVING_SECONDS), asking as replies:
                async for peer, answer in replies:
                    heard.add(peer.id)
                    if answer.wants_rounds:
                        stayers.add(peer.id)
                    else:
                        stayers.discard(peer.id)
        # Without the word of a majority, the rest may go on. A late site must not take this end for that of the run.
        voters = self.caller.departures.voters
        unheard = voters - heard - self.caller.departures.left
        if not self.has_finished and len(unheard) >= majority(len(voters)):
            stayers |= unheard
        return tuple(sorted(stayers))

    async def _keep_program_end(self, loops: dict[int, LoopEnd], stayers: tuple[str, ...]) -> None:
        """Save where the program has ended. A disk fault is only a warning, since the program has its result."""
        program_end = ProgramEnd(self.state.version, loops, stayers)
        if not program_end.version or program_end == self.program_end:
            return
        self.program_end = program_end
        try:
            await self.site.run.keep_program_end(program_end)
        except JournalError as error:
            log.warning(
                "the next start needs a majority of the group to give the last result, and a late site must get it "
                "from another one: %s",
                error,
            )

    async def _stop(self) -> None:
        self.commits.consensus.adjourn()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        for task in self._tasks:
            if not task.cancelled():
                task.exception()  # a call has raised it, or the node has stopped
