"""The report of a training for a submitter without a seat. It has no metric of a single site."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from p2pfl.app.course.shape import CourseShape
from p2pfl.app.report.results import quality_in
from p2pfl.app.runs.summaries import Result
from p2pfl.app.verdict.findings import Verdict

__all__ = ["common_report"]


def common_report(run: Result, classes: Sequence[str]) -> dict[str, Any]:
    """The content of its report.json, from the leader's run. Noise does not cover the metrics, so they stay then."""
    shape, own = CourseShape(run.config), run.report.get("verdict", {})
    verdict = Verdict(scope="metrics leave the sites only if metrics.pooled covers them all, in a course without noise")
    if shape.noise_mode == "plain" and own.get("scope") == f"pooled over {shape.seats} sites":
        cause = own["cause"] and "the sites' own verdicts name the likely cause"
        verdict = Verdict(quality=quality_in(run), scope=own["scope"], split=own["split"], cause=cause)
    return {"model_hash": run.report["model_hash"], "verdict": verdict.entries(classes), "fetched": True}
