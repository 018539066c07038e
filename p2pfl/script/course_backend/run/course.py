"""Makes the course of a script from what its command says. Where that is silent, the course behaves like a group."""

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from typing import Any

import numpy as np

from p2pfl.bounds import ENDLESS
from p2pfl.consensus.settings import disagreement
from p2pfl.course.building.bare import prepare_bare
from p2pfl.course.building.default_masks import with_masks
from p2pfl.course.building.script_tables import (
    REPLACED_SETTINGS,
    USED_TABLES,
    Tables,
    graph_config,
    sites_of,
    with_masked_weights,
    with_sites,
)
from p2pfl.course.building.seats import build_topology
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import (
    Config,
    default_tables,
    from_mapping,
    to_mapping,
    with_settings,
    with_settled_weights,
)
from p2pfl.course.identity import agreed_settings
from p2pfl.course.own_code import why_not_script
from p2pfl.course.shape import OWN_MODEL, SCRIPT_MODEL, CourseShape
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, require
from p2pfl.host.launched import coordinator_name, site_name
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.first_model import FirstModel
from p2pfl.remedy import Remedy, Wording
from p2pfl.rounds.gossip.sampled import SamplingSettings
from p2pfl.rounds.gossip.settings import GossipSettings
from p2pfl.rounds.server.asynchronous import AsyncSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sums.thresholds import FEWEST_MASKED
from p2pfl.sums.trees.digits import MOST_MEMBERS
from p2pfl.topology.file import loads
from p2pfl.wire.reveals import Reveals

__all__ = ["ScriptCourse", "worded_differences"]

_MASKED_KINDS = (Reveals.MASKED_SUMS, Reveals.MASKED_EXTENTS, Reveals.MASKED_SUM)
_NODES = "topology.n"
_STAND_IN_NUMBERS = 1000  # enough for any compression to select some


