"""A prepared course, which creates the roles of every seat."""

from __future__ import annotations  # noqa: TID251 - or notebooks could not show the public signatures

import math
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pfl.bounds import ENDLESS
from p2pfl.compute.inline import Inline
from p2pfl.course.building.own_algorithm import bare_replies
from p2pfl.course.building.seats import training_seats, trains_in_part
from p2pfl.course.config import Config, with_host_trains, with_settled_weights
from p2pfl.course.kinds import CourseKind, kind_of_algorithm
from p2pfl.data.changes import DataRecord
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import ConfigError, P2pflError, require
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import ArrayLayout, Laid
from p2pfl.learn.compression.entropy import ByteCount
from p2pfl.learn.import_path import failure_of
from p2pfl.learn.specs import BY_CLIENTS, Tier, TrainSpec
from p2pfl.learn.training.per_seat import HostTrain, NodeSpec, TrainSpecs, as_options
from p2pfl.rounds.algorithm import Algorithm, Remembering, Resumes, SeatContext
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.topology.graph import OPEN
from p2pfl.topology.schedule import Schedule

if TYPE_CHECKING:
    from p2pfl.attacks.adversary import Adversary
    from p2pfl.compute.job import Compute
    from p2pfl.course.building.public_data import PublicExamples
    from p2pfl.course.building.variants import SeatVariants
    from p2pfl.course.privacy_budgets import Budgets
    from p2pfl.data.dataset import Dataset, Shard
    from p2pfl.learn.model import Model
    from p2pfl.privacy.report import PrivacyReport
    from p2pfl.rounds.learner import Learner, SeatExamples

__all__ = ["Setup", "roles_of", "with_budgets"]

_ALL_AWAKE = 1000  # clients up to which a simulation holds all of them at once, as hosts would


