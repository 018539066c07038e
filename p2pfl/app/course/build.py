"""Builds what a course file describes: topology, data, model, and the roles of every seat."""

from __future__ import annotations

import importlib.util
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace
from itertools import islice
from typing import TYPE_CHECKING, Any

import torch

from p2pfl.aggregators.spec import RobustSpec
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, TopologySpec, check_config, seat_tables, with_host_trains
from p2pfl.app.course.graph_data import whole_batches
from p2pfl.app.course.own_code import OWN_MODEL
from p2pfl.app.course.own_data import load_examples
from p2pfl.app.course.preparation import hides_figures
from p2pfl.app.course.public_data import PublicExamples, public_examples
from p2pfl.app.course.seat_data import AlreadyRead, SeatData, dealt, of_files, training_seats
from p2pfl.app.course.site_tables import site_tables
from p2pfl.app.course.variants import SeatVariants, Variant, read_variants
from p2pfl.attacks.adversary import Adversary
from p2pfl.attacks.poison import check_poison
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import Compute
from p2pfl.data.arrays.from_arrays import undivided
from p2pfl.data.changes import DataRecord
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.described import reading_notes, summary
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.graphs.linked import crossing_notes
from p2pfl.data.names import listed
from p2pfl.data.specs import is_import_path
from p2pfl.data.tables.vertical import deal_columns, read_party, transformed, with_gaps
from p2pfl.errors import ConfigError, P2pflError, pip_install, require
from p2pfl.journal.journal import Journal
from p2pfl.learn.arrays import ArrayLayout, Laid
from p2pfl.learn.bare_model import BareModel
from p2pfl.learn.columns.boosted_trees import TREES, trees_in_round, with_trees
from p2pfl.learn.columns.site_table import SiteTable
from p2pfl.learn.compression.entropy import ByteCount
from p2pfl.learn.evaluation.answers import check_language_metrics
from p2pfl.learn.evaluation.metrics import check_metrics
from p2pfl.learn.import_path import failure_of
from p2pfl.learn.model import LOSSES, Model, build_model
from p2pfl.learn.models.pretrained import check_tokenizer, packing_notes
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.tasks.table import task_name
from p2pfl.learn.training.backends import Tier, former_tier, gains_together, tier_of
from p2pfl.learn.training.flops import sketched_flops
from p2pfl.learn.training.per_seat import HostTrain, NodeSpec, TrainSpecs, as_options
from p2pfl.learn.training.private import private_notes
from p2pfl.learn.training.train import fit
from p2pfl.privacy.minimums import SiteMinimums
from p2pfl.renamed import formerly
from p2pfl.rounds.algorithm import Algorithm, Resumes, SeatContext
from p2pfl.rounds.endless import ENDLESS
from p2pfl.rounds.learner import Learner, SeatExamples
from p2pfl.rounds.secure_settings import MASKED, absence_notes, server_notes
from p2pfl.topology.families import build
from p2pfl.topology.file import loads
from p2pfl.topology.graph import OPEN, Topology
from p2pfl.topology.schedule import Schedule

if TYPE_CHECKING:
    from p2pfl.app.course.privacy_budgets import Budgets
    from p2pfl.privacy.report import PrivacyReport

__all__ = [
    "Setup", "attack_notes", "build_topology", "compression_notes", "data_notes", "data_record", "hash_figures",
    "prepare", "privacy_notes", "scaling_figures", "topology_notes", "training_notes", "with_budgets",
]  # fmt: skip

_MANY = 10  # clients; fewer gain nothing by being trained together
_SOME = 100  # of them, whose sizes tell of all
_FEW_FLOPS = 3e5  # of training, by example; torch.func is three times as fast at 3e4, and gains nothing at 5e6
_ALL_AWAKE = 1000  # clients up to which a simulation holds all of them at once, as hosts would


