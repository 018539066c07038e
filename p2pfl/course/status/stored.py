"""Makes the status of a run from its folder. Needs no torch."""

import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any

from msgspec.structs import replace

from p2pfl.course.catalogue import entry_of
from p2pfl.course.policy.readers import who_can_read
from p2pfl.course.run_files import REPORT, STATUS, is_of_hosts
from p2pfl.course.runs.method_results import shown_result
from p2pfl.course.runs.script_folders import is_course_run, is_of_script, run_title
from p2pfl.course.runs.summaries import Result, labelled
from p2pfl.course.runs.verdict_lines import common_hash, verdict_value
from p2pfl.course.shape import CourseShape
from p2pfl.course.status.curve import MetricCurve, add_pooled, expected_metric, metric_title
from p2pfl.course.status.stored_job import job_status
from p2pfl.errors import ConfigError
from p2pfl.host.monitoring.answers import NO_NOISE, with_exposure
from p2pfl.host.monitoring.status import (
    BudgetStatus,
    MachineStatus,
    NodeStatus,
    Phrase,
    PrivacyAnswer,
    PrivacyStatus,
    Viewpoint,
)
from p2pfl.host.monitoring.status_file import aged, is_in_group, read_status
from p2pfl.host.monitoring.words import clock, counted, number, size, span
from p2pfl.journal.json_lines import object_of
from p2pfl.rounds.endless import planned_rounds
from p2pfl.sums.absences.left_out import read_left_out_by
from p2pfl.tables.results.drawings import drawn

__all__ = ["current_status", "read_result", "saved_status", "status_of", "stored_status", "to_compare"]


def saved_status(folder: Path) -> NodeStatus | None:
    """The last status that a node wrote to a run folder; None if it is missing or damaged."""
    status = read_status(folder / STATUS)
    if status is not None:  # a node writes its last status when it may have left the exchange of consents
        home = folder.absolute().parent if is_course_run(folder) else folder
        status.privacy = with_exposure(status.privacy, read_left_out_by(home))
    return status


def current_status(result: Result) -> NodeStatus:
    """The status that the run's node is still writing, which says whom it waits for; or else the stored one."""
    saved = saved_status(result.path)
    if saved is None or saved.simulated or result.report:
        return status_of(result)
    is_running = aged(saved, result.path / STATUS).state not in ("finished", "stopped")
    return replace(saved, run=result.name) if is_running else status_of(result)


def read_result(path: Path, name: str, *, may_be_empty: bool = False) -> Result:
    """`Result.read`, also for a run of a group. Raises ConfigError and JournalError."""
    if not is_in_group(path) and not is_of_script(path):
        return Result.read(path, name, may_be_empty=may_be_empty)
    from p2pfl.course.status.stored_group import group_result  # noqa: PLC0415 - loads a whole node
    from p2pfl.course.status.stored_script import script_result  # noqa: PLC0415 - the same

    result = group_result(path, name) if is_in_group(path) else script_result(path, name)
    if not result.rows and not may_be_empty:
        why = next((row.meaning for row in status_of(result).troubles if row.key == "history"), "leave it out")
        raise ConfigError(f"{name} has no pooled number to compare; {why}")
    return result


def to_compare(results: Sequence[Result]) -> list[Result]:
    """These results, with labels for jobs. A simulated script that is named alone is compared with its baselines."""
    if all(result.job for result in results):  # a shell lists their folders by id, which is random
        results = sorted(results, key=lambda result: result.submitted)
    if len(results) != 1 or results[0].rehearsal is None:
        return labelled(results)
    from p2pfl.course.status.stored_script import with_baselines  # noqa: PLC0415 - loads a whole node

    return with_baselines(results[0])


def stored_status(folder: Path) -> NodeStatus:
    """The status of the run in a folder. Raises ConfigError if it is no run folder."""
    return status_of(read_result(folder, run_title(folder.resolve()), may_be_empty=True))


