"""Opens a run on a host, whether it founds or joins it: reads its data, opens its folder and its privacy ledger."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from p2pfl.app.course.build import Setup
from p2pfl.app.course.building.bare import prepare_bare
from p2pfl.app.course.building.seats import told_kind
from p2pfl.app.course.config import Config, course_hash, to_mapping
from p2pfl.app.course.references import seal_code
from p2pfl.app.course.run_files import host_trains, store_host_train
from p2pfl.app.host.course_text import (
    first_model,
    text_of,
)
from p2pfl.app.host.joining import OwnSeat
from p2pfl.app.host.offers import store_course, stored_text
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.host.own_code import (
    OwnCode,
    has_first,
    store_first,
)
from p2pfl.app.host.registrar import CourseServer, CourseText
from p2pfl.app.host.resume import OpenRun, StoredRun, begin, resume_run
from p2pfl.app.host.site_data import SiteData, terms_of
from p2pfl.app.host.vetting import PolicyCheck
from p2pfl.app.runs.agreement import Agreement
from p2pfl.app.runs.run_folder import RunMark
from p2pfl.app.status.budget import budget_warning, refuse_spent
from p2pfl.app.terminal.console import Display
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import OwnExport
from p2pfl.errors import PolicyError, require
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.training.per_seat import HostTrain, as_options
from p2pfl.node.node import Node

__all__ = ["Enrolled", "RunOpener", "as_begun"]

OpenT = TypeVar("OpenT")


@dataclass(frozen=True, slots=True)
class Enrolled:
    """A host that is ready for a run: its course, the role that passes the course on, and its stored run."""

    setup: Setup
    courier: CourseServer
    kept: OpenRun
    export: OwnExport = field(default_factory=OwnExport)
    """The differences between this host's table and the course's."""

    def close(self) -> None:
        """Close the run folder and the privacy ledgers."""
        self.kept.folder.close()
        _close_ledgers(self.setup)


@dataclass(frozen=True, slots=True)
class RunOpener:
    """The steps that founding a run and joining one have in common."""

    node: Node
    options: NodeOptions
    display: Display
    vetting: PolicyCheck
    site: SiteData
    config: Config[Any] | None
    """The host's own course file, if it has one."""
    data: LocalData
    code: OwnCode | None
    """The site's own code, if that trains."""

    async def prepared(
        self, config: Config[Any], seat: int, like: ExpectedSchema | None, *, describes: bool = False
    ) -> Setup:
        """Read this host's data, and check the course against them. Raises PolicyError, and other UserErrors."""
        setup = await self.site.read(config, seat, like)
        self.vetting.check(terms_of(config), await asyncio.to_thread(self.site.facts, setup, seat, describes=describes))
        return setup

    async def bare(self, config: Config[Any], seat: int, first: FirstModel, kind: DataSchema) -> Setup:
        return await asyncio.to_thread(prepare_bare, config, seat, first, kind)

    async def told(self, setup: Setup, run: str, own: OwnSeat, before: StoredRun | None = None) -> CourseText:
        """The course as this node sends it to peers: the hub's own text, if this node has stored it."""
        if before is not None and (stored := stored_text(before.journal)) is not None:
            return stored
        hub = self.node.id if own.grant is None else own.grant.registrar
        blank = not len(setup.dataset.test_indices)  # a client has described the data
        kind = (
            told_kind(setup.config, setup.dataset) if blank or setup.parts else self.site.description(setup, own.seat)
        )
        return self.announced(await asyncio.to_thread(text_of, setup, hub, run, kind))

    def announced(self, course: CourseText) -> CourseText:
        """The course with the trial that it is, if any, and with the hub's signature."""
        return replace(course, trial=self.options.trial).signed(self.node.transport.signer)

    async def opened(
        self, setup: Setup, course: CourseText, own: OwnSeat, before: StoredRun | None, *, received: bool = False
    ) -> Enrolled:
        """Open the folder of a new or resumed run; see `enrolled`."""
        setup = await self.bounded(setup, own.seat, course.run, new=before is None)
        try:
            kept = await self.folder(setup.config, course.run, own, before)
        except BaseException:
            _close_ledgers(setup)
            raise
        return await self.enrolled(setup, course, kept, received=received)

    async def enrolled(self, setup: Setup, course: CourseText, kept: OpenRun, *, received: bool) -> Enrolled:
        """Store the hosts' agreement about their data. `received`: others have shaped the course, so it is stored."""
        export = await asyncio.to_thread(
            self.site.export, setup.config, None if setup.has_external_model else kept.mark.seat
        )
        enrolled, kind = Enrolled(setup, CourseServer(course), kept, export), course.kind
        if not setup.parts:  # with this host's own values in place of withheld ones
            general = setup.at(None).dataset
            kind = replace(kind, features=general.features, classes=general.classes)
        try:
            enrolled = replace(enrolled, setup=setup.with_host_train(kept.mark.seat, self.data.train))
            if setup.has_external_model and not has_first(kept):
                await store_first(kept.journal, first_model(setup))
            await Agreement(kind, setup.config.data.standardise, setup.config.data.prepare).keep(kept.journal)
            if received:
                await store_course(kept.journal, course)
        except BaseException:
            enrolled.close()
            raise
        if self.data.train:
            self.display.line(f"this site trains with {as_options(self.data.train)}, as course.hosts_may_set allows")
        return enrolled

    async def folder(self, config: Config[Any], run: str, own: OwnSeat, before: StoredRun | None) -> OpenRun:
        """Open the folder of a resumed run, or make a new one."""

        def opened() -> OpenRun:
            if before is not None:
                _check_host_train(before, self.data.train)
                return resume_run(self.display, before)
            mark = RunMark(run, course_hash(config), self.node.id, own.seat, grant=own.grant, former_tiers=False)
            kept = begin(self.options, self.vetting.marked(mark), to_mapping(config))
            if self.config is not None:
                seal_code(kept.folder.path, to_mapping(config))
            return kept

        kept = await _unless_cancelled(opened, lambda kept: kept.folder.close())
        try:
            self.vetting.sent.open(kept.folder)  # before any data leave
            if before is None:
                store_host_train(kept.folder.path, own.seat, self.data.train)
        except BaseException:
            kept.folder.close()
            raise
        return kept

    async def bounded(self, setup: Setup, seat: int, run: str, *, new: bool) -> Setup:
        """Connect the course to the privacy ledger of this host's data.

        Raises PolicyError if the run is `new` on this host, and the budget allows none of its rounds.
        """
        if (budgets := setup.budgets) is None:
            return setup

        def opened() -> Setup:
            kept = budgets.kept(self.options.ledgers)
            for sentence in self.options.ledgers.adopt_older():
                self.display.line(sentence)
            account, rounds = kept.account(seat, setup.data_of(seat), run), setup.config.course.rounds
            try:
                if new:
                    refuse_spent(account, rounds)
            except PolicyError:
                kept.close()
                raise
            if sentence := budget_warning(account, rounds):
                self.display.line(f"WARNING: {sentence}")
                self.display.row("warning", text=sentence)
            return replace(setup, budgets=kept)

        return await _unless_cancelled(opened, _close_ledgers)


