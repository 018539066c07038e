"""Makes the status of a run that the submitter of a script's job has fetched, in the form of a group's."""

import time

from p2pfl.course.runs.job_facts import counted_sites
from p2pfl.course.runs.summaries import Result, common_metric
from p2pfl.course.status.svg_charts import thinned
from p2pfl.host.monitoring.status import (
    GroupSummary,
    NodeStatus,
    Phrase,
    PooledCurve,
    PooledLoop,
    PooledPoint,
    PrivacyAnswer,
    PrivacyStatus,
)
from p2pfl.host.monitoring.words import as_sentence, counted

__all__ = ["job_status"]


def job_status(result: Result) -> NodeStatus:
    """Its `verdict` says what has made the run."""
    job = result.job
    assert job is not None, "it is a fetched run"
    rounds = result.rows[-1]["round"] if result.rows else 0
    first = common_metric([result])
    curves = [_curve(result, name) for name in sorted(result.metrics, key=lambda name: name != first)]
    loops = [PooledLoop(1, rounds, curves, counted_sites(job, result.rows))] if curves else []
    at_sites = PrivacyAnswer(detail="Only the sites have a record of that.")
    return NodeStatus(
        time=time.time(),
        utc_offset_seconds=time.localtime().tm_gmtoff,
        run=result.course,
        about=f"The result of a job, in the folder {result.path.name}.",
        state="stopped" if result.unfinished else "finished",
        sentence=[Phrase(f"{'Unfinished' if result.unfinished else 'Finished'} after {counted(rounds, 'round')}")],
        detail=result.unfinished and as_sentence(result.unfinished),
        verdict=result.job_lines,
        round=rounds,
        ends=job.origin.ended if job.origin else None,
        group=GroupSummary(unit="round"),
        pooled=loops,
        curve_note="" if loops else "No round has ended",
        privacy=PrivacyStatus(left=at_sites, readers=at_sites, spent=at_sites),
    )


def _curve(result: Result, name: str) -> PooledCurve:
    points = [PooledPoint(int(round), value) for round, value in result.points(name, lambda row: row["round"])]
    return PooledCurve(name, thinned(points, lambda point: point.value))
