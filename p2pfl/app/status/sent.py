"""Counts and reads what has left this host, as sent.jsonl of the run folder records it."""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import groupby, islice
from pathlib import Path

import msgspec

from p2pfl.app.runs.run_folder import RunFolder
from p2pfl.host.status.status import PrivacyAnswer
from p2pfl.host.status.words import counted, listed, size
from p2pfl.journal.sent import MAX_RECIPIENTS, SENT, SentItem, SentLog, merge_sent
from p2pfl.wire.reveals import Reveals

__all__ = ["SentRecord", "read_sent", "sent_totals"]

_NOUNS = {
    Reveals.COMMON_MODEL.value: "model",
    Reveals.OWN_MODEL.value: "model",
    Reveals.UPDATE.value: "update",
    Reveals.MASKED_UPDATE.value: "masked update",
    Reveals.METRICS.value: "evaluation",
    Reveals.DESCRIPTION.value: "description",
}
_LATEST, _PAGE, _NAMED = 20, 1000, 3


class SentTotal(SentItem, kw_only=True):
    """The sum of the older items of one kind in an endless course. `time` and `round` are those of the last one."""

    kind: str
    since: float
    first_round: int
    rounds: int
    items: int


def sent_totals(folder: Path) -> list[SentTotal]:
    """All that has left in a run, as one total for each kind."""
    return _by_kind(_items(folder))


def _totals(content: bytes) -> bytes:
    """Lines of sent.jsonl as one total for each kind."""
    return b"".join(msgspec.json.encode(each) + b"\n" for each in _by_kind(_merged(content.splitlines())))


def _by_kind(items: Iterable[SentItem]) -> list[SentTotal]:
    """A total keeps all recipients, up to 10,000."""
    totals: dict[str, SentTotal] = {}
    for item in items:
        if isinstance(item, SentTotal):
            totals[item.kind] = item
            continue
        if (total := totals.get(item.what)) is None:
            total = totals[item.what] = SentTotal(
                time=0, round=-1, what="", to=[], bytes=0, kind=item.what, since=item.time, first_round=item.round,
                rounds=0, items=0,
            )  # fmt: skip
        total.rounds += item.round != total.round
        total.time, total.round, total.items = item.time, item.round, total.items + 1
        total.to = [*dict.fromkeys((*total.to, *item.to))][:MAX_RECIPIENTS]
        total.recipients, total.bytes = len(total.to), total.bytes + item.bytes
        total.what = f"{total.kind}: the total of rounds {total.first_round} to {total.round}"
    return sorted(totals.values(), key=lambda each: each.time)


def read_sent(folder: Path, skip: int = 0) -> list[SentItem]:
    """Up to 1,000 items of a run, newest first, without the newest `skip`."""
    last = max(0, sum(1 for _ in _items(folder)) - skip)
    return [_brief(item) for item in islice(_items(folder), max(0, last - _PAGE), last)][::-1]


def _items(folder: Path) -> Iterator[SentItem]:
    """The items of a run."""
    with suppress(FileNotFoundError), (folder / SENT).open("rb") as lines:
        yield from _merged(lines)


def _merged(lines: Iterable[bytes]) -> Iterator[SentItem]:
    """The items in these lines. Lines about equal messages that left together become one item."""
    for _, together in groupby(_decoded(lines), lambda line: line.time):
        merged: dict[tuple[int, str], SentItem] = {}
        for line in together:
            merge_sent(merged, line)
        yield from merged.values()


def _decoded(lines: Iterable[bytes]) -> Iterator[SentItem]:
    for line in lines:
        with suppress(msgspec.DecodeError):  # cut by a crash or a full disk
            yield msgspec.json.decode(line, type=SentTotal if b',"first_round":' in line else SentItem)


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
        self._last: dict[str, int] = {}
        self._recipients: set[str] = set()

    def open(self, folder: RunFolder) -> None:
        """Continue the record of a run folder, and add what was sent before there was one. Only the first counts."""
        if self._file is None:
            for item in _items(folder.path):
                self._count(item)
            self._file = folder.sent(_totals)
            if not self._simulated:
                self._write(self._pending.values())
            self.flush()

    def _count(self, item: SentItem) -> None:
        self.latest.appendleft(_brief(item))
        total = item if isinstance(item, SentTotal) else None
        self.count += total.items if total else 1
        self.since = min(self.since or item.time, total.since if total else item.time)
        self._bytes += item.bytes
        if item.round and len(self._recipients) < MAX_RECIPIENTS:  # before, nodes may have no seat and no name
            self._recipients.update(item.to)
        if (noun := _NOUNS.get(total.kind if total else item.what)) and self._last.get(noun) != item.round:
            self._last[noun] = item.round
            self._rounds[noun] += total.rounds if total else 1

    def answer(self, *, may_show_rows: bool) -> PrivacyAnswer:
        """The summary. `may_show_rows`: whether the algorithm may send more than models, metrics and noisy sums."""
        if not self.count:
            return PrivacyAnswer("No model yet")
        names = self._recipients or {name for item in self.latest for name in item.to}
        whom = listed(sorted(names)) if len(names) <= _NAMED else counted(len(names), "node")
        detail = f"To {'at least ' * (len(names) >= MAX_RECIPIENTS)}{whom}, {size(self._bytes)}"
        if may_show_rows:
            return PrivacyAnswer(counted(self.count, "message"), f"{detail}. They may tell of single examples.")
        things = " and ".join(counted(count, noun) for noun, count in self._rounds.items())
        return PrivacyAnswer(things or counted(self.count, "message"), detail)
