"""Tells the parties of a script's job what its rounds wait for, and what its sites have warned of."""

import asyncio
from contextlib import suppress
from typing import Annotated, Literal

from msgspec import Meta

from p2pfl.errors import ConfigError, CourseError, LinkError, RemoteError
from p2pfl.host.monitoring.status_file import GROUP_STATUS, read_status
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.studies.jobs.script_request import ScriptRequest, is_script
from p2pfl.studies.jobs.store import JobRecord, JobStore, load, save
from p2pfl.studies.runners.children import JobChildren
from p2pfl.studies.runners.training_links import CHILD
from p2pfl.studies.scripts.run_warnings import MOST_WARNINGS, RunWarning, stored_warnings
from p2pfl.studies.trainings.plan import OUTCOME, WARNINGS
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ScriptProgressBook"]

_ANSWER_SECONDS = 2.0  # a frozen site must not hold up a command
_HEARD = "warnings.json"  # in the job's folder, so that a site's warnings outlast its outage
_Stage = Literal["has no slot", "runs", "has ended"]


class SiteProgress(Message, tag="studies/progress", reveals=Reveals.CALL):
    """The state of one site's script."""

    stage: _Stage
    warnings: Annotated[list[RunWarning], Meta(max_length=MOST_WARNINGS)]
    round: int = 0
    awaited: tuple[int, ...] = ()
    """The seats of the sites that hold up that round, as far as this one knows."""


class AskProgress(Request[SiteProgress], tag="studies/ask-progress", reveals=Reveals.NOTHING):
    """Tell me how your script stands in this job."""

    job: str


class ScriptProgressBook:
    """The role that answers for this site, and keeps the last answer of each other one."""

    def __init__(self, node: Node, children: JobChildren, store: JobStore) -> None:
        self._node = node
        self._children = children
        self._store = store
        self._heard: dict[str, dict[str, SiteProgress]] = {}  # by job and site
        node.add(self)

    @AskProgress.handler
    async def tell(self, request: AskProgress, peer: Peer) -> SiteProgress:
        record = self._store.records.get(request.job)
        if record is None or not record.gets_result(peer.id):
            raise CourseError("only the sites and the submitter of a job learn how it stands")
        return self._own(record)

    def _own(self, record: JobRecord) -> SiteProgress:
        warnings = stored_warnings(record.folder / WARNINGS)
        if record.ending is not None or (record.folder / OUTCOME).exists():
            return SiteProgress("has ended", warnings)
        if self._children.lacks_slot(record.id):
            return SiteProgress("has no slot", warnings)
        status = read_status(record.folder / CHILD / GROUP_STATUS)
        if status is None or status.group is None or status.state in ("finished", "stopped"):
            return SiteProgress("runs", warnings)
        names = ScriptRequest.read(record.job).names
        awaited = tuple(seat for seat, name in enumerate(names) if name in status.group.waits_for)
        return SiteProgress("runs", warnings, status.round, awaited)

    async def refresh(self, record: JobRecord) -> None:
        """Ask the sites of a script's job, unless they have told all. Raises JournalError."""
        if not (is_script(record.job.tables) and record.is_accepted and record.gets_result(self._node.id)):
            return
        heard = self._heard.setdefault(record.id, {})
        due = [site for site in record.job.sites if site not in heard or heard[site].stage != "has ended"]
        async with asyncio.TaskGroup() as tasks:
            answers = {site: tasks.create_task(self._ask(record, site)) for site in due}
        for site, answer in answers.items():
            heard.pop(site, None)
            if (progress := answer.result()) is not None:
                heard[site] = progress
        stored = self.warnings(record)
        # A site whose folder was removed, or has gone to the job that continues this one, has no warnings any more.
        warnings = stored | {site: each.warnings for site, each in heard.items() if each.warnings}
        if warnings != stored:
            save(record.folder / _HEARD, warnings)

    async def _ask(self, record: JobRecord, site: str) -> SiteProgress | None:
        """None if it is away, or has not heard of the job."""
        with suppress(LinkError, RemoteError, TimeoutError, ConfigError):
            if site == self._node.id:
                return self._own(record)
            if self._node.peer(site).connected:
                async with asyncio.timeout(_ANSWER_SECONDS):
                    return await self._node.peer(site).ask(AskProgress(record.id))
        return None

    def warnings(self, record: JobRecord) -> dict[str, list[RunWarning]]:
        """By site, as of the last `refresh`. Raises JournalError."""
        return load(record.folder / _HEARD, dict[str, list[RunWarning]]) or {}

    def unheard(self, record: JobRecord) -> list[str]:
        """The sites that have not answered the last `refresh`, and so may have further warnings."""
        return [site for site in record.job.sites if site not in self._heard.get(record.id, {})]

    def without_slot(self, record: JobRecord) -> list[str]:
        """The sites whose slots are all taken by other jobs."""
        return [site for site, each in self._heard.get(record.id, {}).items() if each.stage == "has no slot"]

    def awaited(self, record: JobRecord) -> dict[str, str]:
        """The sites that hold up a round, each with words for that."""
        sites = record.job.sites
        told = (each for each in self._heard.get(record.id, {}).values() if each.awaited)
        latest = max(told, key=lambda each: each.round, default=None)
        if latest is None:
            return {}
        return {sites[seat]: f"holds up round {latest.round}" for seat in latest.awaited if 0 <= seat < len(sites)}
