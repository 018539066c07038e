"""Recognises a call across rounds. There is no I/O here.

Within a round, a call without a name is known by its order. That fails across rounds: if a script pools the accuracy
in every tenth round, its first call is sometimes the accuracy and otherwise the loss. So the script's lines decide.
"""

from __future__ import annotations

import hashlib
import sys
from collections import defaultdict
from collections.abc import Hashable
from itertools import islice
from traceback import walk_stack
from typing import NamedTuple

from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.call_marks import CallMarks, marks_of
from p2pfl.group.calls.identity import NO_ROUND, CallId, Position
from p2pfl.group.calls.results import GroupState, StepResult

__all__ = ["RoundCalls", "SourceLine", "calling_line", "latest_result_of", "may_be_result_of"]

_DEPTH = 8  # frames; enough for the helper functions through which a script may call


class SourceLine(NamedTuple):
    """The place in a script that makes a call."""

    file: str
    origin: str
    """A hash of the function's bytecode, which has no names or constants, and the offset in it. Peers see this."""
    callers: tuple[int, ...]
    """Its line, and those through which that function was reached."""
    marks: CallMarks


def calling_line() -> SourceLine:
    """The place that has called the caller of this function."""
    frame = sys._getframe(2)
    code = frame.f_code
    function = hashlib.blake2b(b"%d %b" % (code.co_firstlineno, code.co_code), digest_size=6).hexdigest()
    callers = tuple(line for _, line in islice(walk_stack(frame), _DEPTH))
    return SourceLine(code.co_filename, f"{function}:{frame.f_lasti}", callers, marks_of(frame))


class RoundCalls:
    """Notices when the rounds of one loop make different calls of the same kind."""

    def __init__(self) -> None:
        self.unnamed_before: int | None = None
        """The number of unnamed calls in the round before; None unless the member has run all of it, and made any."""
        self.has_failed = False
        """Whether a call of this round has raised an error, after which the script may skip others."""
        self._made: dict[Hashable, list[Hashable]] = defaultdict(list)  # in this round, by kind
        self._usual: dict[Hashable, list[Hashable]] = {}  # the same, in the first round that had the kind
        self._irregular: set[Hashable] = set()  # kinds
        self._repeated: set[str] = set()  # the names that several calls of one round have had
        self._origins: set[str] = set()  # in this round
        self._callers: dict[str, Hashable] = {}  # by origin
        self._shared: set[str] = set()  # the origins that make several calls, as a helper function does

    def begin_round(self) -> None:
        for kind, made in self._made.items():
            if self._usual.setdefault(kind, made) != made:
                self._irregular.add(kind)
        self._made.clear()
        self._origins.clear()

    def note_move(self, old: Position, new: Position, unnamed: int) -> None:
        """Record a move to a round or to its mean. `unnamed`: the number of such calls in the old position's round."""
        is_orderly = old.round != NO_ROUND and old < new and new.round - old.round in (0, 1) and not self.has_failed
        if not new.place:
            self.unnamed_before = unnamed if is_orderly and unnamed and new.round != NO_ROUND else None
            self.has_failed = False

    def note(self, call: CallId, line: SourceLine) -> tuple[str, bool]:
        """Record a call. Returns its `origin` and `is_ambiguous`; see StepResult."""
        kind = _kind(call)
        made = self._made[kind]
        made.append((call.repeat, line))
        if self._usual.get(kind, made)[: len(made)] != made:
            self._irregular.add(kind)
        if line.origin in self._origins or self._callers.setdefault(line.origin, line.callers) != line.callers:
            self._shared.add(line.origin)
        self._origins.add(line.origin)
        if call.repeat:
            self._repeated.add(call.name)
        if call.name and call.name not in self._repeated:  # its name is enough
            return "", False
        return "" if line.origin in self._shared else line.origin, kind in self._irregular


def latest_result_of(call: GroupCall, state: GroupState) -> StepResult | None:
    """The latest result of this same call in any round; None if no result is known to be one."""
    alike = [each for each in state.results.values() if _kind(each.call) == _kind(call.id)]
    from_its_line = [each for each in alike if each.origin == call.origin]
    if from_its_line and all(each.origin for each in alike):
        return from_its_line[-1]
    in_its_place = state.results.get(call.id.key)
    if in_its_place is None or in_its_place.is_ambiguous or call.is_ambiguous:
        return None
    return None if _are_other_lines(in_its_place.origin, call.origin) else in_its_place


def may_be_result_of(call: GroupCall, result: StepResult) -> bool:
    """Whether a result of an earlier round may be one of this call, although `latest_result_of` cannot tell."""
    if _kind(result.call) != _kind(call.id) or result.call.position.round == call.id.position.round:
        return False
    return (call.is_ambiguous or result.is_ambiguous) and not _are_other_lines(result.origin, call.origin)


def _kind(call: CallId) -> Hashable:
    return call.scope, call.operation, call.layout


def _are_other_lines(first: str, second: str) -> bool:
    """Origins in different functions prove nothing, since the sites may run different scripts."""
    return first != second and first.partition(":")[0] == second.partition(":")[0]
