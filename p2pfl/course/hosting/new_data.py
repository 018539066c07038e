"""Reads the data of a site again whenever they change, while an endless course goes on."""

import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

from p2pfl.course.build import Setup
from p2pfl.course.hosting.changed_data import record_rows
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import OpenRun
from p2pfl.course.hosting.site_data import SiteData, terms_of
from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import hub_folder, is_common, names_function
from p2pfl.errors import JournalError, UserError, require
from p2pfl.host.monitoring.words import counted

__all__ = ["NewData"]

_LOOK_SECONDS = 5.0  # between two looks at the files; they are read once two looks find them the same
_CALL_SECONDS = 60.0  # between two calls of a function
_OF_LINES = (".csv", ".tsv", ".jsonl")


class _FileState(NamedTuple):
    """All that shows a change of a file or a folder."""

    digest: int  # of the names, sizes and times of its files
    changed_ns: int  # 0: there is no file
    whole: bool  # whether it is a text that ends with a line break


@dataclass(eq=False)
class NewData:
    """Watches the data of this host. `since_ns`: a time before they were first read."""

    setup: Setup
    seat: int
    site: SiteData
    vetting: PolicyCheck
    since_ns: int = field(default_factory=time.time_ns)
    kept: OpenRun = field(kw_only=True)

    def __post_init__(self) -> None:
        self._source = self.setup.config.data.source.replace("{seat}", str(self.seat))
        self._dataset = self.setup.dataset
        self._warned = False

    @asynccontextmanager
    async def watched(self) -> AsyncIterator[None]:
        """Give new data to the roles of the seat during the block, if the course is endless and p2pfl reads them."""
        setup = self.setup
        reads = not setup.has_external_model and not is_common(self._source)
        if not (setup.is_endless and reads and len(setup.dataset.train_indices)):
            yield
            return
        watching = asyncio.create_task(self._call() if names_function(self._source) else self._watch())
        try:
            yield
        finally:
            watching.cancel()

    async def _call(self) -> None:
        while True:
            await asyncio.sleep(_CALL_SECONDS)
            try:
                await self._adopt(await self._read())
            except (UserError, JournalError) as error:
                self._warn(error)

    async def _watch(self) -> None:
        path = await asyncio.to_thread(lambda: hub_folder(self._source) or Path(self._source).expanduser())
        seen = await asyncio.to_thread(_state_of, path)
        read, had_break = seen if seen.changed_ns < self.since_ns else None, seen.whole
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            before, seen = seen, await asyncio.to_thread(_state_of, path)
            if seen != before or seen == read:
                continue
            read = seen
            try:
                require(seen.whole or not had_break or not seen.changed_ns, "its last line is incomplete")
                newer = await self._read()
                if await asyncio.to_thread(_state_of, path) == seen:  # else a writer has come back
                    await self._adopt(newer)
            except (UserError, JournalError) as error:
                self._warn(error)

    async def _read(self) -> Setup | None:
        """The course with the present data; None if they are the same. Raises UserError, also for the policy."""
        try:
            newer = await asyncio.to_thread(self.site.reread, self.setup, self.seat, self.kept.folder.path)
        except UserError:
            raise
        except Exception as error:  # a reader may raise anything for a file that is being written
            raise UserError(f"{type(error).__name__}: {error}") from error
        if await asyncio.to_thread(_is_same, newer.dataset, self._dataset):
            return None
        self.vetting.check(terms_of(newer.config), await asyncio.to_thread(self.site.facts, newer, self.seat))
        return newer

    async def _adopt(self, newer: Setup | None) -> None:
        if newer is not None:
            await record_rows(self.kept, newer)
            self.setup.adopt(newer, self.seat)
            self._dataset, rows = newer.dataset, len(newer.shards.get(self.seat) or newer.dataset.test)
            use = "trains" if self.seat in newer.shards else "tests"
            self.site.display.line(f"{self._source} has changed; this node now {use} on {counted(rows, 'example')}")
            self.site.display.row("data", source=self._source, examples=rows)
        self._warned = False

    def _warn(self, error: UserError | JournalError) -> None:
        """Warn once, until the data can be used again."""
        if not self._warned:
            self._warned = True
            sentence = f"the new data of {self._source} cannot be used, so this node keeps the former ones: {error}"
            self.site.display.line(f"WARNING: {sentence}")
            self.site.display.row("warning", text=sentence)


def _state_of(path: Path) -> _FileState:
    found, whole = [], False
    for file in sorted(path.rglob("*")) if path.is_dir() else (path,):
        with suppress(OSError):  # it was deleted meanwhile
            stat = file.stat()
            found.append((stat.st_ctime_ns, stat.st_size, str(file)))
    with suppress(OSError):
        if path.suffix.lower() in _OF_LINES:
            with path.open("rb") as text:
                text.seek(-1, os.SEEK_END)
                whole = text.read() == b"\n"
    return _FileState(hash(tuple(found)), max(found, default=(0,))[0], whole)


def _is_same(one: Dataset, other: Dataset) -> bool:
    return one.x.equal(other.x) and one.y.equal(other.y) and one.train_indices.equal(other.train_indices)