def status_of(result: Result) -> NodeStatus:
    """The status of a stored run. Members and what was sent are known only if the folder has a status.json."""
    if result.group is not None:
        return result.group
    if result.job is not None:
        return job_status(result)
    folder, report = result.path, result.report
    saved = _saved(result)
    status = saved or _rebuilt(result)
    ended = saved is not None and saved.state in ("finished", "stopped")
    reason = status.detail if ended and status.state == "stopped" else ""
    done = result.rows[-1]["round"] if result.rows else max(0, status.round - (status.state != "finished"))
    if saved is not None and not ended:
        status.privacy = _outdated(status.privacy, status.time)
    written = (folder / "metrics.jsonl").stat().st_mtime
    status.last_round_ended = result.rows[-1].get("time", written) if result.rows else status.last_round_ended
    status.ends = None
    if report:
        status.ends = status.time if ended else (folder / REPORT).stat().st_mtime
    status.state = "finished" if report else "stopped"
    status.time, status.utc_offset_seconds = time.time(), time.localtime().tm_gmtoff
    status.run, status.round, status.troubles, status.command = result.name, done, [], ""
    shown = shown_result(report)
    status.verdict, status.result = result.verdict, None if shown is None else drawn(shown)
    _add_curve(status, result)
    status.sentence = [Phrase(_sentence(status, result))]
    status.detail = _cost(status, report) if report else reason or _unfinished(status)
    return status


def _saved(result: Result) -> NodeStatus | None:
    """The last status that the node wrote, unless the run has since ended in a later round without one."""
    saved = saved_status(result.path)
    return None if saved and result.report and result.rows and saved.round < result.rows[-1]["round"] else saved


def _outdated(privacy: PrivacyStatus, moment: float) -> PrivacyStatus:
    """Mark the answers of a node that went on after it had written them."""
    note = f"This was at {clock(moment)}; more may have followed."
    left, spent = (
        PrivacyAnswer(each.answer, f"{each.detail.rstrip('.')}. {note}" if each.detail else note)
        for each in (privacy.left, privacy.spent)
    )
    return replace(privacy, left=left, spent=spent if privacy.budget else privacy.spent)


def _rebuilt(result: Result) -> NodeStatus:
    """The parts of a status that follow from the course and the report."""
    config, report = result.config, result.report
    simulated = not (is_of_hosts(result.path) or report.get("fetched"))
    seat = None if simulated else object_of(result.path / "run.json").get("seat")
    view = _viewpoint(result.course, seat)
    shape = CourseShape(config)
    nodes = shape.topology_n if simulated or not shape.is_open else 0
    what = f"{result.course or 'a course'}{f' with {nodes:,} nodes' if nodes else ''}"
    sent = report.get("bytes_sent")
    left = PrivacyAnswer(detail=f"This run kept no record of it.{f' It sent {size(sent)} in all.' if sent else ''}")
    spent, budget = _spent(result)
    seen = "" if seat is None else f" Seen from seat {seat}."
    return NodeStatus(
        time=0.0,
        about=f"A simulation of {what}." if simulated else f"A run of {what}.{seen}",
        seat=seat,
        view=view,
        simulated=simulated,
        metric=expected_metric(shape),
        rounds=planned_rounds(shape.settings.rounds) or None,
        machine=MachineStatus(sent_bytes=sent, received_bytes=report.get("bytes_received")),
        privacy=PrivacyStatus(
            left=PrivacyAnswer("Nothing: this is a simulation") if simulated else left,
            readers=who_can_read(config, "client" if simulated and view == "server" else view),
            spent=spent,
            budget=budget,
        ),
    )


def _viewpoint(algorithm: str, seat: int | None) -> Viewpoint:
    by_kind: dict[str, Viewpoint] = {"own": "none", "gossip": "gossip"}
    return by_kind.get(entry_of(algorithm).kind, "client" if seat else "server")


