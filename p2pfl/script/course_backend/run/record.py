"""Stores a node's facts about the run of a script, beside the run folder of its course."""

import hashlib
import logging
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.bounds import ENDLESS
from p2pfl.course.hosting.joining.seats import stored_holders
from p2pfl.course.runs.script_folders import course_home
from p2pfl.errors import JournalError
from p2pfl.formats.door import upgraded
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.remedy import Remedy

__all__ = ["RunHome", "ScriptFacts", "digest_of", "homes_in", "upgrade_runs"]

log = logging.getLogger("p2pfl.events")
_FACTS = "script.json"
_FACTS_COPY = "script-copy.json"
_RESULT = "result-"  # The names of the files with the results of pooled calls begin so.


@dataclass(frozen=True, slots=True)
class ScriptFacts:
    """A node's knowledge of its run."""

    run: str = ""
    """Its id; empty until this node has a seat."""
    hub: str = ""
    """The id of the node in seat 0."""
    seat: int = 0
    holder: str = ""
    """The id of this node. A node of the user's own keeps it elsewhere, and may come with another one."""
    settings: dict[str, str] = field(default_factory=dict)
    """See `ScriptCourse.settings`."""
    name: str | None = None
    """At the hub and at an edge server: the name that the scripts have given to the run."""
    rounds: int | None = None
    """Those of the course, once the scripts have reached their loops."""
    end: int | None = None
    """The rounds after which a script has ended the loop."""
    has_left: bool = False
    """Whether this node has done its part to the end."""
    members: tuple[str, ...] = ()
    """In gossip: the id in each seat, or an empty text, as the hub has told them. Only these get the run's end."""
    owed: tuple[int, ...] = ()
    """At a server that has left: the seats of the sites that it has not seen end with the final model."""
    folderless: tuple[str, ...] = ()
    """At a server: the ids of the sites that have no folder, and so cannot return after a restart."""
    size: int = 0
    """On a star that can grow: the number of its indexes."""
    outside: tuple[int, ...] = ()
    """There, the seats for which nobody waits; see roster.py."""
    names: dict[int, str] = field(default_factory=dict)
    """The names that nodes have given themselves, by seat, as the hub has told them. All differ."""
    lacks_final_model: bool = False
    """Whether the run has ended without this site, and has left it only its own last model."""
    has_promises: bool = False
    """Whether this site has written sums.json, so that the loss of that file does not pass for a new run."""

    @property
    def has_no_count(self) -> bool:
        return self.rounds == ENDLESS

    @property
    def is_endless(self) -> bool:
        """Whether the loop has no count, and no script has finished it. Sites may then stop and return at any time."""
        return self.has_no_count and self.end is None

    @property
    def has_open_count(self) -> bool:
        """Whether the loop has a count, and this node knows of no end."""
        return self.rounds not in (None, ENDLESS) and self.end is None and not self.has_left

    @property
    def is_done(self) -> bool:
        """Whether a server has no reason to start again."""
        return self.has_left and not self.owed


