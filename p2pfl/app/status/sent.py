"""Records what has left this host, in sent.jsonl of the run folder."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from itertools import groupby, islice
from pathlib import Path

import msgspec

from p2pfl.app.course.run_files import SENT
from p2pfl.app.runs.run_folder import RunFolder
from p2pfl.app.site.readers import PrivacyAnswer
from p2pfl.app.status.status import SentItem
from p2pfl.app.terminal.words import counted, listed, size
from p2pfl.errors import ConfigError
from p2pfl.journal.json_lines import Lines
from p2pfl.journal.owned import make_owned_folder
from p2pfl.wire.packet import Body
from p2pfl.wire.reveals import Reveals

__all__ = ["SentRecord", "kind_of", "read_sent", "sent_totals"]

_NOUNS = {
    Reveals.COMMON_MODEL.value: "model",
    Reveals.OWN_MODEL.value: "model",
    Reveals.UPDATE.value: "update",
    Reveals.MASKED_UPDATE.value: "masked update",
    Reveals.METRICS.value: "evaluation",
    Reveals.DESCRIPTION.value: "description",
}
_LATEST, _PAGE, _NAMED, _MAX_RECIPIENTS = 20, 1000, 3, 10_000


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
        total.to = [*dict.fromkeys((*total.to, *item.to))][:_MAX_RECIPIENTS]
        total.recipients, total.bytes = len(total.to), total.bytes + item.bytes
        total.what = f"{total.kind}: the total of rounds {total.first_round} to {total.round}"
    return sorted(totals.values(), key=lambda each: each.time)


def kind_of(body: Body) -> str:
    """What a message reveals, in words. Empty for one that tells nothing of data."""
    if body.reveals is None:
        return f"message {body.tag}"
    empty = body.reveals in (Reveals.MIXED_MODEL, Reveals.UPDATE) and not body.buffers
    return "" if empty or body.reveals in (Reveals.NOTHING, Reveals.NODE) else body.reveals.value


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
            _merge(merged, line)
        yield from merged.values()


def _decoded(lines: Iterable[bytes]) -> Iterator[SentItem]:
    for line in lines:
        with suppress(msgspec.DecodeError):  # cut by a crash or a full disk
            yield msgspec.json.decode(line, type=SentTotal if b',"first_round":' in line else SentItem)


def _merge(items: dict[tuple[int, str], SentItem], line: SentItem) -> None:
    if (item := items.setdefault((line.round, line.what), line)) is not line:
        item.recipients += line.recipients
        item.bytes += line.bytes
        item.to += line.to[: _MAX_RECIPIENTS - len(item.to)]


def _brief(item: SentItem) -> SentItem:
    return msgspec.structs.replace(item, to=item.to[:_NAMED])


class SentRecord:
    """The messages that a node has given to its links. Only totals and the latest items stay in memory."""

    def __init__(self, *, simulated: bool = False) -> None:
        """`simulated`: nothing leaves, so one line for all recipients is enough, after their messages."""
        self._simulated = simulated
        self._digests: dict[str, bytes] = {}  # by recipient: the last ones
        self.latest: deque[SentItem] = deque(maxlen=_LATEST)
        self.count = 0
        self.since: float | None = None
        self._bytes = 0
        self._rounds: Counter[str] = Counter()  # by noun: the rounds in which such a thing left
        self._last: dict[str, int] = {}
        self._recipients: set[str] = set()
        self._pending: dict[tuple[int, str], SentItem] = {}
        self._file: Lines | None = None

    def open(self, folder: RunFolder) -> None:
        """Continue the record of a run folder, and add what was sent before there was one. Only the first counts."""
        if self._file is None:
            for item in _items(folder.path):
                self._count(item)
            self._file = folder.sent(_totals)
            if not self._simulated:
                self._write(self._pending.values())
            self.flush()

    @contextmanager
    def written_to(self, folder: Path) -> Iterator[None]:
        """Add lines to sent.jsonl of this folder during the block, for messages outside a run. Raises ConfigError."""
        try:
            make_owned_folder(folder)
            file = Lines(folder / SENT, "a")
        except OSError as error:
            raise ConfigError(f"{folder / SENT} cannot be written ({error.strerror}); use a folder of yours") from error
        before, self._file = self._file, file
        try:
            yield
        finally:
            self.flush()
            self._file = before
            file.close()

    def add(self, round: int, body: Body, to: Callable[[], str], epsilon: Callable[[], float | None]) -> None:
        """Record a message before it leaves. Equal messages in one turn of the event loop become one item."""
        if not (what := kind_of(body)):
            return
        name, first = to(), next(iter(self._pending.values()), None)
        if body.reveals is Reveals.DIGESTS:  # heartbeats repeat them
            if self._digests.get(name) == body.json:
                return
            self._digests[name] = body.json
        if first is None:
            asyncio.get_running_loop().call_soon(self.flush)
        known = self._pending.get((round, what))
        line = SentItem(
            time=time.time() if first is None else first.time,
            round=round,
            what=what,
            to=[name],
            bytes=body.bulk + len(body.json),
            epsilon=epsilon() if known is None else known.epsilon,
        )
        if not self._simulated:
            self._write([line])
        _merge(self._pending, line)

    def flush(self) -> None:
        """Count the new items."""
        if self._file is not None:
            if self._simulated:
                self._write(self._pending.values())
            for item in self._pending.values():
                self._count(item)
            self._pending.clear()

    def _write(self, items: Iterable[SentItem]) -> None:
        if self._file is not None and not self._file.closed:
            for item in items:
                self._file.add(msgspec.json.encode(item).decode())

    def _count(self, item: SentItem) -> None:
        self.latest.appendleft(_brief(item))
        total = item if isinstance(item, SentTotal) else None
        self.count += total.items if total else 1
        self.since = min(self.since or item.time, total.since if total else item.time)
        self._bytes += item.bytes
        if item.round and len(self._recipients) < _MAX_RECIPIENTS:  # before, nodes may have no seat and no name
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
        detail = f"To {'at least ' * (len(names) >= _MAX_RECIPIENTS)}{whom}, {size(self._bytes)}"
        if may_show_rows:
            return PrivacyAnswer(counted(self.count, "message"), f"{detail}. They may tell of single examples.")
        things = " and ".join(counted(count, noun) for noun, count in self._rounds.items())
        return PrivacyAnswer(things or counted(self.count, "message"), detail)
