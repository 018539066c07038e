"""Loads a course on a host, whether it founds or joins it: reads its data, opens its folder and its privacy ledger."""

import asyncio
from collections.abc import Callable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from functools import partial
from importlib import import_module
from typing import Any

from p2pfl.course.building.own_algorithm import bare_replies, unsaved_state
from p2pfl.course.building.seats import told_kind
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import Config, changed_settings, to_mapping, with_host_trains
from p2pfl.course.hosting.changed_data import record_rows
from p2pfl.course.hosting.course_text import first_model, read_course, text_of
from p2pfl.course.hosting.joining.driver import Joiner, OwnCode
from p2pfl.course.hosting.joining.first_model import has_first, store_first
from p2pfl.course.hosting.joining.offers import CourseText, checked_tables, stored_text
from p2pfl.course.hosting.joining.policy_check import PolicyCheck
from p2pfl.course.hosting.joining.resume import OpenRun, StoredRun
from p2pfl.course.hosting.joining.seats import OwnSeat
from p2pfl.course.hosting.joining.steps import Ready, Seated
from p2pfl.course.hosting.options import NodeOptions
from p2pfl.course.hosting.own_files import share_note
from p2pfl.course.hosting.site_data import SiteData, holders_of, terms_of
from p2pfl.course.own_code import refuse_own_code
from p2pfl.course.permission import NO_FILE, bare_part, host_part, refuse_other_course
from p2pfl.course.policy.rules import Breach
from p2pfl.course.run_files import store_given_settings
from p2pfl.course.runs.agreement import Agreement
from p2pfl.course.shape import OWN_MODEL, CourseShape
from p2pfl.course.status.budget import budget_warning, refuse_spent
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import OwnExport, is_named
from p2pfl.errors import ConfigError, CourseError, PolicyError, require
from p2pfl.learn.first_model import FirstModel
from p2pfl.learn.training.per_seat import as_options
from p2pfl.privacy.account import Account

__all__ = ["Enrolled", "RunOpener", "as_begun", "load_training"]


@dataclass(frozen=True, slots=True)
class Enrolled(Ready):
    """A host that is ready for a run, with its prepared course."""

    setup: Setup
    export: OwnExport
    """The differences between this host's table and the course's."""
    close: Callable[[], None]
    """Closes the run folder and the privacy ledgers."""