@formerly(is_bare="has_external_model")
@dataclass(frozen=True, slots=True)
class Setup:
    """A prepared course. `shards` has the training examples by seat, without seats that have none."""

    config: Config[Any]
    course: Algorithm  # the released name of `algorithm`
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
    """The tables by seat, if the algorithm is `of_tables`. The data set and the model are then empty."""
    newer: dict[int, SeatExamples] = field(default_factory=dict, kw_only=True, compare=False, repr=False)
    """The examples that seats have got while the course runs; see `renew`."""
    variants: SeatVariants | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The data and models of all seats, if [nodes] gives some their own. `dataset` and `model` are then the general
    ones in a simulation, and those of its seat on a host."""
    public: PublicExamples | None = field(default=None, kw_only=True, compare=False, repr=False)
    """The examples of `data.public`."""
    host_nodes: Mapping[str, NodeSpec] = field(default_factory=dict, kw_only=True)
    """The training settings that this host has chosen, in place of [nodes]; see `with_host_train`."""
    trains: TrainSpecs = field(init=False, compare=False)
    """The training settings by seat."""
    adversary: Adversary | None = field(init=False, compare=False)
    """The attackers, if there are any."""

    def __post_init__(self) -> None:
        config, adversary = self.config, None
        if config.attack.name:
            seats = self.algorithm.holders(self.topology.union, config.course)
            adversary = Adversary(config.attack, config.seed, seats, self._honest)
        nodes = self.host_nodes or config.nodes
        object.__setattr__(self, "trains", TrainSpecs.of(config.train, nodes, config.metrics.groups))
        object.__setattr__(self, "adversary", adversary)

    @property
    def algorithm(self) -> Algorithm:
        """The algorithm that the course names."""
        return self.course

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
            tier_of(self.model, setup.trains[seat])
        return setup

    @property
    def has_external_model(self) -> bool:
        """Whether model and data are stand-ins, because only the sites' own code has them."""
        return isinstance(self.model, BareModel)

    @property
    def has_overlay(self) -> bool:
        """Whether it is an open course among peers. `topology` then has no links."""
        return self.topology.family == OPEN

    @property
    def is_endless(self) -> bool:
        """Whether the course goes on until its nodes are stopped."""
        return bool(self.config.course.rounds == ENDLESS)

    @property
    def servers(self) -> list[int]:
        """The seats that aggregate for others. They have no examples, unless `course.server_trains` is set."""
        return sorted(set(range(self.topology.n)).difference(self.algorithm.learners(self.topology.union)))

    @property
    def sleepers(self) -> Collection[int]:
        """Seats whose nodes a simulation creates only while they are needed."""
        if self.config.compress.up.stateful or not self.config.privacy.plain or self.config.topology.open:
            return ()
        asleep = self.algorithm.sleepers(self.topology.union, self.config.course)
        return asleep if len(asleep) > _ALL_AWAKE else ()

    @property
    def tier(self) -> Tier:
        """The training backend of the model, and the reason why it is not a faster one."""
        if self.parts or self.algorithm.of_tables:
            return Tier("own", f"{self.algorithm.name} takes its own steps")
        if self.config.privacy.per_example:
            return Tier("plain", "privacy.unit is example")
        return tier_of(self.model, self.config.train)

    @property
    def former_tier(self) -> Tier:
        """The same for a run that an earlier release began."""
        tier = self.tier
        return (tier.name == "cohort" and former_tier(self.model, self.config.train)) or tier

    @property
    def layout(self) -> ArrayLayout:
        """The layout of a simulation's final model in its vector. If the model has parts, they follow each other."""
        if not self.parts:
            return ArrayLayout(self.model.layout.schema)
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
        if self.adversary is not None or self.variants is not None or self.public is not None:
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

    def report(self) -> PrivacyReport | None:
        """The privacy budget that the seats have spent, if there is a bound."""
        return None if self.budgets is None else self.budgets.report()

    @property
    def noise_warnings(self) -> tuple[str, ...]:
        """Sentences about noise that will not do what the user expects."""
        return () if self.budgets is None else self.budgets.warnings

    def learner(self, seat: int, compute: Compute) -> Learner:
        """The learner of one seat. It may be an attacker."""
        honest = self._honest(seat, compute)
        return honest if self.adversary is None else self.adversary.enlist(honest)

    def _honest(self, seat: int, compute: Compute) -> Learner:
        shard, validation = self.shards.get(seat), None
        config = self.config
        holdout, by_class = config.partition.holdout, config.partition.consistent
        if shard is not None and holdout > 0 and not self.has_external_model:
            shard, validation = shard.split(holdout, config.seed, by_class=by_class)
        own: Variant | Setup = self if self.variants is None else self.variants[seat]
        test, own_test = own.dataset.test, self.tests.get(seat)
        if own_test is None and shard is not None and config.metrics.pooled and config.partition.scheme == "own":
            own_test = shard.dataset.test
        model, newer = self.parts.get(seat, own.model), self.newer if self.is_endless else None
        examples = SeatExamples(shard, validation, test, own_test)
        metrics = own.config.metrics
        variety = own.variety if isinstance(own, Variant) else None
        public = None if self.public is None else self.public.shard
        return Learner(
            seat, config.seed, model, whole_batches(self.trains[seat], shard), compute, *examples, metrics,
            newer=newer, variety=variety, public=public,
        )  # fmt: skip

    def renew(self, seat: int, data: Any = None) -> None:
        """Read the examples of a seat again, in an endless course. Its roles use them from their next round on.

        `data`: examples in memory; see `prepare`. Raises UserError if they do not fit, and then the former ones stay.
        """
        require(self.is_endless, "only an endless course takes new data; set course.endless = true")
        self.adopt(self.reread(self.config, seat, data), seat)

    def reread(self, config: Config[Any], seat: int, data: Any = None) -> Setup:
        """This course with a seat's present data, prepared like its first ones. `config` says how to read them."""
        seats, like = training_seats(config, self.topology.union), ExpectedSchema.of(self.dataset, "the course")
        own = config.partition.scheme == "own"
        found = of_files(config, seats, seat, like, data) if own else dealt(config, seats, like, data)
        return replace(self, dataset=found.dataset, shards=found.shards, tests=found.tests, newer={})

    def adopt(self, newer: Setup, seat: int) -> None:
        """Give the roles of a seat the examples that `reread` has found."""
        learner = newer.learner(seat, Inline())
        self.newer[seat] = SeatExamples(learner.shard, learner.validation, learner.test, learner.own_test)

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
        context = self.context(seat, compute, stop, journal, floors)
        roles = self.algorithm.play(context)
        if self.has_overlay:
            from p2pfl.rounds.gossip.open_roles import with_overlay  # noqa: PLC0415 - loads the overlay

            roles = with_overlay(roles, context)
        if getattr(context.settings, "has_finale", False):
            from p2pfl.rounds.finish.final_model import finishing  # noqa: PLC0415 - loads the engines of gossip

            roles = finishing(roles, context)
        if journal is not None and (last := journal.last()) is not None:
            (role,) = (role for role in roles if isinstance(role, Resumes))
            role.resume(last.state)
        if self.config.attack.lies and seat in self.config.attack.seats:
            from p2pfl.attacks.lies import corrupt  # noqa: PLC0415 - loads the engines of gossip

            corrupt(roles, self.config.attack.lies, self.topology.n)
        return roles

    def check(self) -> None:
        """Raise ConfigError if the settings do not suit the model, the data or the topology. This creates no role."""
        name = self.config.course.name
        try:
            varied = {} if self.variants is None else {own: seat for seat, own in self.variants.seats.items()}
            for seat in self.tables or (0, *varied.values()):
                self.algorithm.check(self.context(seat, Inline()))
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
        context = SeatContext(
            seat,
            self.topology,
            self.learner(seat, compute),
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
            data=self.config.data,
            is_dealt=self.config.partition.scheme != "own",
        )
        if not self.has_overlay:
            return context
        from p2pfl.rounds.gossip.open_roles import on_overlay  # noqa: PLC0415 - loads the overlay

        return on_overlay(context, self.config.topology.degree, self.config.topology.least)