@dataclass(frozen=True, slots=True)
class Setup:
    """A prepared course. `shards` has the training examples by seat, without seats that have none."""

    config: Config[Any]
    course: Algorithm  # `algorithm` is the same, and reads better
    topology: Schedule
    dataset: Dataset
    model: Model
    shards: Mapping[int, Shard]
    tests: Mapping[int, Shard] = field(default_factory=dict)
    """The test examples by seat, if the test part is divided among the clients."""
    parts: Mapping[int, Model] = field(default_factory=dict)
    """The parts of the model by seat, in a course whose parties have different columns."""
    tally: ByteCount = field(default_factory=ByteCount, compare=False)
    """Counts the bytes that compression has saved."""
    budgets: Budgets | None = None  # where what is learned of the seats is bounded
    tables: Mapping[int, SiteTable] = field(default_factory=dict, kw_only=True)
    """The tables by seat, if the course trains nothing. The data set and the model are then empty."""
    newer: dict[int, SeatExamples] = field(default_factory=dict, kw_only=True, compare=False, repr=False)
    """The examples that seats have got while the course runs; see `renew`."""
    variants: SeatVariants | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The data and models of all seats, if [nodes] gives some their own. `dataset` and `model` are then the general
    ones in a simulation, and those of its seat on a host."""
    public: PublicExamples | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The examples of `data.public`."""
    course_tests: tuple[Shard, ...] = field(default=(), kw_only=True, compare=False, repr=False)
    """The test rows of all sites, in a simulation in which they bring their own. Empty: those of `dataset`."""
    host_nodes: Mapping[str, NodeSpec] = field(default_factory=dict, kw_only=True)
    """The training settings that this host has chosen, in place of [nodes]; see `with_host_train`."""
    own_halves: list[type[Remembering]] = field(default_factory=list, kw_only=True, compare=False, repr=False)
    """The halves of a user's algorithm that `check` has found: the server's, then a client's if data are here."""
    trains: TrainSpecs = field(init=False, compare=False)
    """The training settings by seat."""
    adversary: Adversary | None = field(init=False, compare=False)
    """The attackers, if there are any."""

    def __post_init__(self) -> None:
        # A host puts the course of its file back into its setup, and must still weigh as it has told the others.
        object.__setattr__(self, "config", with_settled_weights(self.config))
        config, adversary = self.config, None
        if config.attack.name:
            from p2pfl.attacks.adversary import Adversary  # noqa: PLC0415 - loads torch

            seats = self.algorithm.holders(self.topology.union, config.course)
            adversary = Adversary(config.attack, config.seed, seats, self._honest)
        nodes = self.host_nodes or config.nodes
        object.__setattr__(self, "trains", TrainSpecs.of(config.train, nodes, config.metrics.groups))
        object.__setattr__(self, "adversary", adversary)

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm that the course names."""
        return self.course

    @property
    def kind(self) -> CourseKind:
        """The properties and parts of this kind of course."""
        return kind_of_algorithm(self.course)

    def at(self, seat: int | None) -> Setup:
        """The course with the settings, the data and the model of one seat. None: with the general ones."""
        if self.variants is None:
            return self
        own = self.variants.general if seat is None else self.variants[seat]
        return replace(self, config=own.config, dataset=own.dataset, model=own.model)

    def with_host_train(self, seat: int, own: HostTrain) -> Setup:
        """The course in which a seat trains with its host's own settings. `config` stays as all hosts have it.

        Raises ConfigError if they do not suit the course or its model.
        """
        if not own:
            return self
        require(seat in self.shards, f"{as_options(own)} is given, but seat {seat} does not train; leave it out")
        setup = replace(self, host_nodes=with_host_trains(self.config, {seat: own}).nodes)
        if not self.has_external_model:
            _tier_of(self.model, setup.trains[seat])
        return setup

    @property
    def has_external_model(self) -> bool:
        """Whether model and data are stand-ins, because only the sites' own code has them."""
        return self.kind.trains and self.model.is_external

    @property
    def has_overlay(self) -> bool:
        """Whether it is an open course among peers. `topology` then has no links."""
        return self.topology.family == OPEN

    @property
    def graph_name(self) -> str:
        """The name of the links for people. Nodes that elect their server all link to each other."""
        return "peers" if self.config.shape.settings.is_elected else self.topology.family

    @property
    def is_endless(self) -> bool:
        """Whether the course goes on until its nodes are stopped."""
        return bool(self.config.course.rounds == ENDLESS)  # asked for each client, so without making a shape

    @property
    def has_server(self) -> bool:
        """Whether seat 0 leads the course: as its server, or as the party with the labels."""
        return 0 not in self.algorithm.learners(self.topology.union) or bool(self.parts)

    @property
    def servers(self) -> list[int]:
        """The seats that exist to aggregate for others. There are none if all peers train and elect their server."""
        if self.config.shape.settings.is_elected and self.config.shape.settings.server_trains:
            return []
        return sorted(set(range(self.topology.n)).difference(self.algorithm.learners(self.topology.union)))

    @property
    def sleepers(self) -> Collection[int]:
        """Seats whose nodes a simulation creates only while they are needed."""
        if self.config.compress.up.stateful or not self.config.privacy.plain or self.config.topology.open:
            return ()
        asleep = self.algorithm.sleepers(self.topology.union, self.config.course)
        if len(asleep) <= _ALL_AWAKE or self._has_function_with("state"):
            return ()
        sample = self.roles(next(iter(asleep)), Inline())
        return () if any(getattr(role, "stateful", False) for role in sample) else asleep

    def _has_function_with(self, argument: str) -> bool:
        """Whether the `train.function` of any seat takes this argument."""
        trains = [train for train in self.config.shape.trains.different if train.function]
        if not trains or not self.kind.trains or self.has_external_model:
            return False
        from p2pfl.learn.training.user_function import takes  # noqa: PLC0415 - loads torch

        return any(takes(train, argument) for train in trains)

    @property
    def tier(self) -> Tier:
        """The training backend of the model, and the reason why it is not a faster one."""
        if not self.kind.shares_model:
            return Tier("own", f"{self.algorithm.name} takes its own steps")
        if self.config.privacy.per_example:
            return Tier("plain", "privacy.unit is example")
        return _tier_of(self.model, self.config.train)

    @property
    def layout(self) -> ArrayLayout:
        """The layout of a simulation's final model in its vector. If the model has parts, they follow each other."""
        if not self.parts:
            return ArrayLayout(self.model.layout.schema if self.kind.trains else ())
        entries = ((seat, entry) for seat, part in self.parts.items() for entry in part.layout.schema)
        return ArrayLayout(tuple((f"{seat}.{name}", shape, stride) for seat, (name, shape, stride) in entries))

    def own_layout(self, numel: int) -> ArrayLayout:
        """The layout of a host's final model of this size. A party without labels may have a tree for each class."""
        times = numel // self.model.layout.numel if self.parts else 1
        if times == 1:
            return ArrayLayout(self.model.layout.schema)
        schema = self.model.layout.schema
        return ArrayLayout(tuple((name, (shape[0] * times, *shape[1:]), stride) for name, shape, stride in schema))

    @property
    def plain_layout(self) -> Laid:
        """The layout of the model, if clients only train the model that seat 0 sends; else empty.

        Such a client needs no torch: see p2pfl/rounds/server/numpy_client.py. An attacker does.
        """
        if not self.kind.shares_model or any(each is not None for each in (self.adversary, self.variants, self.public)):
            return ()
        from p2pfl.rounds.server.client import Trainer  # noqa: PLC0415 - loads the node, which `prepare` does not need

        seat = next(iter(self.algorithm.learners(self.topology.union)))
        match self.roles(seat, Inline()):
            case (Trainer(only_trains=True, server=0),):
                return self.model.layout.schema
        return ()

    def data_of(self, seat: int) -> Shard | SiteTable | None:
        """The examples or the table of a seat; None if it has neither, or if they are on another host."""
        return self.tables.get(seat, self.shards.get(seat))

    @property
    def record(self) -> DataRecord:
        """The changes to the tables that this process has read: those of a host, or of all sites in a simulation."""
        if self.parts:  # the parties have the same rows, so those of the first count
            first, *others = (shard.dataset.record for shard in self.shards.values())
            more = (each for other in others for each in other.changes if each.kind != "rows_dropped")
            return first.plus(each for each in dict.fromkeys(more) if each not in first.changes)
        has_files = self.config.partition.scheme == "own" or self.variants is not None
        datasets = [shard.dataset for shard in self.shards.values()] if has_files else []
        return DataRecord.total(each.record for each in datasets or [self.dataset])

    @property
    def reading_notes(self) -> Sequence[str]:
        """The reader's guesses and changes, which a site checks before it joins."""
        return (*self.dataset.notes, *self.dataset.record.lines())

    def report(self) -> PrivacyReport | None:
        """The privacy budget that the seats have spent, if there is a bound."""
        report = None if self.budgets is None else self.budgets.report()
        if report is not None and (replies := bare_replies(self.own_halves)):
            return replace(report, epsilon=math.inf, run_epsilon=math.inf, valid=False, voided_by=replies)
        return report

    @property
    def noise_warnings(self) -> tuple[str, ...]:
        """Sentences about noise that will not do what the user expects."""
        return () if self.budgets is None else self.budgets.warnings

    def learner(self, seat: int, compute: Compute) -> Learner:
        """The learner of one seat. It may be an attacker."""
        honest = self._honest(seat, compute)
        return honest if self.adversary is None else self.adversary.enlist(honest)

    def divided(self, seat: int) -> tuple[Shard | None, Shard | None]:
        """The examples that a seat trains on, and those that it holds out by `partition.holdout`."""
        from p2pfl.data.splitting.former_rows import with_former_validation  # noqa: PLC0415 - loads torch

        shard = self.shards.get(seat)
        spec = self.config.partition
        if shard is None or not spec.holdout or self.has_external_model:
            return shard, None
        return with_former_validation(*shard.split(spec.holdout, self.config.seed, by_class=spec.consistent))

    def _honest(self, seat: int, compute: Compute) -> Learner:
        from p2pfl.course.building.graph_data import whole_batches  # noqa: PLC0415 - loads torch
        from p2pfl.rounds.learner import Learner  # noqa: PLC0415 - loads torch

        shard, validation = self.divided(seat)
        config = self.config
        variant = None if self.variants is None else self.variants[seat]
        own = variant or self
        tests = self._common_tests(own.dataset)
        own_test = self.tests.get(seat)
        if own_test is None and shard is not None and config.metrics.pooled and config.partition.scheme == "own":
            own_test = shard.dataset.test
        model, newer = self.parts.get(seat, own.model), self.newer if self.is_endless else None
        public, train = None if self.public is None else self.public.shard, whole_batches(self.trains[seat], shard)
        return Learner(
            seat, config.seed, model, train, compute, shard, validation, next(iter(tests), None), own_test,
            own.config.metrics, newer=newer, variety=variant.variety if variant else None, public=public,
            by_step_length=config.shape.entry.counts_steps, more_tests=tests[1:],
            is_judged_by_clients=config.shape.is_judged_by_clients, is_unseen=self._is_unseen_peer(seat),
        )  # fmt: skip

    def _common_tests(self, dataset: Dataset) -> tuple[Shard, ...]:
        """The rows on which a seat with these data tests the common model. None for a model that nobody ends with."""
        settings = self.config.shape.settings
        is_asked_for = bool(settings.best_by) and not settings.best_by.startswith(BY_CLIENTS)
        if settings.evaluate == "both" and not is_asked_for and trains_in_part(self.config):
            return ()
        if self.course_tests and dataset is self.dataset:
            return self.course_tests
        return (dataset.test,)

    def _is_unseen_peer(self, seat: int) -> bool:
        """Whether a node of a gossip course never trains. They are drawn as a server draws its unseen clients."""
        shape = self.config.shape
        if not shape.settings.unseen or shape.flow != "peers":
            return False
        from p2pfl.rounds.server.client_roster import unseen_seats  # noqa: PLC0415 - loads torch
        from p2pfl.rounds.server.round_rules import RoundRules  # noqa: PLC0415 - the same

        return seat in unseen_seats(range(self.topology.n), RoundRules(unseen=shape.settings.unseen), self.config.seed)

    def renew(self, seat: int, data: Any = None) -> None:
        """Read the examples of a seat again, in an endless course. Its roles use them from their next round on.

        `data`: examples in memory; see `prepare`. Raises UserError if they do not fit, and then the former ones stay.
        """
        require(self.is_endless, "only an endless course takes new data; set course.endless = true")
        self.adopt(self.reread(self.config, seat, data), seat)

    def reread(self, config: Config[Any], seat: int, data: Any = None) -> Setup:
        """This course with a seat's present data, prepared like its first ones. `config` says how to read them."""
        from p2pfl.course.building.seat_data import read_seats  # noqa: PLC0415 - loads torch

        seats, like = training_seats(config, self.topology.union), ExpectedSchema.of(self.dataset, "the course")
        found = read_seats(config, seats, seat, replace(like, ids=self.at(seat).dataset.ids), data)
        return replace(self, dataset=found.dataset, shards=found.shards, tests=found.tests, course_tests=(), newer={})

    def adopt(self, newer: Setup, seat: int) -> None:
        """Give the roles of a seat the examples that `reread` has found."""
        self.newer[seat] = newer.learner(seat, Inline()).examples

    def roles(
        self,
        seat: int,
        compute: Compute,
        stop: int | None = None,
        journal: Journal | None = None,
        floors: SiteMinimums | None = None,
    ) -> tuple[object, ...]:
        """The roles of one seat. `stop`: pause before this round, from 0; `floors`: this host's minimum demands.

        With a journal, the roles save their rounds there, and resume after the last committed one.
        """
        roles = roles_of(self.algorithm, self.context(seat, compute, stop, journal, floors))
        if self.config.attack.lies and seat in self.config.attack.seats:
            from p2pfl.attacks.lies import corrupt  # noqa: PLC0415 - loads the engines of gossip

            corrupt(roles, self.config.attack.lies, self.topology.n)
        return roles

    def check(self) -> None:
        """Raise ConfigError if the settings do not suit the model, the data or the topology. This creates no role."""
        name = self.config.course.name
        require(
            not (self._has_function_with("state") and self.algorithm.has_own_roles),
            f"train.function takes state, which the roles of course.name {name!r} do not save; leave it out, or "
            "declare the algorithm with server_algorithm or gossip_algorithm",
        )
        try:
            varied = {} if self.variants is None else {own: seat for seat, own in self.variants.seats.items()}
            for seat in self.tables or (0, *varied.values()):
                self.algorithm.check(self.context(seat, Inline()))
            if ":" in name and self.kind.trains:
                contexts = (self.context(seat, Inline()) for seat in sorted({0, min(self.shards, default=0)}))
                self.own_halves[:] = (half for context in contexts for half in self.algorithm.halves(context))
        except P2pflError:
            raise
        except Exception as error:
            if ":" not in name:
                raise
            raise ConfigError(f"course.name {name!r} failed: {failure_of(error)}") from error
        if self.budgets is not None:
            self.budgets.accounts.clear()

    def context(
        self,
        seat: int,
        compute: Compute,
        stop: int | None = None,
        journal: Journal | None = None,
        floors: SiteMinimums | None = None,
    ) -> SeatContext:
        """The arguments for the roles of a seat; see `roles`."""
        account = None
        if self.budgets is not None:
            account = self.budgets.account(seat, self.data_of(seat), "" if journal is None else journal.run)
        context = self._context_at(seat, compute)(
            self.config.course if self.variants is None else self.variants[seat].config.course,
            stop,
            journal,
            self.config.compress,
            self.tally,
            floors,
            self.config.privacy,
            account,
            self.tables.get(seat),
            least=self.config.topology.least if self.config.topology.open else 0,
            can_grow=self.config.shape.can_grow,
            data=self.config.data,
            is_dealt=self.config.partition.scheme != "own",
        )
        if not self.has_overlay:
            return context
        from p2pfl.rounds.gossip.open_roles import on_overlay  # noqa: PLC0415 - loads the overlay

        return on_overlay(context, self.config.topology.degree, self.config.topology.least)

    def _context_at(self, seat: int, compute: Compute) -> Callable[..., SeatContext]:
        return partial(SeatContext, seat, self.topology, self.learner(seat, compute))


