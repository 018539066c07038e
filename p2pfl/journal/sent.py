"""Records what leaves this host, in sent.jsonl."""

import asyncio
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path

import msgspec

from p2pfl.errors import ConfigError
from p2pfl.journal.owned import make_owned_folder
from p2pfl.journal.sent_files import SENT, SentFile
from p2pfl.journal.sent_items import MAX_RECIPIENTS, SentItem, merge_sent
from p2pfl.wire.packet import Body
from p2pfl.wire.reveals import Reveals

__all__ = ["MAX_RECIPIENTS", "SENT", "SentItem", "SentLog", "kind_of", "merge_sent"]


def kind_of(body: Body) -> str:
    """Say in words what a message reveals. Empty for one that tells nothing of data."""
    if body.reveals is None:
        return f"message {body.tag}"
    empty = body.reveals in (Reveals.MIXED_MODEL, Reveals.UPDATE) and not (body.buffers or body.is_own)
    return "" if empty or body.reveals in (Reveals.NOTHING, Reveals.NODE) else body.reveals.value


class SentLog:
    """Writes a line for each message that tells something of data, before a node gives it to a link."""

    def __init__(self, *, simulated: bool = False) -> None:
        """`simulated`: nothing leaves, so one line for all recipients is enough, after their messages."""
        self._simulated = simulated
        self._digests: dict[str, bytes] = {}  # by recipient: the last ones
        self._pending: dict[tuple[int, str], SentItem] = {}
        self._file: SentFile | None = None

    @contextmanager
    def written_to(self, folder: Path, *, is_shared: bool = False) -> Iterator[None]:
        """Add lines to sent.jsonl of this folder during the block. Raises ConfigError.

        `is_shared`: the caller has not locked the folder; see SentFile.
        """
        try:
            make_owned_folder(folder)
            file = SentFile(folder, is_shared=is_shared)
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
            if self._file is not None:
                self._file.rotate_if_full()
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
        merge_sent(self._pending, line)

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
        """Gets each complete item, for a subclass that keeps totals."""