def build_topology(spec: TopologySpec, course: Algorithm) -> Schedule:
    """The graph of a course. Raises ConfigError if the algorithm cannot run on it."""
    topology: Schedule
    if spec.open and course.traits is not None and not course.traits.server:
        return Topology(((),) * spec.n, family=OPEN)
    if spec.file:
        topology = loads(spec.text).schedule
        sentence = f"topology.n is {spec.n}, and the file {spec.file!r} has {topology.n} seats; leave n out"
        require(spec.n in (TopologySpec().n, topology.n), sentence)
    else:
        topology = build(spec.family or course.family, spec.n, **spec.parameters)
    problem = course.needs(topology.union)
    if problem:
        raise ConfigError(f"topology: {course.name} cannot run on {topology!r}: {problem}")
    sentence = f"topology.n is {topology.n}, which leaves {course.name} without a node that has examples; raise it"
    require(len(course.learners(topology.union)) > 0, sentence)
    return topology


def topology_notes(config: Config[Any]) -> list[str]:
    """Notes about the topology that matter before a long run, one line each."""
    if not config.topology.file:
        return []
    return list(loads(config.topology.text).notes(config.course.rounds))


def privacy_notes(config: Config[Any]) -> list[str]:
    """Notes about what others can learn from this node's updates, one line each; none if updates are hidden."""
    if not config.privacy.plain and ALGORITHMS[config.course.name].of_tables:
        return config.privacy.notes
    if not config.privacy.plain or getattr(config.course, "privacy", "plain") not in ("plain", MASKED):
        absences = absence_notes(config.course, config.privacy.mode, is_open=config.topology.open)
        return [*config.privacy.notes, *server_notes(config.course), *absences]
    usual = "privacy is plain: links are encrypted, but anyone who receives an update can infer training data"
    selection = getattr(config.course, "exposed_selection", ())
    return [*str(getattr(config.course, "exposed", usual)).splitlines(), *selection]


