"""The settings of a simulated script. They are options of `p2pfl simulate`, and keywords of `p2pfl.simulate`."""

import math
from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from pathlib import Path
from statistics import median
from typing import Any

from p2pfl.course.building.script_tables import chosen_tables, sites_of, with_sites
from p2pfl.course.config import from_mapping, with_profile, with_settings
from p2pfl.course.graph_seed import with_graph_seed
from p2pfl.course.shape import CourseShape
from p2pfl.course.typed_tables import field_types, readable_tables
from p2pfl.errors import ConfigError, require
from p2pfl.host.launched import coordinator_name
from p2pfl.peer_protocol.size_limit import check_size
from p2pfl.script.places.variables import COURSE_TABLES, TopologyChoice
from p2pfl.sim.availability import Availability, AvailabilitySpec
from p2pfl.sim.devices import DeviceSpec, speed_of
from p2pfl.sim.network import NetworkSpec
from p2pfl.system.capacity import available_cpus

__all__ = ["ScriptSettings"]

_OF_COURSES = {
    "devices": ("coordinator_examples_per_second",),
    "availability": ("replaced", "split"),
}


@dataclass(frozen=True, slots=True, kw_only=True)
class ScriptSettings(TopologyChoice):
    """The members of a simulated group, and their world."""

    nodes: int = 4
    """The number of sites; the script reads it as group.size."""
    seed: int = 0
    """Decides cohorts, random graphs, compression, links, speeds, outages, and each site's default random
    generators. It replaces the seed of a course file."""
    train_seconds: float = 0.0
    """The simulated time of one training on the median device; 0: its weight / devices.examples_per_second."""
    baselines: bool = False
    """Also run each site alone, and one site with all data, to show whether the group is worth it."""
    check_restart: bool = False
    """Also run with killed and restarted sites, and say whether they train the models of an unbroken run."""
    parallel: int | None = None
    """The most sites that compute at the same time, as on one GPU; by default one for each CPU."""
    network: NetworkSpec = field(default_factory=NetworkSpec)
    devices: DeviceSpec = field(default_factory=DeviceSpec)
    availability: AvailabilitySpec = field(default_factory=AvailabilitySpec)

    def __post_init__(self) -> None:
        require(self.nodes >= 1, f"nodes is {self.nodes}; give the number of sites, such as 4")
        check_size("nodes", self.nodes)
        require(self.parallel is None or self.parallel >= 1, f"parallel is {self.parallel}; give 1 or more")
        is_time = 0 <= self.train_seconds < math.inf
        require(is_time, f"train_seconds is {self.train_seconds}; it must be 0 or more, and finite")

    @classmethod
    def of(cls, settings: Mapping[str, Any]) -> ScriptSettings:
        """`settings`: named as on the command line, such as "network.latency_ms". Raises ConfigError."""
        own = dict(settings)
        file = own.pop("course") if isinstance(own.get("course"), str | Path) else None
        of_course = {name: own.pop(name) for name in [*own] if name.partition(".")[0] in COURSE_TABLES}
        given = with_settings({}, own)
        for table, names in _OF_COURSES.items():
            for name in names:
                is_given = isinstance(given.get(table), Mapping) and name in given[table]
                require(not is_given, f"{table}.{name} is for courses, and has no effect on a script; leave it out")
        tables, mistakes = readable_tables(with_profile(given), field_types(ScriptSettings))
        if mistakes:
            raise ConfigError("\n".join(mistakes.values()))
        found = cls(**tables, course=None if file is None else Path(file), course_settings=of_course)
        if file is not None or of_course:
            found = found._with_course(has_nodes="nodes" in given, has_seed="seed" in given)
        is_used = bool(found.coordinators) or "coordinator_mbps" not in given.get("network", {})
        require(is_used, "network.coordinator_mbps is for courses with a server; leave it out")
        return found

    def _with_course(self, *, has_nodes: bool, has_seed: bool) -> ScriptSettings:
        """The settings with the whole course in `course_settings`, so that no member reads a file."""
        tables = chosen_tables(self.course, self.course_settings)
        if has_seed:
            tables["seed"] = self.seed
        graph: dict[str, Any] = {name: tables[name] for name in ("seed", "course", "topology") if name in tables}
        config = from_mapping(graph, check=False)
        if has_seed:
            tables = with_settings(tables, {"topology.parameters": with_graph_seed(config).topology.parameters})
        tables = with_sites(tables, self.nodes, is_default=not has_nodes)
        return replace(self, course=None, course_settings=tables, nodes=len(sites_of(tables)), seed=config.seed)

    @property
    def coordinators(self) -> list[int]:
        """The seats without a script."""
        if not self.course_settings:
            return []
        return sorted(set(range(CourseShape(self.course_settings).seats)) - set(sites_of(self.course_settings)))

    @property
    def has_several_runs(self) -> bool:
        return self.baselines or self.check_restart

    def outages(self) -> Availability:
        """The outages of all nodes, by their indexes; see `node_name`. Raises ConfigError for an invalid trace.

        Random outages describe the sites' devices. So, as in a course, a server has only those of a trace.
        """
        servers = {coordinator_name(seat): -1 - seat for seat in self.coordinators}
        return Availability(self.availability, self.seed, self.nodes, servers.values(), servers)

    def at_once(self, members: int) -> int:
        """The number of processes that may compute at the same time, among so many."""
        return min(self.parallel or available_cpus(), members)

    def training_seconds(self, index: int, weight: float) -> float:
        """The virtual time in which a member trains for a mean with this weight."""
        devices = self.devices
        examples = weight
        if self.train_seconds and weight:
            examples = self.train_seconds * median(devices.measured or [devices.examples_per_second])
        return examples / speed_of(devices, self.seed, index)