class RunHome:
    """The folder of one run. Its files are small, and each is written before anything depends on it.

    A run goes on while its disk is full. Its facts and results then live in memory, as its rounds do.
    """

    def __init__(self, path: Path, on_unsaved: Callable[[JournalError], None] | None = None) -> None:
        """Raises JournalError, as all methods do. `on_unsaved`: gets the first failure on a full disk instead."""
        self.path = path
        self.disk = Folder(path)
        self._on_unsaved = on_unsaved
        self._unsaved: dict[str, bytes] = {}
        self.facts = self._stored_facts() or ScriptFacts()

    def _stored_facts(self) -> ScriptFacts | None:
        """The facts, which are restored from their copy if their file is missing or damaged."""
        with suppress(JournalError):
            if (facts := self.read(_FACTS, ScriptFacts)) is not None:
                return facts
        copy = self.read(_FACTS_COPY, ScriptFacts)
        if copy is None:
            return self.read(_FACTS, ScriptFacts)  # This raises for damage, which must not pass for a new run.
        log.warning("%s is missing or damaged, so its copy replaces it", self.path / _FACTS)
        self.disk.store(_FACTS, msgspec.json.encode(copy))
        return copy

    def _store(self, name: str, content: bytes) -> None:
        self.disk.store(name, content)
        if name == _FACTS:
            self.disk.store(_FACTS_COPY, content)

    def update(self, **changes: Any) -> None:
        facts = replace(self.facts, **changes)
        if facts == self.facts:
            return
        content = msgspec.json.encode(facts)
        # A node that forgot its seat would lock itself out of the run, and a hub all others.
        with self._kept_if_unsaved(_FACTS, content) if self.facts.run else nullcontext():
            self._store(_FACTS, content)
        self.facts = facts

    @contextmanager
    def _kept_if_unsaved(self, name: str, content: bytes) -> Iterator[None]:
        try:
            yield
        except JournalError as error:
            if self._on_unsaved is None or not error.disk:
                raise
            if not self._unsaved:
                self._on_unsaved(error)
            self._unsaved[name] = content
        else:
            self._unsaved.pop(name, None)

    @property
    def is_saved(self) -> bool:
        return not self._unsaved

    def save_again(self) -> bool:
        """Write what the disk has refused, and in any case the facts. Returns whether it has taken all."""
        self._unsaved[_FACTS] = msgspec.json.encode(self.facts)
        # The facts come last, since they may say that the run has finished, and so that all its results are there.
        for name in sorted(self._unsaved, key=_FACTS.__eq__):
            try:
                self._store(name, self._unsaved[name])
            except JournalError as error:
                if not error.disk:
                    raise
                return False
            del self._unsaved[name]
        return True

    def holders(self) -> dict[int, str]:
        """The ids of the nodes that have got seats, as far as this one knows them. The hub has given them itself."""
        if self.facts.seat == 0:
            return stored_holders(Journal(self.disk, self.facts.run)) | {0: self.facts.hub}
        return {seat: holder for seat, holder in enumerate(self.facts.members) if holder} | {0: self.facts.hub}

    def former_seat(self) -> int | None:
        """This node's seat in the run that it has had last. A damaged one must not block a new run."""
        homes = homes_in(self.path.parent.parent)
        with suppress(JournalError):
            return RunHome(homes[0]).facts.seat if homes else None
        return None

    def make_latest(self) -> None:
        """Put this run first in `homes_in`, also if it is older than others."""
        os.utime(self.path / _FACTS)

    def read[KeptT](self, name: str, kind: type[KeptT]) -> KeptT | None:
        """A stored value; None if there is none. A damaged result is deleted, since the adder can give it again."""
        content = self._unsaved.get(name) or self.disk.read(name)
        try:
            return None if content is None else msgspec.json.decode(content, type=kind)
        except ValueError as error:
            if name.startswith(_RESULT):
                log.warning("%s is damaged, so the run goes on without it", self.path / name)
                (self.path / name).unlink(missing_ok=True)
                return None
            cure = t"restore it from a backup, or give all sites another {Remedy('run')}"
            raise JournalError(f"{self.path / name} is damaged ({error})", remedy=cure) from error

    async def write(self, name: str, value: object) -> None:
        """Write a value that must be on the disk before the caller goes on."""
        await self.disk.write(name, msgspec.json.encode(value))

    async def keep(self, name: str, value: object) -> None:
        """`write`, for a value that may live in memory while the disk is full."""
        content = msgspec.json.encode(value)
        with self._kept_if_unsaved(name, content):
            await self.disk.write(name, content)


def homes_in(folder: Path) -> list[Path]:
    """The folders of a node's runs, the latest first."""
    files = course_home(folder, "").parent.glob(f"*/{_FACTS}")
    return [file.parent for file in sorted(files, key=lambda file: file.stat().st_mtime, reverse=True)]


def upgrade_runs(folder: Path) -> None:
    """Bring all runs of a node to the newest format, since it answers for finished ones too. Raises JournalError."""
    upgraded(folder).save()
    for home in reversed(homes_in(folder)):  # The oldest comes first, so that rewritten facts keep their order.
        upgraded(home).save()


def digest_of(*values: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(values), digest_size=12).hexdigest()