def attack_notes(config: Config[Any]) -> list[str]:
    """Notes about attackers, and about a robust rule without an effect, one line each."""
    robust = getattr(config.course, "robust", RobustSpec())
    open_to_all = "course.robust.rule is mean, which keeps no malicious update out"
    idle = [open_to_all] if robust.plain and robust != RobustSpec() else []
    return [str(config.attack), *idle] if config.attack.name else idle


def compression_notes(config: Config[Any]) -> list[str]:
    """A note if an algorithm for compressed messages has no compression."""
    idle = getattr(config.course, "uncompressed", "")
    return [idle] if idle and config.compress.up.plain else []


def data_notes(setup: Setup) -> list[str]:
    """Notes about how the examples were read and divided, one line each."""
    dataset, config = setup.dataset, setup.config
    if setup.algorithm.of_tables:
        unused = config.train != TrainSpec() or config.model != ModelSpec() or config.data.standardise is True
        notes = [*dict.fromkeys(note for table in setup.tables.values() for note in table.notes)]
        idle = [f"[train], [model] and data.standardise have no effect on {config.course.name}"] * unused
        return [*reading_notes((), notes, standardised=True), *data_record(setup).lines(), *idle]
    scaled = bool(config.data.standardise is True or setup.parts or dataset.scaling)
    hidden = config.data.standardise is not False and hides_figures(config) and not dataset.pooled_rows
    why_not = "as the course hides what others could learn, hosts share no means of features" if hidden else ""
    read = reading_notes(dataset.columns, dataset.notes, standardised=scaled, why_not=why_not)
    read += data_record(setup).lines()
    scales = " and ".join(what for what, by in (("features", dataset.scaling), ("labels", dataset.label_scale)) if by)
    if scales:
        pooled = (
            f"the pooled statistics of {dataset.pooled_rows} rows" if dataset.pooled_rows else "one mean and deviation"
        )
        apart = setup.variants is not None and dataset is not setup.variants.general.dataset
        by = "data.ranges" if config.data.ranges else f"{pooled} for {'these data' if apart else 'all hosts'}"
        read.append(f"{scales} are standardised by {by}; data.standardise = false leaves them as they are")
    if dataset.standardised is not None and config.partition.scheme == "own" and not setup.parts:
        read.append(
            "each site standardises by its own statistics, so the model predicts differently at each; see data.ranges"
        )
    if config.data.transform:
        changed = [name for shard in setup.shards.values() for name in shard.dataset.changes]
        read.append(f"data.transform changes {listed(changed) if changed else 'no column of this party'}")
    read += [] if setup.variants is None else setup.variants.notes()
    if config.partition.exchanges_sums:
        read.append("before round 1, sites get sums of the features of each other's nodes, and learn their degrees")
    read += packing_notes(setup.model.module, dataset)
    read += private_notes(setup.model, dataset.train) if config.privacy.per_example else []
    return [*summary(dataset.columns), *read, *crossing_notes(dataset, config.partition), *_output_notes(setup)]


