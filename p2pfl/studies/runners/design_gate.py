"""Puts the site's judgement before the first sum on each design of a job, and limits the time of its sums."""

from collections.abc import Awaitable, Callable

from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError
from p2pfl.studies.jobs.job_limits import MAX_SUM_SECONDS
from p2pfl.studies.jobs.runner import LocalJob
from p2pfl.system.offload import offload
from p2pfl.tables.sums.added import DesignedMethod
from p2pfl.tables.sums.engine import TableNode
from p2pfl.tables.sums.supported import SupportedMethod

__all__ = ["judged"]

_WORK = 64  # judging takes as long as so many passes over the table


def judged(role: TableNode, local: LocalJob) -> Callable[[bytes, SiteTable], Awaitable[None]]:
    """Make the method of a role show its designs. Returns the `admit` for its `serve`."""
    method, admitted = None, {b""}
    if isinstance(role.method, DesignedMethod):
        method = role.method = SupportedMethod(role.method, is_masked=local.config.course.privacy == "masked")

    async def admit(question: bytes, table: SiteTable) -> None:
        if role.busy_seconds > MAX_SUM_SECONDS:
            raise CourseError(f"its sums have taken over {MAX_SUM_SECONDS:,} seconds; use fewer rounds or columns")
        if method is not None and local.admit is not None and (key := method.key(question)) not in admitted:
            found = await offload(_WORK * len(table) * len(table.columns), method.findings, question, table)
            await local.admit(found)
            admitted.add(key)

    return admit
