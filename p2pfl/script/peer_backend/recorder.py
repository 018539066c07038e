"""Puts the results that a member's program gets into the history of its run."""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.bounds import ENDLESS
from p2pfl.node.events import Trouble
from p2pfl.peer_protocol.calls.lineage import Lineage, is_replaced, stamp_of
from p2pfl.peer_protocol.calls.results import StepResult
from p2pfl.peer_protocol.calls.tally import MeanTally
from p2pfl.peer_protocol.member.member import GroupMember
from p2pfl.peer_protocol.status.counts import member_names
from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.history_file import HistoryFile, HistoryReader
from p2pfl.peer_protocol.status.pooled import MEAN, HistoryIncomplete, MissedMeans, PooledHistory, PooledResult
from p2pfl.script.backend.number_names import numbers_in
from p2pfl.sums.trees.layout import TreeLayout
from p2pfl.text import plain

__all__ = ["HistoryRecorder", "ResultsReplaced"]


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