def data_record(setup: Setup) -> DataRecord:
    """The changes to the tables that this process has read: those of a host, or of all sites in a simulation."""
    if setup.parts:  # the parties have the same rows, so those of the first count
        first, *others = (shard.dataset.record for shard in setup.shards.values())
        more = (each for other in others for each in other.changes if each.kind != "rows_dropped")
        return first.plus(each for each in dict.fromkeys(more) if each not in first.changes)
    has_files = setup.config.partition.scheme == "own" or setup.variants is not None
    datasets = [shard.dataset for shard in setup.shards.values()] if has_files else []
    return DataRecord.total(each.record for each in setup.tables.values() or datasets or [setup.dataset])


def _output_notes(setup: Setup) -> list[str]:
    """A note if the model can choose classes that the data do not have."""
    model, classes = setup.model, len(setup.dataset.classes)
    if setup.has_external_model or not 0 < classes < model.width or model.loss is not LOSSES["cross_entropy"]:
        return []
    if task_name(setup.dataset) != "classification" or is_import_path(setup.config.data.task):
        return []
    return [
        f"the model has {model.width} outputs for {classes} classes, so p2pfl predict will refuse it; give its last "
        f"layer {classes} outputs, in model.parameters or by a constructor's parameter named outputs"
    ]


def hash_figures(setup: Setup) -> dict[str, object]:
    """For the report of a gossip run: a sentence on why the hashes of its nodes differ, if they are meant to."""
    config, settings = setup.config, setup.config.course
    common = setup.algorithm.rotates or setup.algorithm.streams(settings, config.compress)
    why = getattr(settings, "why_models_differ", lambda common: "")(common=common) if setup.topology.n > 1 else ""
    return {"hashes_differ": why} if why else {}


def scaling_figures(setup: Setup) -> dict[str, object]:
    """The scale of standardised features, for the report of a run. New data for the model need the same scale."""
    scaling = setup.dataset.scaling
    return {} if scaling is None else {"standardised": scaling.by_name(setup.dataset.features)}


def training_notes(setup: Setup) -> list[str]:
    """Notes about what would make a simulation faster, one line each."""
    if setup.parts:
        native = importlib.util.find_spec("gmpy2") is not None
        return [] if native else [f"with gmpy2, encryption takes a fraction of the time: {pip_install('gmpy2>=2.2')}"]
    model, train = setup.model, setup.config.train
    if len(setup.shards) < _MANY or setup.config.privacy.per_example or not gains_together(model, train):
        return []
    sizes = [len(setup.shards[seat]) for seat in islice(setup.shards, _SOME)]
    unequal = 2 * max(map(sizes.count, sizes)) < len(sizes)  # only clients of equal size are batched
    if unequal or sketched_flops(model, setup.dataset) > _FEW_FLOPS:
        return []
    return [
        "--train.tier functional would train clients together, with results that agree with those of hosts to rounding"
    ]


