"""Reads the course that a script's command names, as tables that have only what the user has written."""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.course.building.seats import build_topology, training_seats
from p2pfl.course.config import Config, from_mapping, with_settings
from p2pfl.course.files import located, read_tables
from p2pfl.course.own_code import refuse_own_code
from p2pfl.course.permission import refuse_code_from_elsewhere
from p2pfl.course.references import NeedsPermission, code_at_once, refuse_references_of
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError, require, unknown
from p2pfl.peer_protocol.size_limit import check_size
from p2pfl.remedy import Remedy
from p2pfl.rounds.common_settings import value_at
from p2pfl.topology.families import FAMILIES
from p2pfl.topology.file import dumps, load

__all__ = [
    "REPLACED_SETTINGS", "USED_TABLES", "Tables", "check_file", "chosen_tables", "graph_config", "sites_of",
    "with_masked_weights", "with_sites",
]  # fmt: skip

Tables = dict[str, Any]

USED_TABLES = ("seed", "course", "topology", "compress", "privacy", "attack")
"""The script replaces the others."""
REPLACED_SETTINGS = ("ask", "best_by", "best_is", "carry", "evaluate_every", "evaluators", "hosts_may_set")
"""Those of [course] that concern only p2pfl's own examples, optimizer or evaluation."""
_BY_FAMILY = {"": "fedavg", "star": "fedavg", "hierarchy": "hierarchical"}
_IN_GOSSIP = "dpsgd"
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


def chosen_tables(file: Path | None, settings: Mapping[str, Any]) -> Tables:
    """The tables of a course file with the options, the algorithm and the text of the topology. Raises ConfigError."""
    try:
        return _read(file, settings)
    except NeedsPermission as error:  # the commands of a script have no --code
        remedy = "if you trust this, copy the course file into the working folder"
        raise NeedsPermission(error.problem, remedy=remedy) from None


def check_file(file: Path, settings: Mapping[str, Any]) -> None:
    """Raise ConfigError before a script starts, which would show the mistake at the end of a traceback."""
    written = with_settings(read_tables(located(file)[1]), settings)
    if not any(code_at_once(written)):  # only the script may be able, and allowed, to import that code
        with suppress(NeedsPermission):
            tables = chosen_tables(file, settings)
            from_mapping({name: tables[name] for name in USED_TABLES if name in tables}, check=False)


def _read(file: Path | None, settings: Mapping[str, Any]) -> Tables:
    written: Tables = {}
    folder = Path()
    if file is not None:
        named, path = located(file)
        written = read_tables(path)
        folder = path.parent
        refuse_references_of(named, code_at_once({name: written.get(name) for name in USED_TABLES}), ())
    tables = with_settings(written, settings)
    for name in ("course", "topology", "model"):
        require(isinstance(tables.setdefault(name, {}), dict), f"{name} is no table in {file}; write [{name}]")
    topology = tables["topology"]
    family = topology.get("family", "")
    if family and str(family) not in FAMILIES:
        raise unknown(Remedy("topology.family"), str(family), FAMILIES)
    if name := str(topology.get("file", "")):
        found = load(folder / name if (folder / name).is_file() else name)
        topology["text"] = dumps(found)
        family = found.family or "edges"
    tables["course"].setdefault("name", _BY_FAMILY.get(str(family), _IN_GOSSIP))
    if file is not None:
        typed = [each for each in settings.values() if isinstance(each, str)]
        refuse_code_from_elsewhere(file, graph_config(tables), typed)
    return tables


def graph_config(tables: Tables) -> Config[Any]:
    """The course with only its algorithm and its topology. Raises ConfigError."""
    return from_mapping({name: tables[name] for name in ("course", "topology")}, check=False)


def sites_of(tables: Tables) -> Sequence[int]:
    """The seats of the scripts, by their index. Raises ConfigError."""
    for setting, (allowed, reason) in _REFUSED.items():
        value = value_at(tables, *setting.split("."))
        require(value in (None, allowed), f"{setting} is {value!r}, but {reason}; leave it out")
    config = graph_config(tables)
    refuse_own_code(config, hooks=True)
    return training_seats(config, build_topology(config).union)


def with_sites(tables: Tables, count: int | None, *, is_default: bool = False) -> Tables:
    """The tables with the `topology.n` for so many scripts. `is_default`: their own size wins. Raises ConfigError."""
    if tables["topology"].keys() & {"n", "file"}:
        found = len(sites_of(tables))
        cure = f"start {found}, or name a topology.family without topology.n"
        require(
            is_default or count in (None, found), f"the topology has {found} sites that train, and not {count}; {cure}"
        )
        check_size("the number of sites", found)
        return tables
    if count is None:
        raise ConfigError("topology.n is missing; give the number of nodes, with the server if there is one")
    check_size("the number of sites", count)
    if graph_config(tables).shape.flow == "server":
        for nodes in range(count, 2 * count + 2):  # the servers of a tree come on top
            with suppress(ConfigError):
                if len(sites_of(sized := with_settings(tables, {"topology.n": nodes}))) == count:
                    return sized
    return with_sites(with_settings(tables, {"topology.n": count}), count)


def with_masked_weights(tables: Tables, *, masked: bool) -> Tables:
    """Masked gossip mixes scripts equally, since their weights may change or be 0; see `scales_changes`."""
    settings = CourseShape(tables).settings
    has_masks = settings.has_secure_sums if settings.names_privacy else masked
    if not has_masks:
        return tables
    given = tables["course"].get("weights", "auto")
    require(
        given in ("auto", "equal"),
        f"course.weights is {given!r}, but under masks a script weighs its own change; leave it out",
    )
    return with_settings(tables, {"course.weights": "equal"})
