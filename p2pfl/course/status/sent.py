"""Counts and reads what has left this host, as sent.jsonl of the run folder records it."""

from collections import Counter, deque
from pathlib import Path

import msgspec

from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.runs.script_folders import is_course_run
from p2pfl.host.monitoring.status import PrivacyAnswer
from p2pfl.host.monitoring.words import counted, listed, size
from p2pfl.journal import sent_files
from p2pfl.journal.sent import SentLog
from p2pfl.journal.sent_files import newest_sent, summarised_sent
from p2pfl.journal.sent_items import MAX_RECIPIENTS, SentItem, SentTotal
from p2pfl.wire.reveals import Reveals

__all__ = ["SentRecord", "read_sent", "sent_totals"]

_NOUNS = {
    Reveals.COMMON_MODEL.value: "model",
    Reveals.OWN_MODEL.value: "model",
    Reveals.FIRST_MODEL.value: "first model",
    Reveals.UPDATE.value: "update",
    Reveals.MASKED_UPDATE.value: "masked update",
    Reveals.METRICS.value: "evaluation",
    Reveals.DESCRIPTION.value: "description",
}
_SUMS = {Reveals.MASKED_SUMS.value: "masked sums", Reveals.PLAIN_SUMS.value: "sums"}  # a round may have several
_BEFORE_SEAT = (Reveals.COURSE.value, Reveals.FIRST_MODEL.value)  # a node that returns gets these under its id
_LATEST, _PAGE, _NAMED = 20, 1000, 3


def read_sent(folder: Path, skip: int = 0) -> list[SentItem]:
    """Up to 1,000 items of a run, newest first, without the newest `skip`."""
    if not is_course_run(folder):
        return [_brief(item) for item in newest_sent(folder, _PAGE, skip)]
    items = [item for each in _recording(folder) for item in newest_sent(each, skip + _PAGE)]
    return [_brief(item) for item in sorted(items, key=lambda item: -item.time)[skip : skip + _PAGE]]


def sent_totals(folder: Path) -> list[SentTotal]:
    """All that has left in a run, as one total for each kind."""
    return sent_files.sent_totals(*_recording(folder))


def _recording(folder: Path) -> list[Path]:
    """A script also sends before and after its course, and records that one folder up."""
    return [folder.absolute().parent, folder] if is_course_run(folder) else [folder]


def _brief(item: SentItem) -> SentItem:
    return msgspec.structs.replace(item, to=item.to[:_NAMED])


class SentRecord(SentLog):
    """The messages that a node has given to its links. Only totals and the latest items stay in memory."""

    def __init__(self, *, simulated: bool = False) -> None:
        super().__init__(simulated=simulated)
        self.latest: deque[SentItem] = deque(maxlen=_LATEST)
        self.count = 0
        self.since: float | None = None
        self._bytes = 0
        self._rounds: Counter[str] = Counter()  # by noun: the rounds in which such a thing left
        self._sums: set[str] = set()
        self._last: dict[str, int] = {}
        self._recipients: set[str] = set()

    def open(self, folder: RunFolder) -> None:
        """Continue the record of a run folder, and add what was sent before there was one. Only the first counts."""
        if self._file is None:
            self._file = folder.sent()
            self.recall(folder.path)
            if self.count:  # the latest ones may lie in an earlier file, of which only totals were read
                self.latest = deque(map(_brief, newest_sent(folder.path, _LATEST)), maxlen=_LATEST)
            if not self._simulated:
                self._write(self._pending.values())
            self.flush()

    def recall(self, folder: Path) -> None:
        """Count what earlier starts have recorded there."""
        for item in summarised_sent(folder):
            self._count(item)

    def _count(self, item: SentItem) -> None:
        self.latest.appendleft(_brief(item))
        total = item if isinstance(item, SentTotal) else None
        self.count += total.items if total else 1
        self.since = min(self.since or item.time, total.since if total else item.time)
        self._bytes += item.bytes
        kind = total.kind if total else item.what
        is_named = item.round and kind not in _BEFORE_SEAT  # before round 1, nodes may have no seat and no name
        if is_named and len(self._recipients) < MAX_RECIPIENTS:
            self._recipients.update(item.to)
        if kind in _SUMS:
            self._sums.add(_SUMS[kind])
        if (noun := _NOUNS.get(kind)) and self._last.get(noun) != item.round:
            self._last[noun] = item.round
            self._rounds[noun] += total.rounds if total else 1

    def answer(self, *, may_show_rows: bool) -> PrivacyAnswer:
        """The summary. `may_show_rows`: whether the algorithm may send more than models, metrics and noisy sums."""
        if not self.count:
            return PrivacyAnswer("No model yet")
        names = self._recipients or {name for item in self.latest for name in item.to}
        whom = listed(sorted(names)) if len(names) <= _NAMED else counted(len(names), "node")
        detail = f"To {'at least ' * (len(names) >= MAX_RECIPIENTS)}{whom}, {size(self._bytes)}"
        if not self._simulated:  # the record cannot know how much of a message a broken link has carried
            detail += " if each repeated attempt counts in full"
        if may_show_rows:
            return PrivacyAnswer(counted(self.count, "message"), f"{detail}. They may tell of single examples.")
        if not self._rounds:
            return PrivacyAnswer(counted(self.count, "message"), detail)
        things = [counted(count, noun) for noun, count in self._rounds.items()] + sorted(self._sums)
        return PrivacyAnswer(listed(things, len(things)), detail)