class RunOpener(Joiner):
    """The joiner of a host that prepares courses, with what founding a run and joining one have in common."""

    options: NodeOptions

    def __init__(self, policy: PolicyCheck, site: SiteData, config: Config[Any] | None, code: OwnCode | None) -> None:
        """`config`: the host's own course file, if it has one; `code`: the site's own code, if that trains."""
        super().__init__(policy)
        self.site, self.options, self.data, self.config, self.code = site, site.options, site.data, config, code

    def has_external_model(self, config: Config[Any]) -> bool:
        """Whether this host takes part in a course without building its model and reading its data."""
        return self.code is not None or config.model.name == OWN_MODEL

    def check_external_model(self, config: Config[Any], *, trains: bool) -> None:
        """Raise ConfigError if the course cannot work with an external model. `trains`: whether this seat may train."""
        refuse_own_code(config, hooks=self.code is None or self.code.hooks)
        if config.model.name == OWN_MODEL:
            own = f"model.name is {OWN_MODEL!r}, so each site's script brings the model and the data"
            mend = "name a model, or let each site run a script with a p2pfl.Group"
            require(self.code is not None or not trains, f"{own}; {mend}")

    def own_part(self, course: CourseText, before: StoredRun | None = None) -> Config[Any]:
        """Read a peer's course, with this host's data source. Raises ConfigError for code that is not allowed here."""
        allowed, own = self.options.code, self.config
        if own is not None:
            allowed = (*allowed, own.course.name)
            with suppress(ConfigError, CourseError):  # the next line says how such a course differs
                own = self.data.as_in_run(own, read_course(course, allowed))
            refuse_other_course(own, checked_tables(course))
        agreed, source = read_course(course, allowed), self.data.source
        with_host_trains(agreed, {holders_of(agreed)[0]: self.data.train} if self.data.train else {})  # only checks
        if self.has_external_model(agreed):
            config = bare_part(agreed, own, self.options.code)
            return replace(config, data=agreed.data)
        if (self.options.without_data or self.options.dry_run) and not is_named(agreed.data.source):
            source = source or NO_FILE
        config = host_part(agreed, own, source, self.options.code, self.data.start)
        data = replace(config.data, standardise=agreed.data.standardise, prepare=agreed.data.prepare)
        # Only this host's own run says how it reads its data. A peer could choose a way that spoils the epsilon.
        reading = () if before is None else CourseShape(before.course).data.reading
        return replace(config, data=replace(data, reading=reading))

    async def prepared(
        self,
        config: Config[Any],
        seat: int,
        like: ExpectedSchema | None,
        before: StoredRun | None,
        *,
        describes: bool = False,
    ) -> Setup:
        """Read this host's data, and check the course against them. Raises PolicyError, and other UserErrors."""
        setup = await self.site.read(config, seat, like, folder=None if before is None else before.path)
        self.policy.check(terms_of(config), await asyncio.to_thread(self.site.facts, setup, seat, describes=describes))
        return setup

    async def bare(
        self, config: Config[Any], seat: int, first: FirstModel, like: ExpectedSchema | None = None
    ) -> Setup:
        """Prepare the course around its first model, without data."""
        from p2pfl.course.building.bare import prepare_bare  # noqa: PLC0415 - loads torch

        return await asyncio.to_thread(prepare_bare, config, seat, first, DataSchema() if like is None else like.kind)

    async def seated(self, setup: Setup, run: str, own: OwnSeat, before: StoredRun | None) -> Seated:
        """Seat a node that no peer has offered the course. It passes on the hub's own text, if it has stored that."""
        if before is not None and (stored := stored_text(before.journal)) is not None:
            return Seated(stored, own, before)
        if not setup.kind.trains:
            kind = DataSchema()
        elif setup.parts or not len(setup.dataset.test_indices):  # without any, a client has described the data
            kind = told_kind(setup.config, setup.dataset)
        else:
            kind = self.site.description(setup, own.seat)
        course = await self.announced(setup, own.hub or self.node.id, run, kind, before)
        return Seated(course, own, before)

    async def announced(
        self, setup: Setup, hub: str, run: str, kind: DataSchema, before: StoredRun | None
    ) -> CourseText:
        """The complete course for other nodes, with the trial that it is, if any, and with the hub's signature."""
        course = await asyncio.to_thread(text_of, setup, hub, run, kind, "" if before is None else before.mark.course)
        return replace(course, trial=self.options.trial).signed(self.node.transport.signer)

    async def folder(self, seated: Seated, config: Config[Any]) -> OpenRun:
        """Open the folder of the run; see `open`."""
        is_new = seated.before is None and self.kept is None
        kept = await self.open(seated, to_mapping(config), sealed=self.site.own_course)
        if is_new:
            await asyncio.to_thread(store_given_settings, kept.folder.path, changed_settings(config))
        return kept

    async def enrolled(self, seated: Seated, setup: Setup) -> Enrolled:
        """Open the privacy ledger and the folder, and store the hosts' agreement about their data and this host's rows.

        Raises PolicyError if the run is new on this host, and the budget allows none of its rounds. Also for a harm of
        a user's algorithm that this site has not accepted.
        """
        seat, kind, is_external = seated.own.seat, seated.course.kind, setup.has_external_model
        self._check_own_algorithm(setup, seat)
        if setup.budgets is not None:
            setup = await self.files.open(partial(self._with_ledger, seated, setup))
        ready = seated.ready(kept := await self.folder(seated, setup.config))
        if setup.budgets is not None:
            ledger = setup.budgets.accounts[seat].ledger
            await self.files.open(lambda _: ledger.keep_copy(kept.folder.path))  # the ledger closes its copy
        export = await asyncio.to_thread(self.site.export, setup.config, None if is_external else seat)
        if setup.kind.shares_model:  # with this host's own values in place of withheld ones
            general = setup.at(None).dataset
            kind = replace(kind, features=general.features, classes=general.classes)
        own = setup.with_host_train(seat, self.data.train)
        if is_external and not has_first(kept):
            await store_first(kept.journal, first_model(setup))
        await Agreement(kind, setup.config.data.standardise, setup.config.data.prepare).keep(kept.journal)
        if change := await record_rows(kept, setup):
            self.policy.warn(change)
        self._tell_share(setup, seated)
        if self.data.train:
            self.display.line(f"this site trains with {as_options(self.data.train)}, as course.hosts_may_set allows")
        return Enrolled(ready.courier, kept, own, export, self.files.close)

    def _check_own_algorithm(self, setup: Setup, seat: int) -> None:
        if problem := unsaved_state(setup.own_halves):
            self.policy.stop("unsaved_state", *problem)
        if setup.data_of(seat) is None or not (replies := bare_replies(setup.own_halves)):
            return
        cure = "send those values in the payload of the update"
        if seat and terms_of(setup.config).sums:  # the replies of a server that trains stay on its host
            self.policy.stop("unmasked", f"{replies} are not masked, so the server would see this site's own", cure)
        if not setup.config.privacy.plain:
            self.policy.stop("no_epsilon", f"{replies} get no noise, which would void the epsilon", cure)

    def _tell_share(self, setup: Setup, seated: Seated) -> None:
        """Say which of its rows this host uses, unless the course says that it uses all."""
        share = share_note(setup, seated.own.seat)
        if share and (self.data.lacks_scheme or (self.config is None and seated.before is not None)):
            self.policy.warn(share)
        elif share:
            self.display.line(f"note: {share}")
        elif self.data.lacks_scheme and setup.config.partition.scheme == "own":
            self.policy.warn(
                "the course names no partition.scheme, so each host uses all rows of its own file; set it to 'own' if "
                "the files differ, or to 'iid' if they are copies, whose rows would now count once for each host"
            )

    def budget_breaches(self, setup: Setup, seat: int, run: str = "a new run") -> list[Breach]:
        """A warning if this site's privacy budget is not enough for the course; a refusal if for no round."""
        if setup.budgets is None or setup.data_of(seat) is None:
            return []
        noise, rounds = setup.config.privacy, setup.config.course.rounds
        with self.options.ledgers.of_data(seat, create=False, unit=noise.unit) as ledger:
            try:
                refuse_spent(account := Account(ledger, setup.budgets.plan(seat), run), rounds)
            except PolicyError as error:
                return [Breach(error.rules[0], str(error))]
            sentence = budget_warning(account, rounds)
        rule = "example_epsilon_max" if noise.per_example else "epsilon_max"
        return [Breach(rule, sentence, binding=False)] if sentence else []

    def _with_ledger(self, seated: Seated, setup: Setup, held: ExitStack) -> Setup:
        assert setup.budgets is not None, "the course has noise"
        budgets, seat, rounds = setup.budgets.kept(self.options.ledgers), seated.own.seat, setup.config.course.rounds
        held.callback(budgets.close)
        self.display.lines(self.options.ledgers.adopt_older())
        account = budgets.account(seat, setup.data_of(seat), seated.course.run)
        if seated.before is None:
            refuse_spent(account, rounds)
        if sentence := budget_warning(account, rounds):
            self.policy.warn(sentence)
        return replace(setup, budgets=budgets)


def as_begun(config: Config[Any], before: StoredRun | None) -> tuple[Config[Any], ExpectedSchema | None]:
    """The course with the hosts' agreement from the start of the run, and the description of their data, if known."""
    if before is None:
        return config, None
    agreement = Agreement.of(before.journal) or Agreement(DataSchema(), config.data.standardise is True)
    data = replace(config.data, standardise=agreement.standardise, prepare=agreement.prepare)  # type: ignore[arg-type]  # DataSpec checks it
    return replace(config, data=data), ExpectedSchema(agreement.kind, "the hub") if agreement.kind.shape else None


async def load_training(shape: CourseShape) -> None:
    """Load torch on another thread, if a course needs it. On the event loop, peers would take the silence for death."""
    if shape.kind.trains:
        await asyncio.to_thread(import_module, "p2pfl.course.hosting.model_run")
