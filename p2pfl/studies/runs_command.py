"""Gives `p2pfl runs` the jobs of a service, which the layer of that command does not know."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from p2pfl.app.commands import runs

__all__ = ["runs_command"]


def runs_command(arguments: list[str]) -> int:
    """Run `p2pfl runs`."""
    return runs.runs_command(arguments, _job_runs_in)


def _job_runs_in(state: Path) -> Sequence[runs.JobRun]:
    from p2pfl.studies.scripts.job_runs import job_runs_in  # noqa: PLC0415 - loads a whole node

    return job_runs_in(state)
