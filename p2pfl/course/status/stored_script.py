"""Makes the results and the status of a simulated or launched script from its folder."""

import dataclasses
import time
from collections.abc import Sequence
from itertools import groupby
from pathlib import Path

from p2pfl.course.runs.group_runs import group_runs, names_in_rounds, rows_of_history
from p2pfl.course.runs.rehearsal_text import summary_lines
from p2pfl.course.runs.rehearsals import REHEARSAL, Rehearsal
from p2pfl.course.runs.script_folders import course_runs, is_launched, member_folder, members_in, read_rehearsal
from p2pfl.course.runs.summaries import Result
from p2pfl.course.runs.verdict_lines import OWN_MODELS
from p2pfl.course.shape import CourseShape
from p2pfl.course.status.stored_group import group_result, group_status
from p2pfl.host.monitoring.status import GroupSummary, NodeStatus, Phrase, PooledLoop, PrivacyAnswer, PrivacyStatus
from p2pfl.host.monitoring.status_file import GROUP_STATUS, read_status
from p2pfl.host.monitoring.words import as_sentence, counted
from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.history_file import HistoryReader
from p2pfl.peer_protocol.status.pooled import MEAN, PooledNumber, PooledResult, shown_name
from p2pfl.text import plain

__all__ = ["script_result", "with_baselines"]

_SIMULATED, _LAUNCHED = "simulated script", "launched script"  # in place of an algorithm


def script_result(folder: Path, name: str) -> Result:
    """The results of the group, without baselines. Raises ConfigError and JournalError."""
    rehearsal = read_rehearsal(folder)
    if rehearsal is None:
        return _of_furthest_member(folder, name)
    saved = next(filter(None, (read_status(member / GROUP_STATUS) for member in members_in(folder))), None)
    loops = _loops(rehearsal)
    group = _summary(rehearsal, loops)
    status = _simulated(name, group, loops, PrivacyStatus() if saved is None else saved.privacy)
    status.about = f"A simulation of {rehearsal.script} with {counted(len(rehearsal.sites), 'site')}."
    status.state = "finished" if rehearsal.has_ended else "stopped"
    ending = "Failed" if rehearsal.failure else status.state.capitalize()
    status.sentence = [Phrase(f"{ending} after {counted(status.round, group.unit)}")]
    status.detail = f"The numbers are those of {rehearsal.rows}."
    if rehearsal.failure:
        status.detail = f"{as_sentence(plain(rehearsal.failure).rstrip('.'))} {status.detail}"
    status.ends = (folder / REHEARSAL).stat().st_mtime
    status.verdict = summary_lines(rehearsal)
    totals = {"virtual_seconds": rehearsal.virtual_seconds, "bytes": rehearsal.sent_bytes}
    report = totals if rehearsal.has_ended else {}
    rows = rows_of_history(rehearsal.history)
    for row in rows:
        if (cost := rehearsal.costs.get(row["round"])) is not None:
            row["virtual_seconds"], row["bytes"] = cost
    return Result(
        folder,
        name,
        rehearsal.course or _SIMULATED,
        rows,
        report,
        group=status,
        rehearsal=rehearsal,
        measured_on=rehearsal.rows,
        of_own_models=frozenset(rehearsal.of_own_models),
    )


def with_baselines(result: Result) -> list[Result]:
    """The results of a simulated script by the names together, alone and pooled, if it has baselines with numbers."""
    baselines = [] if result.rehearsal is None else [each for each in result.rehearsal.baselines if each.history]
    if result.rehearsal is None or not baselines or not result.rows:
        return [result]
    results = [dataclasses.replace(result, name="together")]
    for each in baselines:
        rows, report = rows_of_history(each.history), {"ended": "the script has ended"}
        if _has_rounds(result.rehearsal.history) and not _has_rounds(each.history):
            # A baseline has no means that would show its rounds, so its numbers stand beside the group's last ones.
            metrics = {shown_name(number): number["value"] for number in each.history}
            rows = [{**rows[-1], "round": result.rows[-1]["round"], "metrics": metrics}]
        own = dataclasses.replace(result, name=each.name, rows=rows, report=report, measured_on=each.rows)
        results.append(dataclasses.replace(own, rehearsal=None, is_baseline=True, of_own_models=frozenset()))
    return results


