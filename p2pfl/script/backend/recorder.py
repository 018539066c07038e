"""Puts the results that a member's program gets into the history of its run."""

from __future__ import annotations

import math
import re
from collections import Counter
from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.bounds import ENDLESS
from p2pfl.group.calls.identity import CallId
from p2pfl.group.calls.lineage import Lineage, is_replaced, stamp_of
from p2pfl.group.calls.results import StepResult
from p2pfl.group.calls.tally import MeanTally
from p2pfl.group.member.member import GroupMember
from p2pfl.group.status.counts import member_names
from p2pfl.group.status.curves import PooledCurves
from p2pfl.group.status.history_file import HistoryFile, HistoryReader
from p2pfl.group.status.pooled import MEAN, MissedMeans, PooledHistory, PooledResult
from p2pfl.modules.torch_metrics import is_metric_state
from p2pfl.node.events import Trouble
from p2pfl.node.node import Node
from p2pfl.sums.trees.layout import TreeLayout, values_of
from p2pfl.sums.vectors import Vector
from p2pfl.text import plain

__all__ = ["HistoryIncomplete", "HistoryRecorder", "NumberNames", "ResultsReplaced", "numbers_in"]

_MOST_NUMBERS = 128  # of one call; enough for a metric of each of 100 classes. More are a model.
_LONGEST_NAME = 200
_BARE = "the value"  # as `walk` names a leaf that is the whole tree
_NESTED = re.compile(r".[.\[]")


@dataclass(frozen=True, slots=True)
class HistoryIncomplete(Trouble):
    """The history of the run lacks some numbers."""

    reason: str

    def __str__(self) -> str:
        return f"WARNING: the history of this run is incomplete: {plain(self.reason)}"


@dataclass(frozen=True, slots=True)
class ResultsReplaced(Trouble):
    """The run no longer has some results that this member has committed."""

    first: str

    def __str__(self) -> str:
        return (
            f"WARNING: this site's results from {plain(self.first)} on were replaced, as happens when most sites "
            "restore a backup; it drops them from its history and its older models, and goes on with the group's "
            "model. Export again what you have exported since then"
        )


class NumberNames:
    """Chooses the numbers of a call that get a curve, and their names."""

    def __init__(self, node: Node) -> None:
        self._node = node
        self._taken = Counter([MEAN])  # the names in this round
        self._has_told_of_size = False

    def begin_round(self) -> None:
        self._taken = Counter([MEAN])

    def names_in(self, call: CallId, layout: TreeLayout) -> dict[int, str]:
        """The names of a call's single numbers, by their leaves. Ask before the call, since it may fail.

        In a tree with larger tensors, the nested numbers belong to a model, as the counters of BatchNorm do.
        The states of a metric get no curves, since they would pass for its score.
        """
        if not call.is_step:
            return {}
        leaves = {at: leaf for at, leaf in enumerate(layout.leaves) if not is_metric_state(leaf.name)}
        single = {at: leaf.name for at, leaf in leaves.items() if math.prod(leaf.shape) == 1}
        if len(single) < len(leaves):
            single = {at: key for at, key in single.items() if not _NESTED.search(key)}
        if len(single) > _MOST_NUMBERS:
            self._tell_of_size(call, len(single))
            return {}
        taken = self._taken if call.is_in_round else Counter([MEAN])
        return {at: _unique(_name(call.name, key), taken) for at, key in single.items()}

    def _tell_of_size(self, call: CallId, count: int) -> None:
        if not self._has_told_of_size:
            self._has_told_of_size = True
            cure = f"pool up to {_MOST_NUMBERS} in a call, or put those that need no curve into an array"
            self._node.emit(HistoryIncomplete(f"a call of {call} has {count:,} single numbers; {cure}"))


def numbers_in(layout: TreeLayout, content: Vector, names: Mapping[int, str]) -> dict[str, int | float]:
    """The finite ones among the numbers that `NumberNames` has chosen."""
    leaves = enumerate(layout.views(content))
    found = {names[at]: values_of(entries, leaf.dtype).item() for at, (leaf, entries) in leaves if at in names}
    return {name: value + 0 for name, value in found.items() if math.isfinite(value)}  # True is 1