def _spent(result: Result) -> tuple[PrivacyAnswer, BudgetStatus | None]:
    shape, privacy = CourseShape(result.config), result.report.get("privacy", {})
    if "privacy" in result.config and shape.noise_mode == "plain":
        return NO_NOISE, None
    if voided_by := privacy.get("voided_by"):
        return PrivacyAnswer("No guarantee", f"No epsilon holds, because {voided_by} get no noise."), None
    if privacy.get("epsilon") is None:
        return PrivacyAnswer(detail="The folder has no report of it."), None
    if not privacy.get("valid"):
        return PrivacyAnswer("No guarantee", "The noise follows from the seed, so others can subtract it."), None
    epsilon, limit = privacy["epsilon"], shape.epsilon_max or shape.epsilon_goal
    detail = f"At delta {privacy['delta']:.3g}, for {privacy['unit']}, against {privacy['view']}."
    if not limit:
        return PrivacyAnswer(f"{epsilon:.3g}", detail), None
    return PrivacyAnswer(f"{epsilon:.3g} of {limit:g}", detail), BudgetStatus(spent=epsilon, limit=limit)


def _add_curve(status: NodeStatus, result: Result) -> None:
    curve = MetricCurve(of_clients=CourseShape(result.config).is_judged_by_clients)
    for row in result.rows:
        curve.add(row["round"], row["metrics"])
        status.spectral_gap = row["metrics"].get("spectral_gap", status.spectral_gap)
    # The rows of a simulation are about all nodes, and its status may be about one.
    is_local = status.peers is not None and status.curve and not status.simulated  # a peer's own measurements
    is_whole = status.simulated and status.curve and curve.points and status.curve[-1].round >= curve.points[-1].round
    if curve.points and not (is_local or is_whole):
        if curve.metric != status.metric or not status.curve_title or status.simulated:
            status.curve_title = metric_title(curve.metric)
        status.metric, status.curve = curve.metric, curve.points
    add_pooled(status, result.loops)
    status.curve_note = "" if status.curve else "This folder has no measured value"


def _sentence(status: NodeStatus, result: Result) -> str:
    report = result.report
    start = "Not finished" if status.ends is None else f"Finished at {clock(status.ends)}"
    if "stopped_after" in report:  # an endless course
        start = start.replace("Finished", "Stopped")
    if status.result is not None:
        return f"{start}: {status.result.sentence}"
    if not status.round:
        return start
    # A script's site records a round once it has sent its update, so its numbers may be of the round before.
    done = status.curve[-1].round if result.pooled and status.curve and not report else status.round
    rounds = counted(done, "round")
    if status.rounds and done < status.rounds:
        rounds = f"{done:,} of {status.rounds:,} rounds"
    by, value = verdict_value(report)
    if by == "auc":  # with a rare class, the curve's accuracy looks good for any model
        return f"{start}: AUC {value:.3f} after {rounds}"
    if not status.curve:
        return f"{start} after {rounds}"
    is_implied = status.metric.endswith("accuracy") and not result.pooled
    name = "" if is_implied else f"{status.metric.replace('_', ' ')} "
    return f"{start}: {name}{number(status.curve[-1].value, 3)} after {rounds}"


def _cost(status: NodeStatus, report: Mapping[str, Any]) -> str:
    parts = []
    if report.get("ended") and status.result is None and status.round < (status.rounds or 0):
        parts.append(f"It ended early: {report['ended']}.")
    if "virtual_seconds" in report:
        parts.append(f"It took {span(report['virtual_seconds'])} of virtual time.")
    if "bytes" in report:
        parts.append(f"All nodes together sent {size(report['bytes'])}.")
    if model_hash := common_hash(report):
        parts.append(f"The hash of the model begins with {model_hash[:12]}.")
    return " ".join(parts)


def _unfinished(status: NodeStatus) -> str:
    last = "" if status.last_round_ended is None else f"Its last round ended at {clock(status.last_round_ended)}. "
    how = "p2pfl simulate --resume" if status.simulated else "the command that began it"
    return f"{last}If it is no longer running, {how} continues it."
