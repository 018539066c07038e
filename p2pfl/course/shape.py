"""The one description of a course: how it flows, who takes part, where its model comes from, and what it ends with.

Each site derives it itself. It imports neither torch nor the algorithm, so its tables may come from any peer.
"""

from dataclasses import dataclass
from functools import cached_property
from typing import Any, Literal

import msgspec

from p2pfl.bounds import ENDLESS
from p2pfl.course.catalogue import CATALOGUE, FLOWER, AlgorithmEntry, Family, Result, entry_of
from p2pfl.course.kinds import CourseKind, kind_of_family
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.learn.compression.settings import CompressSpec
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.per_seat import NodeSpec, TrainSpecs
from p2pfl.privacy.spec import PrivacySpec
from p2pfl.rounds.common_settings import CommonSettings, Setting, value_at
from p2pfl.rounds.privacy_names import CONSISTENT, HOOD, PRIVACY, SECAGG
from p2pfl.rounds.stopping import Goal

__all__ = ["OWN_MODEL", "SCRIPT_MODEL", "CourseShape", "Flow", "Membership"]


Flow = Literal["server", "peers", "columns", "tables"]
"""Updates go to a server or to neighbours; parties have different columns; or sites add up sums over their tables."""
Membership = Literal["fixed", "open", "hubless"]
"""`open`: nodes come and go, and the hub gives them seats. `hubless`: each member admits newcomers."""

SCRIPT_MODEL = "script"
"""As `model.name` in a file: the sites run a script with a `Group`. The course that runs has OWN_MODEL."""
OWN_MODEL = "own"
"""The `model.name` of a running course whose sites' scripts bring the model and the data."""
_USUAL_SEATS = 9  # the default of topology.n
_FLOWS: dict[Family, Flow] = {"gossip": "peers", "vertical": "columns", "tables": "tables"}
_SIGNATURES: dict[Flow, tuple[str, ...]] = {
    "server": ("fraction",),
    "tables": ("min_rows", "privacy", "server_trains"),
    "columns": ("key_bits", "label_epsilon"),
    "peers": ("evaluators",),
}
"""The settings by which the flow of a user's algorithm is known. It inherits them from one of the shared classes."""