class HistoryRecorder:
    """Continues the stored history, if there is one."""

    def __init__(self, member: GroupMember) -> None:
        self.history = PooledHistory()
        self._member = member
        self._file: HistoryFile | None = None
        if (home := member.site.run.home) is not None:
            is_resumed = not member.is_new or bool(member.site.run.former_runs())  # else a file is a deleted run's
            is_equal = is_resumed and self._read(HistoryReader(home))
            self._file = HistoryFile(home, self.history, is_equal=is_equal)
        self.history.follow(member.script.curves.add)
        self._checked: Lineage = ()
        self._drop_replaced()
        member.commits.on_new_state = self._drop_replaced

    def _drop_replaced(self) -> None:
        """Remove the results that do not belong to the committed state, and say so."""
        member = self._member
        lineage = member.state.lineage
        if lineage == self._checked:
            return
        replaced = [each for each in self.history.results if is_replaced(lineage, each.stamp)]
        if replaced and replaced[0].step > member.state.step:
            return  # the file may have been copied from a member that is ahead
        self._checked = lineage
        if not replaced:
            return
        first = replaced[0]
        member.node.emit(ResultsReplaced(f"step {first.step}" if first.round is None else f"round {first.round}"))
        for result in replaced:
            self.history.drop(result.step)
        member.script.curves = PooledCurves()
        self.history.follow(member.script.curves.add)
        if self._file is not None:
            self._file.rewrite()

    def _read(self, reader: HistoryReader) -> bool:
        """Take over the stored history. Returns whether all of it could be read."""
        reader.update()
        self.history = PooledHistory(reader.history.results)
        state = self._member.state
        has_counted = state.step > 0 and state.tally != MeanTally()  # until then, no file can be missed
        fault = reader.fault
        if state.loops and self._member.node.seat in (common := state.loops[-1]).seats:  # so it has not missed them
            fault = reader.lack(common.call.position.stage, common.rounds)
        if fault and (reader.path.exists() or has_counted):
            self._member.node.emit(HistoryIncomplete(fault))
        return not reader.fault and not reader.history.thinnings

    def note_numbers(
        self, result: StepResult, layout: TreeLayout, names: dict[int, str], *, is_of_changed_model: bool
    ) -> None:
        """Record a result under its own round, which is not the program's if that is late."""
        if names:
            self._add(result, numbers_in(layout, result.content, names), is_of_changed_model=is_of_changed_model)

    def note_model(self, result: StepResult) -> None:
        """Record the mean that has made a global model."""
        if result.call.operation == "round.average":
            self._add(result, {MEAN: len(result.seats)})

    def _add(self, result: StepResult, numbers: dict[str, int | float], *, is_of_changed_model: bool = False) -> None:
        seated = self._member.attendance.seated
        # A result from before the loss of a majority has no seats, so nobody knows who is in it.
        if not (numbers and result.call.is_step and result.seats) or result.step in self.history or seated is None:
            return
        seats = seated.commits.consensus.seats
        holders = self._member.node.members.reserved
        inside = {holders[seat] for seat in result.seats if seat in holders}
        names = member_names({*seats, *inside}, self._member.hosts, seated)
        counted = tuple(sorted(name for each, name in names.items() if each in inside))
        absent = tuple(sorted(name for each, name in names.items() if each not in inside))
        position = result.call.position
        round = position.round + 1 if result.call.is_in_round else None
        stamp = stamp_of(self._member.state.lineage, result.version)
        is_endless = position.stage == self._member.script.stage and self._member.script.count == ENDLESS
        missed = self._missed_means(position.stage, names) if MEAN in numbers else None
        pooled = PooledResult(
            result.step, position.stage, round, numbers, counted, absent, stamp, is_of_changed_model, is_endless, missed
        )
        self.history.add(pooled)
        if self._file is not None:
            self._file.add(pooled)

    def _missed_means(self, stage: int, names: Mapping[str, str]) -> MissedMeans | None:
        tally = self._member.state.tally
        own = self._member.node.id
        count = tally.total - tally.count_of(own)
        return MissedMeans(names[own], count) if count and tally.stage == stage and own in names else None

    def close(self) -> None:
        if self._file is not None:
            self._file.close()
            self._file = None


def _name(call: str, key: str) -> str:
    """The name of a leaf, below that of its call.

    >>> _name("", "loss"), _name("test", "loss"), _name("loss", _BARE), _name("", _BARE), _name("", "[1]")
    ('loss', 'test.loss', 'loss', 'value', 'value[1]')
    """
    if key == _BARE or key.startswith("["):
        return f"{call or 'value'}{key.removeprefix(_BARE)}"[:_LONGEST_NAME]
    return (f"{call}.{key}" if call else key)[:_LONGEST_NAME]


def _unique(name: str, taken: Counter[str]) -> str:
    taken[name] += 1
    return name if taken[name] == 1 else _unique(f"{name} ({taken[name]})", taken)
