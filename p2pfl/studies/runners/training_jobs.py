"""Runs the jobs that train by a course, and hands out the model of any finished training."""

import asyncio
from collections.abc import Mapping, Sequence
from dataclasses import asdict, replace
from functools import partial
from typing import Any

import msgspec

from p2pfl.course.building.default_masks import with_masks
from p2pfl.course.config import Config, from_mapping, with_settings
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.run_files import REPORT
from p2pfl.course.shape import OWN_MODEL, CourseShape
from p2pfl.crypto.identity import Identity
from p2pfl.data.names import matches
from p2pfl.data.specs import SiteSpec
from p2pfl.errors import ConfigError, CourseError, LinkError, PeersLost, PolicyError, require
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.rounds.compatibility import CourseRefused
from p2pfl.studies.jobs.runner import LocalJob
from p2pfl.studies.jobs.store import JobStore
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.runners.children import JobChildren
from p2pfl.studies.scripts.job_runs import require_run
from p2pfl.studies.trainings.plan import KEY, PUBLISHED, RUN, TrainingOutcome, TrainingPlan
from p2pfl.studies.trainings.published import FetchPart, FilePart, download, read_part
from p2pfl.studies.trainings.slots import LEASE_SECONDS
from p2pfl.text import plain
from p2pfl.wire.reveals import Reveals

__all__ = ["TrainingJobs"]


class TrainingJobs:
    """The JobRunner of trainings."""

    def __init__(self, node: Node, children: JobChildren, data: Mapping[str, ServedData], store: JobStore) -> None:
        self._node, self._children, self._data, self._store = node, children, data, store
        node.add(self)

    def complete(self, tables: dict[str, Any]) -> dict[str, Any]:
        """Unless the course says otherwise, all sites train, a server waits for masked sums, and gossip agrees."""
        _check(shape := from_mapping(tables, check=False).shape)
        usual: dict[str, Any] = {"finish": "agree", "rejoin_seconds": LEASE_SECONDS}
        if shape.flow == "server":
            trains = CourseShape(_with_defaults(tables, course={"server_trains": True})).settings.server_trains
            usual = {"server_trains": trains, "min_clients": shape.seats - (not trains)}
        completed = _with_defaults(tables, course=usual)
        try:
            config = from_mapping(completed)
        except CourseRefused as error:  # leaving it out would not help here
            fix = "set course.server_trains = false, so that the first site only adds"
            raise ConfigError(error.worded({"course.server_trains": fix})) from error
        if not CourseShape(tables).settings.names_privacy and (masked := with_masks(config)[0].shape).masks_updates:
            return with_settings(completed, {"course.privacy": masked.settings.privacy})
        return completed

    def columns(self, config: Config[Any]) -> Sequence[str]:
        """See JobRunner. The label is checked when the data are read."""
        return ()

    def fewest_sites(self, shape: CourseShape, chosen: int) -> int:
        """A training has settings for the number of its sites, so only its submitter leaves one out."""
        return chosen

    def check(self, config: Config[Any], sites: Sequence[str]) -> None:
        """See JobRunner. `complete` has checked all."""

    def party_terms(self, shape: CourseShape, leader: str, submitter: str) -> tuple[str, ...]:
        """See JobRunner."""
        role = "the hub" if shape.flow == "peers" or shape.settings.is_elected else "the server and the hub"
        result = "the global model, if there is one, and its pooled metrics"
        return f"{leader} is {role} of these terms.", f"The submitter, {submitter}, gets {result}."

    def review(self, local: LocalJob) -> tuple[SiteFacts, str]:
        """The facts that need no model. The child checks the policy again with all facts, before it sends any data."""
        _check(CourseShape(local.job.tables))
        data, spec = self._data[local.job.data], local.config.data
        offered = data.offer().columns
        unused = matches((*spec.drop, spec.label, spec.person), offered).values()
        features = spec.use or [name for name in offered if name not in unused]
        facts = data.reader(local.config).before_reading(local.config, local.seat, features)
        key = Identity.load_or_create(local.folder / KEY).peer_id
        return replace(facts, is_hub=not local.seat, describes=True), key

    async def run(self, local: LocalJob) -> bytes:
        """See JobRunner."""
        spec = SiteSpec.of(local.config.data)
        plan = TrainingPlan(
            course=local.job.tables,
            keys=local.child_keys,
            seat=local.seat,
            name=local.node.name,
            source=spec.source,
            export=spec.own,
            policy=asdict(local.policy),
            ledgers=str(local.ledgers.folder),
            ledger_name=local.ledgers.data,
        )
        outcome = await self._children.outcome(local, "training_child", plan, partial(_gossip_pause, local))
        if (end := msgspec.json.decode(outcome, type=TrainingOutcome)).error:
            raise PolicyError(end.error, end.broken_rules) if end.broken_rules else CourseError(end.error)
        return outcome

    async def fetch(self, job_id: str) -> str:
        """The folder with the model of a job: this site's own run, or else what the leader has published."""
        record = self._store.find(job_id)
        is_trained = record.state == "done" and CourseShape(record.job.tables).flow != "tables"
        require(is_trained, f"job {record.id[:8]} is no finished training; `p2pfl jobs` shows how it stands")
        require(record.gets_result(self._node.id), f"job {record.id[:8]} has left this site out; ask its submitter")
        await self._children.await_end(record.id)
        if (record.folder / RUN / REPORT).exists():
            return str(record.folder / RUN)
        result = msgspec.json.decode(record.result_file.read_bytes(), type=TrainingOutcome)
        require(not result.withheld, f"the model of job {record.id[:8]} stays at the sites: {plain(result.withheld)}")
        if self._node.id == record.job.leader and result.files:  # that of a script has no other run folder
            require_run(record, "this site")
            return str(record.folder / PUBLISHED)
        try:
            await download(self._node.peer(record.job.leader), record.id, result, record.folder / PUBLISHED)
        except LinkError as error:
            raise CourseError("the job's first site has the model, but is offline; try again later") from error
        return str(record.folder / PUBLISHED)

    @FetchPart.handler
    async def send_part(self, request: FetchPart, peer: Peer) -> FilePart:
        record = self._store.records.get(request.job)
        if record is None or not (record.state == "done" or record.is_stopped) or not record.gets_result(peer.id):
            raise CourseError("only the sites and the submitter of a finished or stopped job get its model")
        require_run(record, self._node.name)
        part = await asyncio.to_thread(read_part, record.folder / PUBLISHED, request)
        record.note_sent(Reveals.FINAL_MODEL.value, [peer.label], part.data.nbytes)
        return part


async def _gossip_pause(local: LocalJob) -> PeersLost | None:
    """Gossip would run all its rounds without an absent site. So all stop, and resume together."""
    node = local.node
    while local.config.shape.flow == "peers" and not local.ended.is_set():
        if not all(site == node.id or node.peer(site).connected for site in local.job.sites):
            return PeersLost("a site is offline")
        await node.change()
    return None


def _with_defaults(tables: dict[str, Any], **defaults: dict[str, Any]) -> dict[str, Any]:
    return tables | {name: values | tables[name] for name, values in defaults.items()}


def _check(shape: CourseShape) -> None:
    for setting, is_set, why in (
        ("a vertical algorithm", shape.flow == "columns", "the sites of a job have the same columns"),
        ("course.endless", shape.is_endless, "a job has frozen data"),
        ("model.start", shape.model_start, "a job carries no files"),
        (f"model.name = {OWN_MODEL!r}", shape.model_name == OWN_MODEL, "a service runs no script"),
    ):
        require(not is_set, f"the course has {setting}, but {why}; remove it, or use p2pfl host")