def _has_rounds(history: Sequence[PooledNumber]) -> bool:
    return any(each["loop"] for each in history)


def _of_furthest_member(folder: Path, name: str) -> Result:
    member = member_folder(folder)
    if course_runs(member):
        return _of_course(member, name)
    if group_runs(member):
        result = group_result(member, name)
    else:
        result = Result(member, name, "", [], {}, group=group_status(member))
    if is_launched(folder):
        return dataclasses.replace(result, course=_LAUNCHED)
    own = result.group
    assert own is not None and own.group is not None, "it is the run of a group"
    status = _simulated(name, own.group, own.pooled, own.privacy)
    status.about = f"A simulation of a script. Seen from {member.parent.name}, which is furthest."
    status.sentence = [Phrase(f"Not finished, after {counted(status.round, own.group.unit)}")]
    status.detail = f"The simulation is still running or was killed, so it has no {REHEARSAL} with its summary."
    return dataclasses.replace(result, course=_SIMULATED, report={}, group=status)


def _of_course(folder: Path, name: str) -> Result:
    """The results of a course, whose metrics are the numbers that its script has pooled."""
    result = Result.read(folder, name, may_be_empty=True)
    reader = HistoryReader(folder.parent)
    reader.update()
    rows = {row["round"]: row for row in result.rows}
    pooled: frozenset[str] = frozenset()
    for row in rows_of_history(reader.history.numbers()):
        row["metrics"].pop(MEAN, None)
        pooled = pooled.union(row["metrics"])
        rows[row["round"]] = {**rows.get(row["round"], {}), **row}
    report = {**result.report}
    if len(result.verdict) == 1:  # without a warning, it says only that p2pfl has no rows to measure the model on
        report["verdict"] = {}
    if CourseShape(result.config).flow == "peers":
        result = dataclasses.replace(result, of_own_models=names_in_rounds(reader.history.numbers()))
    loops = reader.curves.shown(OWN_MODELS if result.of_own_models else "")
    ordered = [rows[round] for round in sorted(rows)]
    return dataclasses.replace(result, report=report, rows=ordered, pooled=pooled, loops=loops)


def _simulated(name: str, group: GroupSummary, loops: list[PooledLoop], privacy: PrivacyStatus) -> NodeStatus:
    """Takes no times from a member's status, since they are those of the simulating host, and not the run's."""
    left = PrivacyAnswer("Nothing: this is a simulation")
    return NodeStatus(
        time=time.time(),
        run=name,
        simulated=True,
        state="stopped",
        round=loops[0].last if loops else 0,
        group=group,
        pooled=loops,
        curve_note="The script has pooled no number",
        privacy=PrivacyStatus(left=left, readers=privacy.readers, spent=privacy.spent),
    )


def _summary(rehearsal: Rehearsal, loops: list[PooledLoop]) -> GroupSummary:
    return GroupSummary(
        unit="step" if loops and loops[0].loop is None else "round",
        step=max((each["step"] for each in rehearsal.history), default=0),
        means=rehearsal.means,
        counted={site.name: site.counted for site in rehearsal.sites},
    )


def _loops(rehearsal: Rehearsal) -> list[PooledLoop]:
    names = [site.name for site in rehearsal.sites]
    curves = PooledCurves()
    for step, found in groupby(rehearsal.history, lambda each: each["step"]):
        first, *_ = numbers = [*found]
        values = {shown_name(each): int(each["value"]) if each["name"] == MEAN else each["value"] for each in numbers}
        stage = 2 * first["loop"] - 1 if first["loop"] else 0
        absent = tuple(name for name in names if name not in first["counted"])
        curves.add(PooledResult(step, stage, first["round"], values, tuple(first["counted"]), absent))
    return curves.shown(OWN_MODELS if rehearsal.of_own_models else "")
