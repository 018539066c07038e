"""Judges each start of a script by the one before, so that an old model never passes for a new one.

A finished run trains no more, and nobody can list all that a script may have read anew. So it returns its results only
to the same script after a kill or a failure, which a scheduler may have restarted. An unfinished run takes any change,
since that is how a script is mended.
"""

import logging
import re
import shlex
import sys
from collections.abc import Callable
from dataclasses import replace
from datetime import UTC, datetime
from difflib import SequenceMatcher
from pathlib import Path
from typing import Any

from p2pfl.bounds import ENDLESS
from p2pfl.node.events import Note
from p2pfl.privacy.gate import Gate
from p2pfl.script.loop.last_start import STARTS_FILE, LastStart, note_own_run, own_runs
from p2pfl.script.loop.sources import SourceFile, own_arguments, own_sources, source_at
from p2pfl.text import joined, some

__all__ = ["ScriptStarts"]

log = logging.getLogger("p2pfl.events")
_KEPT_CHANGES = 100  # a service may be deployed anew every day, for years
_ONE_NUMBER = re.compile(r"(-\S+ |\S+=)?\d+")  # such as 40, --rounds 40 or rounds=40
_NEW_RUN = 'begin a new run, with another name in --run NAME or run="NAME" at all sites'


class ScriptStarts:
    """The starts of one run at one site. Its methods raise PolicyError.

    Their order is `enter`, then for each loop `begin_loop`, `open_loop` and `end_loop`, and then `leave`.
    """

    def __init__(self, run: str, home: Path, gate: Gate, tell: Callable[[Note], None]) -> None:
        """Read the files, which blocks."""
        self.is_stopped_at_end = False
        """Whether the script was stopped behind the same loops that the last start had, and so knows the whole run."""
        self._home = home.resolve()
        self._gate = gate
        self._tell = tell
        self._counts: list[int] = []
        self._arguments = own_arguments()
        self._sources = own_sources()
        self._last = self._stored(run) or LastStart(run, self._arguments, self._sources)
        for name, former in self._last.sources.items():  # the script may import some modules only later
            if name not in self._sources and (source := source_at(former.path)) is not None:
                self._sources[name] = source
        self._edited = [name for name, former in self._last.sources.items() if self._is_edited(name, former)]
        # No scheduler restarts a notebook or a prompt. Their edits cannot be seen, and their normal end may be a kill.
        is_interactive = hasattr(sys, "ps1")
        self._is_second = self._last.has_ended or self._home in own_runs or is_interactive
        self._has_grown = False  # whether a finished run has got a higher count
        self._is_taken = False  # whether the stored start is this one

    def _stored(self, run: str) -> LastStart | None:
        try:
            last = LastStart.stored_in(self._home)
        except ValueError:
            log.warning("%s is damaged, so this start is not compared with the last one", self._home / STARTS_FILE)
            return None
        return last if last is not None and last.run == run else None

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
        """Judge this start, unless only a loop can show whether it will train."""
        if not self._last.is_finished and self._last.rounds is None:
            self._take_change()
        elif not self._last.counts:
            self._take_repeat()

    def begin_loop(self, count: int) -> None:
        """Call it before the other sites learn of the loop's count."""
        note_own_run(self._home)
        number = len(self._counts)
        self._counts.append(count)
        is_endless = count == ENDLESS
        if is_endless != (self._last.endless_loop == number + 1):
            self._store(endless_loop=number + 1 if is_endless else 0)
        former = self._last.counts[number] if number < len(self._last.counts) else 0
        if self._last.is_finished and count > former:
            # An endless run takes every change.
            if self._difference and not (is_endless or self._raises_only(count, former)):
                cause = f"this run has finished, and can only get a higher count, but {self._difference}"
                self._gate.stop("changed_run", cause, _NEW_RUN)
            self._has_grown = True

    def open_loop(self, first: int | None, rounds: int) -> None:
        """Call it before the script gets a model. `first`: its first round, if any. `rounds`: those in that model."""
        last = self._last
        number = len(self._counts)
        if first is None and number < len(last.counts):  # the script is on its way to a later loop
            return
        if last.is_finished:  # a restart may repeat the last round, which changes no model
            is_repeat = first is None or first < (last.rounds or 0)
        else:  # the script may have left by `break`; if it has missed rounds instead, the model is new to it
            is_repeat = first is None and rounds == last.rounds
        if is_repeat and number <= len(last.counts) and not self._has_grown:
            self._take_repeat()
        else:
            self._take_change()
            self._store(counts=self._counts + last.counts[number:])

    def end_loop(self, rounds: int, *, is_over: bool) -> None:
        """Call it however the script leaves a loop, since a kill may follow. `is_over`: by its count or `finish`."""
        if self._is_taken and len(self._counts) == len(self._last.counts):
            self._sources = own_sources() | self._sources  # a file that was edited meanwhile counts as it was read
            self._store(sources=self._sources, rounds=rounds, is_finished=self._last.is_finished or is_over)

    def leave(self, *, is_finished: bool) -> None:
        """Call it when the script has left the group without an error."""
        if self._last.is_finished and not self._is_taken:
            self._take_repeat()
        if is_finished:
            note_own_run(self._home)
            self._sources = own_sources() | self._sources
            self._take()
            self._store(counts=[*self._counts], is_finished=True)

    def _take_repeat(self) -> None:
        """Let this start have the old results, if it only resumes the last one, or its user has asked for them."""
        if self._is_second or self._difference:
            cause = "this run has finished, so this start would train nothing, and only load the old results"
            if self._difference:
                cause = f"{cause}, although {self._difference}"
            self.is_stopped_at_end = self._counts == self._last.counts
            self._gate.stop("changed_run", cause, _NEW_RUN)
            self.is_stopped_at_end = False
        self._take()

    def _raises_only(self, count: int, former: int) -> bool:
        """Whether one number is all that differs. Then that number has raised the count."""
        steps = SequenceMatcher(a=self._last.arguments, b=self._arguments, autojunk=False).get_opcodes()
        changed = [(self._last.arguments[a:b], self._arguments[c:d]) for kind, a, b, c, d in steps if kind != "equal"]
        if len(changed) + len(self._edited) > 1:
            return False
        for name in self._edited:
            return self._sources[name].is_edit_of(self._last.sources[name], count, former)
        return all(_differ_in_one_number(before, after) for before, after in changed)

    def _take_change(self) -> None:
        """Let this start go on with the run, which is then unfinished."""
        if self._difference and not self._has_grown:  # the user has asked for a higher count, and needs no note
            self._tell(Note(f"this unfinished run goes on with a changed script: {self._difference}"))
        self._is_second = False
        self._last = replace(self._last, rounds=None, is_finished=False, has_ended=False)
        self._take()

    def _take(self) -> None:
        changes = self._last.changes
        if difference := self._difference:
            changes = [*changes, f"{datetime.now(UTC):%Y-%m-%d %H:%M} UTC: {difference}"][-_KEPT_CHANGES:]
        self._edited = []
        self._is_taken = True
        self._store(arguments=self._arguments, sources=self._sources, changes=changes)

    def _store(self, **changes: Any) -> None:
        self._last = replace(self._last, **changes)
        self._last.store(self._home)


def _differ_in_one_number(before: list[str], after: list[str]) -> bool:
    """Whether these arguments only give another whole number, or add or drop one with its option."""
    found = [_ONE_NUMBER.fullmatch(" ".join(each)) for each in (before, after) if each]
    return all(found) and len({each[1] for each in found if each}) == 1
