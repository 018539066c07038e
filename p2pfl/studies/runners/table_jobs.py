"""Runs methods on tables inside a service. Each job is a topic of the node's sums, so jobs interleave."""

import asyncio
from collections.abc import Mapping, Sequence
from contextlib import ExitStack
from dataclasses import replace
from typing import Any

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.derived_tables import role_columns
from p2pfl.course.config import Config, with_settings
from p2pfl.course.model_inputs import INPUTS, WHOLE, ModelInputs
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.shape import CourseShape
from p2pfl.data.names import matches
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import SiteSpec
from p2pfl.errors import AggregationAborted, ConfigError, CourseError, PolicyError, PrivacySpent, require
from p2pfl.formats.door import upgraded
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.journal.sent import kind_of
from p2pfl.node.peer import Peer
from p2pfl.studies.consent.review import OpenRefusal
from p2pfl.studies.jobs.runner import LocalJob
from p2pfl.studies.jobs.standing_aside import check_rows, check_unprepared, reasons_of
from p2pfl.studies.jobs.store import JobStore, save
from p2pfl.studies.rows.served_data import ServedData
from p2pfl.studies.runners.design_gate import judged
from p2pfl.studies.runners.lone_categories import CATEGORIES, CountingAdder, serve_categories
from p2pfl.studies.sites.federation import Federation
from p2pfl.sums.exact.adder import SumAdder
from p2pfl.sums.exact.contributor import SumRouter
from p2pfl.sums.exact.messages import SumRequest
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.tables.methods.rare_cells import RareCells
from p2pfl.tables.results.origin import ResultOrigin
from p2pfl.tables.sums.engine import TableNode
from p2pfl.wire.codec import encode
from p2pfl.wire.message import Message

__all__ = ["ASK_AGAIN", "NeedsRareCells", "NoResult", "TableJobs"]

ASK_AGAIN = "or ask again, and the job will wait for a person at each such site"
_PREPARED = 8  # jobs whose tables stay in memory between their review and their run


class NoResult(CourseError):
    """A job has failed for a reason that is written for other sites: it quotes no cell and no small count."""


class NeedsRareCells(NoResult):
    """The same question can have a result if its job asks the sites to allow sums over rare values."""


