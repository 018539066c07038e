"""Makes the course of a script from what its command says. Where that is silent, the course behaves like a group."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.app.course.building.seats import build_topology, training_seats
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, from_mapping, to_mapping, with_settings
from p2pfl.app.course.files import located, read_tables
from p2pfl.app.course.identity import agreed_settings
from p2pfl.app.course.own_code import refuse_own_code
from p2pfl.app.course.permission import refuse_code_from_elsewhere
from p2pfl.app.course.references import refuse_algorithm_of
from p2pfl.app.course.shape import OWN_MODEL, SCRIPT_MODEL, CourseShape
from p2pfl.errors import ConfigError, require
from p2pfl.group.places.placing import check_size
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.first_model import FirstModel
from p2pfl.rounds.common_settings import value_at
from p2pfl.rounds.secure_settings import HOOD
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.file import dumps, load, loads

__all__ = ["ScriptCourse", "chosen_tables", "sites_of", "with_sites"]

Tables = dict[str, Any]

_BY_FAMILY = {"": "fedavg", "star": "fedavg", "hierarchy": "hierarchical"}
_IN_GOSSIP = "dpsgd"
_USED = ("seed", "course", "topology", "compress", "privacy", "attack")
_POOLS = "the script measures the model with group.average, and stops with group.finish"
_REFUSED = {
    "course.endless": (False, "the script gives the number of rounds"),
    "topology.open": (False, "a script has a fixed group.size"),
    "course.coordinator": ("fixed", "a script trains among peers if its command names no course and no topology"),
    "course.evaluate": ("none", _POOLS),
    "course.keep": ("last", _POOLS),
    "course.patience": (0, _POOLS),
    "course.target": (0, _POOLS),
    "course.target_accuracy": (0, _POOLS),
    "course.unseen": (0, "every script trains, and one with weight=0 adds nothing"),
}
"""The only value that each of these settings can have, and the reason."""
_STAND_IN_NUMBERS = 1000  # enough for any compression to select some


def chosen_tables(file: Path | None, settings: Mapping[str, Any]) -> Tables:
    """The tables of a course file with the options, the algorithm and the text of the topology. Raises ConfigError."""
    written: Tables = {}
    folder = Path()
    if file is not None:
        named, path = located(file)
        written = read_tables(path)
        folder = path.parent
        refuse_algorithm_of(named, written, ())
    tables = with_settings(written, settings)
    for name in ("course", "topology", "model"):
        require(isinstance(tables.setdefault(name, {}), dict), f"{name} is no table in {file}; write [{name}]")
    topology = tables["topology"]
    family = topology.get("family", "")
    if name := str(topology.get("file", "")):
        found = load(folder / name if (folder / name).is_file() else name)
        topology["text"] = dumps(found)
        family = found.family or "edges"
    tables["course"].setdefault("name", _BY_FAMILY.get(str(family), _IN_GOSSIP))
    if file is not None:
        typed = [each for each in settings.values() if isinstance(each, str)]
        refuse_code_from_elsewhere(file, _graph_config(tables), typed)
    return tables


def _graph_config(tables: Tables) -> Config[Any]:
    return from_mapping({name: tables[name] for name in ("course", "topology")}, check=False)


def sites_of(tables: Tables) -> Sequence[int]:
    """The seats of the scripts, by their index. Raises ConfigError."""
    for setting, (allowed, reason) in _REFUSED.items():
        value = value_at(tables, *setting.split("."))
        require(value in (None, allowed), f"{setting} is {value!r}, but {reason}; leave it out")
    config = _graph_config(tables)
    refuse_own_code(config, hooks=True)
    return training_seats(config, build_topology(config).union)


def with_sites(tables: Tables, count: int | None) -> Tables:
    """The tables with the `topology.n` for so many scripts. None: as many as they say. Raises ConfigError."""
    if tables["topology"].keys() & {"n", "file"}:
        found = len(sites_of(tables))
        cure = f"start {found}, or name a topology.family without topology.n"
        require(count in (None, found), f"the topology has {found} sites that train, and not {count}; {cure}")
        check_size("the number of sites", found)
        return tables
    if count is None:
        raise ConfigError("topology.n is missing; give the number of nodes, with the coordinator if there is one")
    check_size("the number of sites", count)
    if _graph_config(tables).shape.flow == "server":
        for nodes in range(count, 2 * count + 2):  # the servers of a tree come on top
            with suppress(ConfigError):
                if len(sites_of(sized := with_settings(tables, {"topology.n": nodes}))) == count:
                    return sized
    return with_sites(with_settings(tables, {"topology.n": count}), count)


class ScriptCourse:
    """The course that every node of a run makes for itself. Only the number of rounds is missing."""

    def __init__(self, tables: Tables, *, masked: bool) -> None:
        """`tables`: see `with_sites`. Raises ConfigError."""
        self.sites = sites_of(tables)
        self._given = tables
        shape = _graph_config(tables).shape
        used = {name: table for name, table in tables.items() if name in _USED}
        used["model"] = {"name": OWN_MODEL, "wire": CourseShape(tables).wire}
        used = _with_masks(with_settings(used, {"course.evaluate": "none"}), shape, masked=masked)
        for setting, value in (("finish", "agree"), ("weights", "examples")) if shape.flow == "peers" else ():
            if setting not in used["course"]:
                with suppress(ConfigError):  # the protection, the graph or the algorithm rules it out
                    used = _working(with_settings(used, {f"course.{setting}": value}))
        self._config = from_mapping(_working(used))
        self.shape = self._config.shape
        self.settings = agreed_settings(to_mapping(self._config))
        """Equal at all nodes."""
        members = loads(self.shape.topology_text).members if self.shape.topology_text else ()
        self.names = {member.seat: member.name for member in members}
        """Those that a topology file gives to seats."""

    @property
    def has_server(self) -> bool:
        return self.shape.flow == "server"

    @property
    def is_masked(self) -> bool:
        return self.shape.settings.has_secure_sums

    @property
    def coordinators(self) -> list[int]:
        """The seats without a script."""
        return [seat for seat in range(self.shape.seats) if seat not in self.sites]

    @cached_property
    def is_in_step(self) -> bool:
        """Whether every site gets every round."""
        from p2pfl.rounds.gossip.sampled import SamplingSettings  # noqa: PLC0415 - loads torch

        course = self._config.course
        if isinstance(course, FedAvgSettings):
            return course.hears_all and course.fraction == 1 and not self.is_asynchronous
        return not isinstance(course, SamplingSettings)

    @property
    def is_asynchronous(self) -> bool:
        return hasattr(self._config.course, "staleness")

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

    def unused(self) -> list[str]:
        """The tables and settings that the script replaces."""
        given = self._given
        model = {name for name, value in given["model"].items() if value not in (OWN_MODEL, SCRIPT_MODEL)}
        return [
            *(f"[{name}]" for name in given if name not in (*_USED, "model")),
            *(f"model.{name}" for name in sorted(model - {"wire"})),
        ]

    def rounds_for(self, count: int) -> int:
        """The rounds of the course, for those of a script's loop. Raises ConfigError."""
        rounds, rest = divmod(count, self.trainings)
        each = f"{self.trainings}, the trainings in a round of the course"
        require(rounds > 0 and not rest, f"count is {count}; it must be a positive multiple of {each}")
        given = self._given["course"].get("rounds", rounds)
        require(
            given == rounds, f"course.rounds is {given}, but the script's count is {count}; leave course.rounds out"
        )
        return rounds

    def config(self, rounds: int | None = None) -> Config[Any]:
        """The whole course. None: with the usual number of rounds."""
        config = self._config
        return config if rounds is None else replace(config, course=replace(config.course, rounds=rounds))


