"""A member times its own work, and tells each leader. So a late answer counts, and a new leader knows every pace."""

import asyncio
import logging

import msgspec

from p2pfl.errors import JournalError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.waits.lateness import FIRST_SECONDS, MemberPace, allowed_seconds
from p2pfl.peer_protocol.calls.identity import CallId

__all__ = ["WorkTimer"]

log = logging.getLogger(__name__)


class WorkTimer:
    """Measures the time from the end of one call to the next call."""

    def __init__(self, journal: Journal | None) -> None:
        self.timings = 0
        """The number of calls that this process has timed."""
        self.worked_seconds = 0.0
        """The last timing."""
        self._journal = journal
        self._clock = asyncio.get_running_loop().time
        self._work_began = self._clock()
        self._call_began = self._clock()
        self._before_join = 0.0  # seconds of work that belong to the next call with a tree
        self._was_overdue = False  # when the last call began
        kept = None if journal is None else journal.kept(JournalEntry.OWN_PACE)
        self._pace = MemberPace() if kept is None else msgspec.json.decode(str(kept["pace"]), type=MemberPace)
        self._saved = self._pace
        self._is_unsaved = asyncio.Event()

    @property
    def summary(self) -> MemberPace:
        return self._pace.summary

    def seconds(self, *, is_calling: bool) -> float:
        """The time since the open call began, or else the present work."""
        return self._clock() - (self._call_began if is_calling else self._work_began)

    def is_overdue(self, *, is_calling: bool) -> bool:
        """Whether the work before the open call, or else the present work, is long enough to be given up."""
        if is_calling:
            return self._was_overdue
        limits = (allowed_seconds(self._pace, call, 0) for call in self._pace.calls)
        return self.seconds(is_calling=False) >= min(limits, default=FIRST_SECONDS)

    def begin_work(self) -> None:
        self._work_began = self._clock()

    def begin_call(self, call: CallId) -> None:
        """Record the work up to a call. One that only opens or joins a loop says nothing about the training."""
        self._call_began = self._clock()
        self._was_overdue = self.is_overdue(is_calling=False)
        worked = self._before_join + self._call_began - self._work_began
        if call.operation == "join":  # as after a long evaluation at the end of a round
            self._before_join = worked
        if not call.is_step:
            return
        self.timings += 1
        self.worked_seconds = round(worked, 3)
        self._before_join = 0.0
        self._pace = self._pace.after(call.key, self.worked_seconds)
        if not self._pace.is_like(self._saved):
            self._is_unsaved.set()

    async def keep_saved(self) -> None:
        """Save each notable change, until this is cancelled."""
        while self._journal is not None:
            await self._is_unsaved.wait()
            self._is_unsaved.clear()
            pace = self._pace
            try:
                await self._journal.keep(JournalEntry.OWN_PACE, {"pace": msgspec.json.encode(pace).decode()})
                self._saved = pace
            except JournalError as error:  # the next call tries again, and a sum reports the disk
                log.info("this site's pace is not saved: %s", error)