def prepare(
    config: Config[Any],
    seat: int | None = None,
    like: ExpectedSchema | None = None,
    *,
    blank: bool = False,
    data: Any = None,
) -> Setup:
    """Load the data, and build the model and the topology. `seat`: the seat of this host; None: a simulation of all.

    `like`: the columns and classes that the other hosts have, and this host needs, too. `blank`: this host has no data.
    `data`: examples in memory, instead of those of `data.source`: everything that a function there may return (see
    docs/data.md). With `partition.scheme = "own"`, a dict from seats to such examples.

    Raises UserError if the configuration cannot work.
    """
    check_config(config)
    require(
        config.model.name != OWN_MODEL,
        f"model.name is {OWN_MODEL!r}, so each site's script brings the model and the data; start the scripts, for "
        "example with p2pfl launch 3 train.py, or name a model",
    )
    if data is not None and not isinstance(data, AlreadyRead):
        config = replace(config, data=replace(config.data, source="in memory"))
    course = ALGORITHMS[config.course.name]
    topology = build_topology(config.topology, course)
    seats = training_seats(config, topology.union)
    if course.of_tables:
        return _of_tables(config, course, topology, site_tables(config, seats, seat, data))
    _check_groups(config, seats)
    TrainSpecs.of(config.train, config.nodes, config.metrics.groups).check(seats)
    if course.party_model is not None:
        setup = _by_columns(config, course, topology, seat, data)
        setup.check()
        return setup
    if seat_tables(config).varied:
        variants, found = read_variants(config, course, seats, _model, (seat, like, blank), data)
        model = (variants.general if seat is None else variants[seat]).model
    else:
        variants, found = None, _seat_data(config, seats, seat, like, blank=blank, data=data)
        check_metrics(config.metrics.own, found.dataset)
        model = _model(config, found.dataset)
    public = public_examples(config.data, found.dataset, found.public)
    setup = Setup(
        config, course, topology, found.dataset, model, found.shards, found.tests, variants=variants, public=public
    )
    if config.attack.name:
        _check_attack(setup, seats, seat)
    setup = with_budgets(setup)
    setup.check()
    return setup


def _seat_data(
    config: Config[Any], seats: Sequence[int], seat: int | None, like: ExpectedSchema | None, *, blank: bool, data: Any
) -> SeatData:
    if blank:
        assert like is not None, "a host without data is told what the others have"
        return SeatData(like.blank())
    if config.partition.scheme == "own":
        return of_files(config, seats, seat, like, data)
    return dealt(config, seats, like, data)


def with_budgets(setup: Setup) -> Setup:
    """Add the privacy budgets of a course with noise. Raises ConfigError if no noise is enough."""
    if setup.config.privacy.plain:
        return setup
    from p2pfl.app.course.privacy_budgets import budgets_of, sampling_of  # noqa: PLC0415 - loads what few courses need

    seats = setup.algorithm.holders(setup.topology.union, setup.config.course)
    learners = [setup.learner(seat, Inline()) for seat in setup.shards if setup.config.privacy.per_example]
    samplings = {each.seat: sampling_of(each.shard, each.train) for each in learners if each.shard}
    budgets = budgets_of(setup.config, setup.topology, seats, setup.model.layout.numel, samplings, setup.dataset)
    return replace(setup, budgets=budgets)


def _check_groups(config: Config[Any], seats: Sequence[int]) -> None:
    for group, members in config.metrics.groups.items():
        for seat in members:
            require(seat in seats, f"metrics.groups: {group} has seat {seat}, which holds no examples; leave it out")


def _check_attack(setup: Setup, seats: Sequence[int], seat: int | None) -> None:
    spec = setup.config.attack
    spec.check(seats)
    if seat is not None:
        spec.check_host()
    rounds = setup.config.course.rounds
    name, first = ("only_round", spec.only_round) if spec.only_round else ("every", spec.every)
    require(first <= rounds, f"attack.{name} is {first}, but course.rounds is {rounds}, so nobody attacks; lower it")
    check_poison(spec, setup.dataset)
    unseen = next((other for other in spec.watched(seats) if other not in setup.shards), None)
    sentence = f"attack.name is {spec.name!r}, and this host does not have the examples of seat {unseen}"
    alone = f"{sentence}; choose an attack that goes by its own update, such as sign-flip"
    require(unseen is None or seat not in spec.seats, alone)