def _check_host_train(before: StoredRun, own: HostTrain) -> None:
    """Raise ConfigError if a host would resume a run with other settings than those that the hub has recorded."""
    then = host_trains(before.path).get(before.mark.seat, {})
    had = f"with {as_options(then)}" if then else "without --train options"
    require(then == own, f"this host began {before.path} {had}; resume it in the same way, or join anew with --fresh")


def _close_ledgers(setup: Setup) -> None:
    if setup.budgets is not None:
        setup.budgets.close()


async def _unless_cancelled(work: Callable[[], OpenT], close: Callable[[OpenT], None]) -> OpenT:
    """Open something on another thread. If this task is cancelled meanwhile, close what the thread has opened."""
    opening = asyncio.create_task(asyncio.to_thread(work))
    try:
        return await asyncio.shield(opening)
    except asyncio.CancelledError:
        close(await opening)
        raise


def as_begun(config: Config[Any], before: StoredRun | None) -> tuple[Config[Any], ExpectedSchema | None]:
    """The course with the hosts' agreement from the start of the run, and the description of their data, if known."""
    if before is None:
        return config, None
    agreement = Agreement.of(before.journal)
    if agreement is None:  # begun by an older p2pfl, which standardised only if data.standardise was true
        return replace(
            config, data=replace(config.data, standardise=config.data.standardise is True, prepare="alone")
        ), None
    like = ExpectedSchema(agreement.kind, "the hub") if agreement.kind.shape else None
    return replace(
        config, data=replace(config.data, standardise=agreement.standardise, prepare=agreement.prepare)
    ), like