def _with_masks(tables: Tables, shape: CourseShape, *, masked: bool) -> Tables:
    if (privacy := tables["course"].get("privacy")) is not None:
        contradiction = f"course.privacy is {privacy!r}, but --unmasked or masked=False is given; leave one of them out"
        require(masked or privacy == "plain", contradiction)
        return tables
    if not masked:
        return tables
    try:
        require(hasattr(ALGORITHMS[shape.algorithm].settings, "privacy"), f"{shape.algorithm} has none")
        privacy = "secagg+consistency" if shape.flow == "server" else HOOD
        return _working(with_settings(tables, {"course.privacy": privacy}))
    except ConfigError as error:
        reason = str(error).partition(";")[0]
    _working(tables)  # a mistake that --unmasked would not mend comes first
    readers = "the coordinator" if shape.flow == "server" else "its neighbours"
    raise ConfigError(
        f"secure aggregation is not possible here ({reason}); add --unmasked to let {readers} see each site's update"
    )


def _working(tables: Tables) -> Tables:
    """Check the tables with a stand-in for the script's model, which is known only later. Raises ConfigError."""
    from p2pfl.app.course.building.bare import prepare_bare  # noqa: PLC0415 - loads torch
    from p2pfl.data.schema import DataSchema  # noqa: PLC0415 - only that needs it

    config = from_mapping(tables)
    if config.shape.has_local_layers:  # their patterns need the real names, so the start of the loop checks the rest
        build_topology(config)
        return tables
    layout = ArrayLayout.of({"weight": (_STAND_IN_NUMBERS,)})
    prepare_bare(config, 0, FirstModel(layout.entries, 1, "", np.zeros(layout.numel, np.float32)), DataSchema())
    return tables