def roles_of(algorithm: Algorithm, context: SeatContext) -> tuple[object, ...]:
    """The roles of an algorithm, with any overlay and finale. They resume after the last round in the journal."""
    roles = algorithm.play(context)
    if context.topology.family == OPEN:
        from p2pfl.rounds.gossip.open_roles import with_overlay  # noqa: PLC0415 - loads the overlay

        roles = with_overlay(roles, context)
    if CommonSettings(context.settings).tells_rows:
        from p2pfl.rounds.gossip.assemble import weighing  # noqa: PLC0415 - loads the engines of gossip

        roles = weighing(roles, context)
    if CommonSettings(context.settings).has_finale:
        from p2pfl.rounds.finish.final_model import finishing  # noqa: PLC0415 - loads the engines of gossip

        roles = finishing(roles, context)
    if context.journal is not None and (last := context.journal.last()) is not None:
        for role in (role for role in roles if isinstance(role, Resumes)):
            role.resume(last.state)
    return roles


def _tier_of(model: Model, train: TrainSpec) -> Tier:
    from p2pfl.learn.training.backends import tier_of  # noqa: PLC0415 - loads torch

    return tier_of(model, train)


def with_budgets(setup: Setup) -> Setup:
    """Add the privacy budgets of a course with noise. Raises ConfigError if no noise is enough."""
    if setup.config.privacy.plain:
        return setup
    from p2pfl.course.privacy_budgets import budgets_of, sampling_of  # noqa: PLC0415 - loads what few courses need

    seats = setup.algorithm.holders(setup.topology.union, setup.config.course)
    if not setup.kind.trains:
        return replace(setup, budgets=budgets_of(setup.config, setup.topology, seats))
    learners = [setup.learner(seat, Inline()) for seat in setup.shards if setup.config.privacy.per_example]
    samplings = {each.seat: sampling_of(each.shard, each.train) for each in learners if each.shard}
    budgets = budgets_of(setup.config, setup.topology, seats, setup.model.layout.numel, samplings, setup.dataset)
    return replace(setup, budgets=budgets)
