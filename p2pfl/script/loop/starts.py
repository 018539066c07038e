"""A run is its name, its code and its arguments. This file compares each start of a script with the one before.

A finished run trains no more, so a start with another learning rate would succeed with the model of the old one. It is
stopped. An unfinished run takes the change, since that is how a script is mended.
"""

from __future__ import annotations

import logging
import re
import shlex
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from difflib import SequenceMatcher
from pathlib import Path

import msgspec

from p2pfl.bounds import ENDLESS
from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder
from p2pfl.journal.json_lines import object_of
from p2pfl.node.events import Note
from p2pfl.node.node import Node
from p2pfl.privacy.gate import Gate
from p2pfl.script.loop.sources import SourceFile, own_arguments, own_sources, source_at
from p2pfl.text import joined, some

__all__ = ["ScriptStarts", "endless_loop_in"]

log = logging.getLogger("p2pfl.events")
_FILE = "starts.json"
_KEPT_CHANGES = 100  # a service may be deployed anew every day, for years
_ONE_NUMBER = re.compile(r"(-\S+ |\S+=)?\d+")  # such as 40, --rounds 40 or rounds=40


@dataclass(frozen=True, slots=True)
class _LastStart:
    run: str
    """Its id, since a folder that is partly deleted may get another run."""
    arguments: list[str]
    sources: dict[str, SourceFile]
    counts: list[int] = field(default_factory=list)
    """Those of the script's loops, once the run has finished."""
    is_finished: bool = False
    changes: list[str] = field(default_factory=list)
    """A line for each change that the run has taken, the oldest first."""
    endless_loop: int = 0
    """The number of the loop without a count, from 1; 0 if the script has begun none."""


def endless_loop_in(home: Path) -> object:
    """See `_LastStart.endless_loop`. None if the file is missing or damaged."""
    return object_of(home / _FILE).get("endless_loop")


class ScriptStarts:
    """The starts of one run at one site. Its methods raise PolicyError."""

    def __init__(self, node: Node, run: str, home: Path, gate: Gate, *, can_grow: bool) -> None:
        """Read the files, which blocks. `can_grow`: whether a higher count continues a finished run here."""
        self._node = node
        self._run = run
        self._disk = Folder(home)
        self._gate = gate
        self._can_grow = can_grow
        self._counts: list[int] = []
        self._arguments = own_arguments()
        self._sources = own_sources()
        self._last = self._stored() or _LastStart(self._run, self._arguments, self._sources)
        for name, former in self._last.sources.items():  # the script may import some modules only later
            if name not in self._sources and (source := source_at(former.path)) is not None:
                self._sources[name] = source
        self._edited = [name for name, former in self._last.sources.items() if self._is_edited(name, former)]
        self._is_judged = False

    def _stored(self) -> _LastStart | None:
        content = self._disk.read(_FILE)
        try:
            last = None if content is None else msgspec.json.decode(content, type=_LastStart)
        except ValueError:
            log.warning("%s is damaged, so this start is not compared with the last one", self._disk.path / _FILE)
            return None
        return last if last is not None and last.run == self._run else None

    def _is_edited(self, name: str, former: SourceFile) -> bool:
        return name in self._sources and self._sources[name].digest != former.digest

    @property
    def _difference(self) -> str:
        """The words for what differs from the last start; empty if nothing does."""
        found = []
        if self._arguments != self._last.arguments:
            now, then = (shlex.join(each) or "none" for each in (self._arguments, self._last.arguments))
            found.append(f"the arguments are {now} in place of {then}")
        if self._edited:
            found.append(f"{some([Path(self._sources[name].path).name for name in self._edited])} has been edited")
        return joined(found)

    def enter(self) -> None:
        """Judge this start, unless a loop may yet show that it only asks for more rounds."""
        if not self._last.is_finished:
            self._take(is_finished=False)
        elif not (self._last.counts and self._can_grow):
            self._refuse_change()

    def begin_loop(self, count: int) -> None:
        """Call it before the loop gives a model."""
        number = len(self._counts)
        self._counts.append(count)
        is_endless = count == ENDLESS
        if is_endless != (self._last.endless_loop == number + 1):
            self._store(replace(self._last, endless_loop=number + 1 if is_endless else 0))
        if not self._last.is_finished:
            return
        former = self._last.counts[number] if number < len(self._last.counts) else 0
        if count > former and self._can_grow:
            if not (is_endless or self._raises_only(count, former)):  # an endless run takes every change
                self._refuse_change()
            self._is_judged = True  # the user has asked for the change, and needs no note
            self._take(is_finished=False)
        elif number + 1 >= len(self._last.counts):
            self._refuse_change()

    def leave(self, *, is_finished: bool) -> None:
        """Call it when the script has ended without an error."""
        if self._last.is_finished:
            self._refuse_change()
        if is_finished:
            self._sources = own_sources() | self._sources  # a file that was edited meanwhile counts as it was read
            self._take(is_finished=True)

    def _refuse_change(self) -> None:
        if self._difference and not self._is_judged:
            limit = "" if self._can_grow else " and gets no further rounds in this topology"
            cause = f"this run has finished{limit}, so it would only return its old results, but {self._difference}"
            self._gate.stop("changed_run", cause, "begin a new run with --run NAME at all sites")
            self._is_judged = True

    def _raises_only(self, count: int, former: int) -> bool:
        """Whether one number is all that differs. Then that number has raised the count."""
        steps = SequenceMatcher(a=self._last.arguments, b=self._arguments, autojunk=False).get_opcodes()
        changed = [(self._last.arguments[a:b], self._arguments[c:d]) for kind, a, b, c, d in steps if kind != "equal"]
        if len(changed) + len(self._edited) > 1:
            return False
        for name in self._edited:
            return self._sources[name].is_edit_of(self._last.sources[name], count, former)
        return all(_differ_in_one_number(before, after) for before, after in changed)

    def _take(self, *, is_finished: bool) -> None:
        changes = self._last.changes
        if difference := self._difference:
            changes = [*changes, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC: {difference}"][-_KEPT_CHANGES:]
            if not self._is_judged:
                self._node.emit(Note(f"this unfinished run goes on with a changed script: {difference}"))
        self._edited = []
        endless = self._last.endless_loop
        self._store(_LastStart(self._run, self._arguments, self._sources, self._counts, is_finished, changes, endless))

    def _store(self, last: _LastStart) -> None:
        self._last = last
        try:
            self._disk.store(_FILE, msgspec.json.encode(self._last), durable=False)
        except JournalError as error:  # a full disk does not end a run
            log.warning("%s, so the next start is not compared with this one", error)


def _differ_in_one_number(before: list[str], after: list[str]) -> bool:
    """Whether these arguments only give another whole number, or add or drop one with its option."""
    found = [_ONE_NUMBER.fullmatch(" ".join(each)) for each in (before, after) if each]
    return all(found) and len({each[1] for each in found if each}) == 1