class TableJobs(SumRouter):
    """The JobRunner for methods on tables, and the role that answers their questions."""

    def __init__(self, data: Mapping[str, ServedData], store: JobStore, federation: Federation) -> None:
        super().__init__()
        self._data = data
        self._store = store
        self._federation = federation
        self._name_of = federation.name_of
        self._setups: dict[str, Setup] = {}

    def complete(self, tables: dict[str, Any]) -> dict[str, Any]:
        """One site adds, and has rows like all others."""
        return with_settings(tables, {"course.server_trains": True, "topology": {"n": CourseShape(tables).topology_n}})

    def columns(self, config: Config[Any]) -> Sequence[str]:
        """See JobRunner."""
        return role_columns(config)

    def fewest_sites(self, shape: CourseShape, chosen: int) -> int:
        """See JobRunner."""
        return 2 if shape.settings.privacy == "plain" else FEWEST_MASKED

    def check(self, config: Config[Any], sites: Sequence[str]) -> None:
        """See JobRunner."""
        require(
            len(sites) >= self.fewest_sites(config.shape, len(sites)),
            f"course.privacy is 'masked', which needs {FEWEST_MASKED} sites, but the job has only {', '.join(sites)}; "
            "choose or wait for one more, or set it to 'plain', which a person must approve",
        )
        if not config.privacy.plain:
            prepare(config, len(sites))  # a seat without rows: this checks the public ranges and categories

    def party_terms(self, shape: CourseShape, leader: str, submitter: str) -> tuple[str, ...]:
        """See JobRunner."""
        lone = ["Masks do not hide the totals of a category that only one or two sites have."]
        roles = f"{leader} is the server and the hub of these terms.", f"The submitter, {submitter}, gets the result."
        return *roles, *lone * (shape.settings.privacy != "plain" and shape.noise.plain)

    def setup(self, local: LocalJob) -> Setup:
        """The course with this site's table. Raises ConfigError."""
        if (setup := self._setups.get(local.id)) is None:
            table = self._data[local.job.data].table(local.config)
            setup = prepare(local.config, local.seat, data={local.seat: table})
            self._setups = dict([*self._setups.items(), (local.id, setup)][-_PREPARED:])
        return setup

    def forget(self) -> None:
        """Drop the tables of earlier jobs from memory."""
        self._setups = {}

    def review(self, local: LocalJob) -> tuple[SiteFacts, str]:
        """See JobRunner. A question beyond the budget is refused here, before any site is charged for it."""
        shape = local.config.shape
        if shape.topology_family not in ("", "star") or shape.topology_text or not shape.settings.server_trains:
            raise PolicyError("topology: only the leader of a job adds, and it has rows", ("topology",))
        setup = self._with_enough_rows(local) if local.config.privacy.plain else self.setup(local)
        if setup.budgets is not None:
            account = setup.budgets.kept(local.ledgers).account(local.seat, setup.tables[local.seat], local.id)
            with account.ledger as ledger:
                limit = local.ledgers.example_limit if shape.noise.per_example else local.ledgers.limit
                after = account.spent + account.plan.total
                if limit and not ledger.of(local.id) and after.epsilon(limit.delta) > limit.epsilon * (1 + 1e-9):
                    rules = " and ".join(local.policy.epsilon_rules)
                    raise OpenRefusal(f"privacy.epsilon is more than is left of its {rules}; see `p2pfl sites`")
        return self._data[local.job.data].reader(local.config).facts(setup, local.seat), ""

    def _with_enough_rows(self, local: LocalJob) -> Setup:
        """`setup`, for a job without noise. Raises StandsAside."""
        job, config = local.job, local.config
        whole = self._data[job.data].table(config)
        least = max(1, local.policy.rows, config.course.min_rows)
        offers = [each for site, each in self._federation.offers(job.data).items() if site in job.sites]
        shared = set(whole.columns).intersection(*(matches(whole.columns, each.columns) for each in offers))
        try:
            setup = self.setup(local)
        except ConfigError:
            check_unprepared(local.node.id, config, whole, least, shared)
            raise
        check_rows(local.node.id, config, whole, setup.tables[local.seat], least, shared)
        return setup

    def _origin(self, local: LocalJob, adder: SumAdder) -> ResultOrigin:
        """Without noise, a site that has too few rows stands aside, so all that remain add rows."""
        job = local.job
        return ResultOrigin(
            data=job.data,
            where=local.config.data.where,
            sites=dict(zip(map(self._name_of, job.sites), job.versions, strict=True)),
            sites_with_rows=len(job.sites) if local.config.privacy.plain else None,
            left_out=reasons_of(job, self._name_of),
            lone_columns=adder.lone_columns if isinstance(adder, CountingAdder) else [],
        )

    async def run(self, local: LocalJob) -> bytes:
        """See JobRunner. Only a job with noise has a journal, by which it gives the same noise after a restart."""
        node, job, floors, journal = local.node, local.job, local.policy.floors, None
        setup, is_masked = await asyncio.to_thread(self.setup, local), local.config.course.privacy == "masked"
        save(local.folder / INPUTS, {WHOLE: ModelInputs(DataSchema(), own=SiteSpec.of(local.config.data).own)})

        async def check(sites: tuple[str, ...], masked: bool) -> None:
            if (sites, masked) != (tuple(sorted(job.sites)), is_masked):
                raise AggregationAborted("this sum has other sites or other masking than its job")

        with ExitStack() as held:
            if setup.budgets is not None:
                held.callback((budgets := setup.budgets.kept(local.ledgers)).close)
                upgraded(local.folder).save()
                setup, journal = replace(setup, budgets=budgets), Journal(Folder(local.folder), local.id)
            if is_masked:
                floors = replace(floors, record=local.ledgers.sums(local.id, node.id))
            roles = setup.roles(local.seat, Inline(), journal=journal, floors=floors)
            role = next(each for each in roles if isinstance(each, TableNode))
            held.callback(self.contributors.pop, local.id, None)
            admit = judged(role, local)
            contributor = role.serve(node, local.id, lambda peer: peer == job.leader, check, admit)
            if counts_sites := is_masked and local.config.privacy.plain:
                held.callback(self.contributors.pop, local.id + CATEGORIES, None)
                serve_categories(node, contributor, setup.tables[local.seat])
            if local.seat:
                await local.ended.wait()
                return b""
            adder = SumAdder(node, contributor.run, local.id, job.sites, masked=is_masked)
            if counts_sites:
                assert local.consent is not None, "the service gives it to a job that runs"
                adder = CountingAdder(node, contributor, job.sites, local.config.data, local.consent)
            adder.sending = lambda site, request: self._note(local.id, site, request)
            return await self._lead(local, role, adder)

    async def _lead(self, local: LocalJob, role: TableNode, adder: SumAdder) -> bytes:
        """Add the sums of a job until it has a result. Raises NoResult."""
        try:
            await role.add(local.node, adder, {site: self._name_of(site) for site in local.job.sites})
        except PrivacySpent as error:
            raise NoResult("its privacy budget is spent") from error
        except CourseError as error:
            raise NoResult(str(error)) from error
        if isinstance(role.failure, RareCells):
            raise NeedsRareCells(f"{role.failure.finding}, {ASK_AGAIN}")
        if role.failure is not None:
            raise NoResult(str(role.failure))
        return self._origin(local, adder).added_to(role.result)

    async def reply(self, ask: SumRequest, peer: Peer | None) -> Any:
        """See SumRouter."""
        reply = await super().reply(ask, peer)
        if peer is not None:
            self._note(ask.topic.removesuffix(CATEGORIES), peer.id, reply)
        return reply

    def _note(self, job_id: str, site: str, message: Message) -> None:
        if what := kind_of(body := encode(message)):
            self._store.records[job_id].note_sent(what, [self._name_of(site)], body.bulk + len(body.json))