@dataclass(frozen=True)
class CourseShape:
    """A typed view of a course. Single settings never raise, so they also serve for the stored course of any release.

    The properties that return a whole table raise ConfigError and msgspec.ValidationError for an invalid one.

    >>> shape = CourseShape({"course": {"name": "dpsgd", "rounds": 5}, "topology": {"open": True}})
    >>> shape.flow, shape.membership, shape.result, shape.settings.rounds
    ('peers', 'hubless', 'model', 5)
    """

    tables: Any
    """The course as nested tables, or as a `Config`."""

    algorithm = Setting("", "course.name")
    seed = Setting(0)
    is_open = Setting(False, "topology.open")
    least = Setting(2, "topology.least")
    topology_family = Setting("", "topology.family")
    topology_file = Setting("", "topology.file")
    topology_text = Setting("", "topology.text")
    topology_parameters = Setting[dict[str, Any]]({}, "topology.parameters")
    topology_edges = Setting(2, "topology.parameters.edges")  # of the family hierarchy
    topology_n = Setting(0, "topology.n")  # 0: not known
    source = Setting("", "data.source")
    files = Setting[tuple[str, ...]]((), "data.files")
    label_column = Setting("", "data.label")
    time_column = Setting("", "data.time")
    person_column = Setting("", "data.person")
    task = Setting("", "data.task")
    prepare = Setting("alone", "data.prepare")
    scheme = Setting("iid", "partition.scheme")
    client_holdout = Setting(0.0, "partition.holdout")
    divides_tests = Setting(False, "partition.consistent")
    model_name = Setting("", "model.name")
    model_start = Setting("", "model.start")
    wire = Setting("float32", "model.wire")
    up_feedback = Setting(True, "compress.up.feedback")
    up_memory = Setting("error", "compress.up.memory")
    noise_mode = Setting("plain", "privacy.mode")
    noise_unit = Setting("node", "privacy.unit")
    has_known_noise = Setting(False, "privacy.deterministic_noise")  # anybody can subtract it
    colluders = Setting(1, "privacy.colluders")
    epsilon_goal = Setting(0.0, "privacy.epsilon")
    epsilon_max = Setting(0.0, "privacy.epsilon_max")
    attack = Setting("", "attack.name")
    own_metrics = Setting[tuple[str, ...]]((), "metrics.own")
    pools_metrics = Setting(False, "metrics.pooled")
    groups = Setting[dict[str, Any]]({}, "metrics.groups")

    @property
    def settings(self) -> CommonSettings:
        """The table [course]."""
        return CommonSettings(value_at(self.tables, "course"))

    @property
    def entry(self) -> AlgorithmEntry:
        """The facts about the algorithm. Unknown code has the strictest."""
        return entry_of(self.algorithm)

    @property
    def is_built_in(self) -> bool:
        """Whether p2pfl has the algorithm, and so knows what it sends."""
        return self.algorithm in CATALOGUE

    @property
    def compression(self) -> CompressSpec:
        """The table [compress], with the fractions that p2pfl chooses for this course."""
        given = value_at(self.tables, "compress") or {}
        spec = given if isinstance(given, CompressSpec) else msgspec.convert(given, CompressSpec)
        if self.flow == "server":
            return spec.for_server(has_momentum=self.settings.has_server_momentum)
        return spec.for_gossip(*self.entry.fractions)

    @property
    def is_fedavg(self) -> bool:
        """Whether the algorithm is federated averaging itself, and none of its variants."""
        return self.algorithm == "fedavg"

    @property
    def is_flower_app(self) -> bool:
        """Whether a whole Flower app takes the place of the algorithm."""
        return self.algorithm == FLOWER

    @cached_property
    def flow(self) -> Flow:
        """The path that updates take."""
        if self.is_built_in:
            return _FLOWS.get(self.entry.kind, "server")
        for flow, names in _SIGNATURES.items():
            if all(value_at(self.tables, "course", name) is not None for name in names):
                return flow
        return "server"

    @property
    def family(self) -> Family:
        """The family whose protection a site may count on. Unknown code that trains has none, whatever its flow."""
        return "tables" if self.flow == "tables" else self.entry.kind

    @property
    def kind(self) -> CourseKind:
        """The properties and parts of this kind of course, as far as a site may count on them."""
        return kind_of_family(self.family)

    @property
    def membership(self) -> Membership:
        """The way in which nodes get their seats."""
        return "fixed" if not self.is_open else "hubless" if self.flow == "peers" or self.all_give_seats else "open"

    @property
    def is_hubless(self) -> bool:
        """Whether the course is open and among peers."""
        return self.membership == "hubless"

    @property
    def all_give_seats(self) -> bool:
        """Whether the course is open and has an elected leader, so that a newcomer gets its seat from any member."""
        return self.is_open and self.settings.is_elected

    @property
    def is_endless(self) -> bool:
        """Whether the course goes on until its nodes are stopped."""
        return self.settings.rounds == ENDLESS

    @property
    def masks_updates(self) -> bool:
        """Whether sites train, and their updates leave only in masked sums."""
        return self.kind.trains and self.settings.privacy in (*PRIVACY[1:], HOOD)

    @property
    def absence_cause(self) -> str:
        """The first reason why the masked sums of updates cannot wait for all sites; empty if they can."""
        return self._partial_cause if self.masks_updates else ""

    @property
    def _partial_cause(self) -> str:
        """The first reason why a mean of a healthy run may have only some sites; empty if there is none."""
        course = self.settings
        causes = {
            f"a sum of {self.algorithm} has only some sites": self.flow != "server" or self.entry.receivers != "usual",
            "topology.open lets sites come and go": self.is_open,
            "course.fraction is below 1": course.fraction < 1,
            "course.quorum is below 1": course.quorum < 1,
            "course.deadline_seconds ends a round without late sites": course.deadline_seconds,
            "course.over_selection ends a round without the slowest sites": course.over_selection,
            "course.unseen keeps some sites from training": course.unseen,
            "course.robust.groups gives each group of sites its own sum": course.robust_groups > 1,
        }
        return next(filter(causes.get, causes), "")

    @property
    def can_grow(self) -> bool:
        """Whether this is a script's star that takes further sites while it runs. `topology.n` then only begins it."""
        course = self.settings
        has_rounds_of_all = self.is_built_in and self.entry.module != "fedbuff" and not self._partial_cause
        # Noise, shares and short or clipped words are planned for the number of sites, and a file names each seat.
        has_usual_sums = course.privacy in ("plain", SECAGG, CONSISTENT) and not (
            course.secagg_bits or course.secagg_clip
        )
        is_planned = self.noise_mode != "plain" or not has_usual_sums or bool(self.topology_file)
        return self.model_name == OWN_MODEL and has_rounds_of_all and not is_planned

    @property
    def waits_for_sites(self) -> bool:
        """Whether hosts keep the rule in sums/absences. In any other masked course, all sites have had to consent."""
        return self.masks_updates and not self.absence_cause

    @property
    def result(self) -> Result:
        """The kind of result."""
        if not self.is_built_in:
            return "unknown" if self.flow in ("tables", "columns") else "model"
        return self.entry.result

    @property
    def has_local_layers(self) -> bool:
        """Whether a part of the model may stay at each site. Ditto shares a whole model beside its personal one."""
        return bool(self.settings.private) or (self.has_personal_models and self.algorithm != "ditto")

    @property
    def has_personal_models(self) -> bool:
        """Whether the sites end with different models, by the algorithm or by `course.private`."""
        return self.result == "personal models" or bool(self.settings.private)

    @property
    def ends_with_own_models(self) -> bool:
        """Whether each site takes away a model that is made for its own rows, if only by fine-tuning."""
        settings = self.settings
        is_tuned = settings.finetune_epochs > 0 or settings.personal != "none"
        return self.has_personal_models or is_tuned or self.entry.is_personal

    @property
    def clients_evaluate(self) -> bool:
        """Whether the sites measure their models on rows of their own. In gossip, personal models always are."""
        return self.settings.evaluate in ("clients", "both") or (self.flow == "peers" and self.ends_with_own_models)

    @property
    def clients_use_tests(self) -> bool:
        """Whether each client evaluates on test rows: those of its own data, or its share of the course's."""
        return self.divides_tests or (self.clients_evaluate and not self.client_holdout)

    @property
    def is_judged_by_clients(self) -> bool:
        """Whether the clients' metrics describe the result, and those on the server's test rows do not.

        That is so for personal models, and for a server that is one site among others and has only its own test rows.
        """
        if not self.clients_evaluate:
            return False
        if self.flow == "peers":  # under noise, a node's own rows must not choose its model
            return self.ends_with_own_models and self.noise_mode == "plain"
        return self.ends_with_own_models or (self.scheme == "own" and self.settings.server_trains)

    @property
    def goal(self) -> Goal:
        """The evaluation that counts: for the best model, the end of a run, searches and reports."""
        course = self.settings
        stops = course.patience, course.target, course.target_accuracy
        return Goal(course.best_by, course.best_is, *stops, of_clients=self.is_judged_by_clients)

    @property
    def has_client_tests(self) -> bool:
        """Whether the settings alone show that clients evaluate on other rows than they train on."""
        return self.client_holdout > 0 or self.divides_tests or (self.scheme == "own" and self.pools_metrics)

    @property
    def sends_every_start(self) -> bool:
        """Whether a client gets the whole start of each training from a fixed server, so needs no first weights."""
        is_served = self.is_built_in and self.flow == "server" and not self.settings.is_elected
        return is_served and not self.ends_with_own_models and self.compression.plain

    @property
    def corrects_gradients(self) -> bool:
        """Whether a term is added to every gradient."""
        return self.entry.corrects or entry_of(self.settings.personal).corrects

    @property
    def all_add(self) -> bool:
        """Whether the sites of a method on tables are peers, each of which adds the sums."""
        return self.flow == "tables" and self.topology_family == "full"

    @cached_property
    def seats(self) -> int:
        """The number of nodes."""
        from p2pfl.topology.file import loads  # noqa: PLC0415 - lists and reports of runs need no topologies

        return loads(self.topology_text).schedule.n if self.topology_text else self.topology_n or _USUAL_SEATS

    @cached_property
    def noise(self) -> PrivacySpec:
        """The table [privacy]."""
        return self._table(PrivacySpec, "privacy")

    @cached_property
    def data(self) -> DataSpec:
        """The table [data]."""
        return self._table(DataSpec, "data")

    @cached_property
    def partition(self) -> PartitionSpec:
        """The table [partition]."""
        return self._table(PartitionSpec, "partition")

    @cached_property
    def nodes(self) -> dict[str, NodeSpec]:
        """The tables of [nodes]."""
        return msgspec.convert(value_at(self.tables, "nodes") or {}, dict[str, NodeSpec])

    @property
    def has_seat_variants(self) -> bool:
        """Whether [nodes] gives seats their own data or model."""
        return any(node.data or node.model for node in self.nodes.values())

    @cached_property
    def trains(self) -> TrainSpecs:
        """The training settings by seat."""
        return TrainSpecs.of(self._table(TrainSpec, "train"), self.nodes, self.groups)

    def _table[SpecT](self, kind: type[SpecT], *path: str) -> SpecT:
        table = value_at(self.tables, *path)
        return table if isinstance(table, kind) else msgspec.convert({} if table is None else table, kind)