def _model(config: Config[Any], dataset: Dataset) -> Model:
    model = build_model(config.model, dataset, config.seed, noised=not config.privacy.plain, data=config.data)
    sentence = "model.loss does not depend on the model's parameters; leave out detach(), item() and no_grad()"
    require(model.graph.learns or bool(config.train.function), sentence)
    check_tokenizer(model.module, config.data.tokenizer)
    if dataset.vocabulary:
        check_language_metrics(config.metrics.own, config.data, model)
    for train in TrainSpecs.of(config.train, config.nodes, config.metrics.groups).different:
        tier_of(model, train)  # raises if `train.tier` names one that cannot train it
        if train.optimizer != "sgd":  # one step, or every client would find out by itself that it is misspelt
            fit(model.initial, model, Shard(dataset, dataset.train_indices[:2]), replace(train, steps=1), seed=0)
    return model


def _of_tables(config: Config[Any], course: Algorithm, topology: Schedule, tables: Mapping[int, SiteTable]) -> Setup:
    nothing = undivided("no examples", torch.empty(0, 0), torch.empty(0), ())
    setup = with_budgets(Setup(config, course, topology, nothing, Model.empty(), {}, tables=tables))
    setup.check()
    return setup


def keeps_missing(config: Config[Any]) -> bool:
    """Whether empty cells reach vertical trees or statistics as NaN: without data.missing and data.transform."""
    course = ALGORITHMS[config.course.name]
    as_read = config.data.missing == "refuse" and not config.data.transform
    return (
        as_read
        and course.party_model is not None
        and (course.describes or course.party_model(config.course).name == TREES)
    )


def _by_columns(config: Config[Any], course: Algorithm, topology: Schedule, seat: int | None, data: Any) -> Setup:
    """Prepare a course whose parties have different columns. With `data.group`, each party has a file of its own."""
    assert course.party_model is not None, "it is a vertical course"
    require(not config.model.start, f"model.start is set, but the parties of {course.name} have models of their own")
    seats = [each for each in range(topology.n) if seat in (None, each)]
    scaled = replace(config.data, standardise=False) if course.describes else config.data
    spec = replace(scaled, standardise=False) if config.data.transform else scaled
    spec = replace(spec, missing="fill") if keeps_missing(config) else spec
    if config.data.group:
        apart = seat is not None or "{seat}" in config.data.source
        require(apart, "data.group is set, so every party has a file; write {seat} in data.source for its number")
        tables = {each: read_party(spec, each, config.seed) for each in seats}
    else:
        whole = load_examples(spec, config.seed, data)
        every = deal_columns(whole, config.partition.columns, topology.n)
        tables = {each: every[each] for each in seats}
    if config.data.transform:
        tables = transformed(tables, scaled, complete=seat is None)
    if keeps_missing(config):
        tables = {each: with_gaps(table) for each, table in tables.items()}
    if 0 in tables:  # only this party has labels
        single = tables[0].y.dim() == 1 and not tables[0].vocabulary
        require(single, f"data.task: {course.name} predicts one class or number for each row; name it in data.label")
        require(len(tables[0].classes) != 1, "data.label has only one class, so there is nothing to learn; check it")
        config.course.check_labels(len(tables[0].classes))
        config.course.check_selection(len(tables[0].classes))
        check_metrics(config.metrics.own, tables[0])
    specs = dict.fromkeys(seats, course.party_model(config.course))
    if specs[seats[0]].name == TREES and seat is None:  # a host without labels learns the number of trees in round 1
        count = config.course.rounds * trees_in_round(len(tables[0].classes))
        specs |= dict.fromkeys(seats[1:], with_trees(specs[0], count))
    parts = {
        each: Model.empty() if course.describes else build_model(specs[each], table, config.seed)
        for each, table in tables.items()
    }
    first = seats[0]
    shards = {each: table.train for each, table in tables.items()}
    return Setup(config, course, topology, tables[first], parts[first], shards, parts=parts)