class ScriptCourse:
    """The course that every node of a run makes for itself. Only the number of rounds is missing."""

    def __init__(self, tables: Tables, *, masked: bool, wording: Wording = "command") -> None:
        """`tables`: see `with_sites`. Raises ConfigError."""
        self.wording = wording
        """That of this node's user."""
        self._masked = masked
        self._build(tables)

    def _build(self, tables: Tables) -> None:
        masked = self._masked
        self.first_sites = sites_of(tables)
        """The seats of the sites that begin a run."""
        self.sites = self.first_sites
        """The seats of the run's indexes; see `grow_to`."""
        self._given = tables
        graph = graph_config(tables)
        shape = graph.shape
        require(
            isinstance(graph.course, FedAvgSettings | GossipSettings),
            f"course.name is {shape.algorithm!r}, whose own roles do not train a script; derive its settings from "
            "FedAvgSettings or MixingSettings, or let p2pfl train, in a course that names your model",
        )
        used = {name: table for name, table in tables.items() if name in USED_TABLES}
        used["model"] = {"name": OWN_MODEL, "wire": CourseShape(tables).wire}
        used = with_settings(used, {"course.evaluate": "none"})
        if shape.flow == "peers":
            used = with_masked_weights(used, masked=masked)
        used = _with_masks(used, shape, self.wording, masked=masked)
        if shape.flow == "peers" and "finish" not in used["course"]:
            with suppress(ConfigError):  # the protection, the graph or the algorithm rules it out
                used = _working(with_settings(used, {"course.finish": "agree"}))
        self._config = with_settled_weights(from_mapping(_working(used)))
        self.shape = self._config.shape
        first = self.sites[0]
        self.site_seats = range(first, first + MOST_MEMBERS) if self.shape.can_grow else self.sites
        """All seats that a site can get, by their indexes."""
        self.settings = agreed_settings(to_mapping(self._config))
        """Equal at all nodes."""
        members = loads(self.shape.topology_text).members if self.shape.topology_text else ()
        self.names = {member.seat: member.name for member in members}
        """Those that a topology file gives to seats."""

    def grow_to(self, size: int) -> None:
        """Give the run so many indexes, unless it has more."""
        if size > len(self.sites):
            self.sites = self.site_seats[:size]

    def begin_with(self, nodes: int) -> None:
        """Take the `topology.n` with which a run has begun, if this course can grow. Raises ConfigError."""
        if self.shape.can_grow and nodes != self.shape.seats:
            self._build(with_sites(with_settings(self._given, {_NODES: nodes}), None))

    def resume(self, stored: Mapping[str, str]) -> None:
        """`begin_with`, for the `settings` of a stored run."""
        self.begin_with(int(stored.get(_NODES, self.shape.seats)))

    def at_own_size(self, settings: Mapping[str, str]) -> dict[str, str]:
        """Other `settings` as they count once a run has begun. The first size of a course that can grow does not."""
        return {**settings, _NODES: self.settings[_NODES]} if self.shape.can_grow else dict(settings)

    def differences(self, stored: Mapping[str, str], wording: Wording = "command") -> str:
        """Say how the `settings` of a stored run differ from these. One that p2pfl has got since has its default."""
        return worded_differences(self.settings, {**agreed_settings(default_tables(self._config)), **stored}, wording)

    @property
    def has_server(self) -> bool:
        return self.shape.flow == "server"

    @property
    def is_masked(self) -> bool:
        return self.shape.settings.has_secure_sums

    @property
    def min_sites(self) -> int:
        """The number of sites without which a run does not begin, unless a script's patience is over."""
        return self.shape.settings.min_clients or len(self.first_sites)

    @cached_property
    def coordinators(self) -> list[int]:
        """The seats without a script."""
        return [seat for seat in range(self.shape.seats) if seat not in self.sites]

    @cached_property
    def is_in_step(self) -> bool:
        """Whether every site gets every round."""
        course = self._config.course
        if isinstance(course, FedAvgSettings):
            return course.hears_all and course.fraction == 1 and not self.is_asynchronous
        return not isinstance(course, SamplingSettings)

    @property
    def why_no_global_model(self) -> str:
        """See `LoopBackend`."""
        if not self.has_server:
            return "in gossip, each site has a model of its own"
        if len(self.coordinators) > 1:
            return "in a hierarchy, a site has the model of its edge server"
        if self.shape.ends_with_own_models:
            return "this course gives each site a model of its own"
        if not self.is_in_step:
            return "this course gives a site only some of the rounds"
        return ""

    @property
    def drops_updates(self) -> bool:
        """Whether a round of a healthy run may go without an update that it has asked for."""
        course = self._config.course
        if isinstance(course, FedAvgSettings):
            return course.quorum < 1 or bool(course.over_selection) or self.is_asynchronous
        return isinstance(course, SamplingSettings)

    @property
    def has_tally(self) -> bool:
        """Whether each site belongs in each mean, so that it makes sense to count the means that lack it."""
        course = self._config.course
        is_sampled = isinstance(course, FedAvgSettings) and course.fraction < 1
        return not (is_sampled or self.drops_updates)

    @property
    def is_asynchronous(self) -> bool:
        return isinstance(self._config.course, AsyncSettings)

    @property
    def can_be_patient(self) -> bool:
        """Whether a round can wait for a missing site as long as a script's `patience` says."""
        config = self._config
        if isinstance(config.course, FedAvgSettings):
            return config.course.hears_all and not self.is_asynchronous
        return self.shape.entry.mixes and not ALGORITHMS[config.course.name].streams(config.course, config.compress)

    @property
    def returns_means(self) -> bool:
        """Whether the server sends each round's model to its cohort, which the next round may not include."""
        is_star = self.has_server and self.shape.entry.receivers != "edge"
        return is_star and not (self.is_in_step or self.is_asynchronous or self.shape.ends_with_own_models)

    @property
    def ignores_weights(self) -> bool:
        """Whether the sites count equally, although the user has not asked for that."""
        return self.shape.settings.weights == "equal" and "weights" not in self._given["course"]

    @property
    def lifted_limits(self) -> list[str]:
        """The settings whose defaults would ban a site or cut its weight, unless the user has given them.

        The course itself keeps these defaults.
        """
        given = self._given["course"]
        chosen = set(given)
        if given.get("secagg", {}).get("most_examples"):
            chosen.add("most_examples")
        return [name for name in ("exclude_after", "most_examples") if name not in chosen]

    @property
    def scales_changes(self) -> bool:
        """Whether a site makes up for that by scaling its change. Noise and robust rules rely on equal sites."""
        shape = self.shape
        is_linear = shape.noise.plain and shape.settings.takes_plain_mean and not shape.corrects_gradients
        return self.ignores_weights and not self.has_server and shape.entry.mixes and is_linear

    @cached_property
    def trainings(self) -> int:
        """Of a site, in one round of the course."""
        course = self._config.course
        if not isinstance(course, FedAvgSettings):
            return 1
        return course.client_rounds(build_topology(self._config).union, self.sites[0]) // course.rounds

    @property
    def is_star(self) -> bool:
        return self.has_server and self.shape.entry.receivers != "edge"

    @property
    def own_kinds(self) -> frozenset[Reveals]:
        """The kinds of messages that the node of a script sends beside those of its course."""
        kinds = {Reveals.CALL, Reveals.RANGES}
        if self.shape.noise.plain:  # With noise, `CourseProgram.call` refuses pooled calls.
            kinds.add(Reveals.POOLED)
            kinds.update(_MASKED_KINDS if self.is_masked else [Reveals.PLAIN_SUMS])
        return frozenset(kinds)

    def unused(self) -> list[str]:
        """The tables and settings that the script replaces."""
        given = self._given
        model = {name for name, value in given["model"].items() if value not in (OWN_MODEL, SCRIPT_MODEL)}
        return [
            *(f"[{name}]" for name in given if name not in (*USED_TABLES, "model")),
            *(f"model.{name}" for name in sorted(model - {"wire"})),
            *(f"course.{name}" for name in REPLACED_SETTINGS if name in given["course"]),
        ]

    def name_of_seat(self, seat: int) -> str:
        """Words for a node that has no name of its own. The number of a site is its `group.index`."""
        return site_name(self.site_seats.index(seat)) if seat in self.site_seats else coordinator_name(seat)

    def rounds_for(self, count: int) -> int:
        """The rounds of the course, for those of a script's loop. Raises ConfigError."""
        if count == ENDLESS:
            self._check_endless()
            return ENDLESS
        rounds, rest = divmod(count, self.trainings)
        each = f"{self.trainings}, the trainings in a round of the course"
        require(rounds > 0 and not rest, f"count is {count}; it must be a positive multiple of {each}")
        given = self._given["course"].get("rounds", rounds)
        require(
            given == rounds, f"course.rounds is {given}, but the script's count is {count}; leave course.rounds out"
        )
        return rounds

    def _check_endless(self) -> None:
        require(
            "rounds" not in self._given["course"], "course.rounds is given, but the loop has no count; leave it out"
        )
        try:
            from_mapping(to_mapping(self.config(ENDLESS)))
        except ConfigError as error:
            raise ConfigError(f"a loop without a count makes this course endless, so give it one: {error}") from None

    def config(self, rounds: int | None = None) -> Config[Any]:
        """The whole course. None: with the usual number of rounds."""
        config = self._config
        if rounds is None:
            return config
        return replace(config, course=replace(config.course, rounds=rounds, endless=rounds == ENDLESS))


def _with_masks(tables: Tables, shape: CourseShape, wording: Wording, *, masked: bool) -> Tables:
    if CourseShape(tables).settings.names_privacy:
        privacy = shape.settings.privacy
        contradiction = f"course.privacy is {privacy!r}, but --unmasked or masked=False is given; leave one of them out"
        require(masked or privacy == "plain", contradiction)
        return tables
    if not masked:
        return tables
    config, reason = with_masks(from_mapping(tables, check=False))
    if not reason:
        return with_settings(tables, {"course.privacy": config.shape.settings.privacy})
    _working(tables)  # a mistake that --unmasked would not mend comes first
    if refusal := why_not_script(tables):
        raise ConfigError(refusal)
    readers = "the server" if shape.flow == "server" else "the neighbours"
    cure = "pass masked=False at each site"
    if wording == "command":
        cure = f"add --unmasked or {cure}; for `p2pfl check`, set course.privacy to 'plain'"
    elif wording == "arguments":
        sites = len(sites_of(tables))
        sums = max(1, shape.seats - sites - 1)  # In a hierarchy, each server below the root makes one.
        if sites < sums * FEWEST_MASKED:
            reason = f"each sum needs at least {FEWEST_MASKED} sites; raise sites="  # Other ways need a course file.
    raise ConfigError(
        f"this run cannot have secure aggregation ({reason}). To let {readers} see each site's update, {cure}"
    )


def _as_arguments(settings: Mapping[str, str]) -> dict[str, str]:
    """The arguments of `Group` that give these settings. They may be a peer's, and so lack any value."""
    family = settings.get("topology.family", "")
    arguments = {"topology=": family, "masked=": str(settings.get("course.privacy") != '"plain"')}
    nodes = settings.get(_NODES, "")
    if family == '"hierarchy"':
        arguments["sites=, plus the servers,"] = nodes
    elif family == '"star"' and nodes.isdecimal():
        arguments["sites="] = str(int(nodes) - 1)  # `topology.n` counts the server.
    else:
        arguments["sites="] = nodes
    return arguments


def worded_differences(here: Mapping[str, str], there: Mapping[str, str], wording: Wording) -> str:
    """Say how the settings of two courses differ; empty if they do not."""
    said = disagreement(here, there)
    if not said:
        return ""
    if wording == "arguments":
        here, there = _as_arguments(here), _as_arguments(there)
    # Another topology brings dozens of other settings, which would hide it.
    family = Remedy("topology.family").spelt(wording)
    families = [{family: each.get(family, "unset")} for each in (here, there)]
    return disagreement(*families) or disagreement(here, there) or said


def _working(tables: Tables) -> Tables:
    """Check the tables with a stand-in for the script's model, which is known only later. Raises ConfigError."""
    config = from_mapping(tables)
    if config.shape.has_local_layers:  # their patterns need the real names, so the start of the loop checks the rest
        build_topology(config)
        return tables
    layout = ArrayLayout.of({"weight": (_STAND_IN_NUMBERS,)})
    prepare_bare(config, 0, FirstModel(layout.entries, 1, "", np.zeros(layout.numel, np.float32)), DataSchema())
    return tables
