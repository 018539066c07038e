"""Notes for the user about a course and its data."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from p2pfl.app.course.config import Config
from p2pfl.data.changes import DataRecord
from p2pfl.data.described import reading_notes
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.rounds.secure_settings import MASKED, absence_notes, plain_notes, server_notes
from p2pfl.topology.file import loads

if TYPE_CHECKING:
    from p2pfl.app.course.building.setup import Setup

__all__ = ["attack_notes", "compression_notes", "data_notes", "data_record", "privacy_notes", "topology_notes"]


def topology_notes(config: Config[Any]) -> list[str]:
    """Notes about the topology that matter before a long run, one line each."""
    if not config.topology.file:
        return []
    return list(loads(config.topology.text).notes(config.course.rounds))


def privacy_notes(config: Config[Any]) -> list[str]:
    """Notes about what others can learn from this node's updates, one line each; none if updates are hidden."""
    if not config.privacy.plain and config.shape.flow == "tables":
        return config.privacy.notes
    if not config.privacy.plain or config.shape.settings.privacy not in ("plain", MASKED):
        absences = absence_notes(config.course, config.privacy.mode, is_open=config.topology.open)
        return [*config.privacy.notes, *server_notes(config.course), *absences]
    return plain_notes(config.shape.settings)


def attack_notes(config: Config[Any]) -> list[str]:
    """Notes about attackers, and about a robust rule without an effect, one line each."""
    open_to_all = "course.robust.rule is mean, which keeps no malicious update out"
    idle = [open_to_all] if config.shape.settings.has_idle_rule else []
    return [str(config.attack), *idle] if config.attack.name else idle


def compression_notes(config: Config[Any]) -> list[str]:
    """Notes about compression that saves nothing, or with which the model learns little, one line each."""
    return [*_update_notes(config), *_model_notes(config)]


def _model_notes(config: Config[Any]) -> list[str]:
    """A note if random-k is to thin out whole models."""
    way = "up" if config.shape.entry.compresses_models else "down"
    spec = getattr(config.shape.compression, way)
    if spec.select != "random-k":
        return []
    return [
        f"compress.{way}.select is random-k, with which whole models learn well only if nearly all numbers are sent "
        f'(here {100 * spec.share:g}%); set compress.{way}.values = "uniform" instead, which sends a quarter'
    ]


def _update_notes(config: Config[Any]) -> list[str]:
    """A note if an algorithm for compressed messages has no compression, or if a run is too short for random-k."""
    up = config.shape.compression.up
    rounds = config.course.rounds
    if config.shape.flow == "server" and up.select == "random-k" and rounds * up.fraction < 2:
        return [
            f"compress.up.fraction is {up.fraction:g}, so in {rounds} rounds random-k sends most weights once or "
            "never, and the model learns little; raise compress.up.fraction or course.rounds"
        ]
    idle = config.shape.settings.uncompressed
    return [idle] if idle and up.plain else []


def data_notes(setup: Setup) -> list[str]:
    """Notes about how the examples were read and divided, one line each."""
    config = setup.config
    if not setup.algorithm.of_tables:
        from p2pfl.app.course.building.model_notes import example_notes  # noqa: PLC0415 - loads torch

        return example_notes(setup, data_record(setup))
    unused = config.train != TrainSpec() or config.model != ModelSpec() or config.data.standardise is True
    notes = [*dict.fromkeys(note for table in setup.tables.values() for note in table.notes)]
    idle = [f"[train], [model] and data.standardise have no effect on {config.course.name}"] * unused
    ignored = {f"metrics.{name}": getattr(config.metrics, name) for name in ("own", "clients", "groups")}
    ignored["[nodes]"] = config.nodes
    idle += [f"{name} has no effect on {config.course.name}" for name, value in ignored.items() if value]
    return [*reading_notes((), notes, standardised=True), *data_record(setup).lines(), *idle]


def data_record(setup: Setup) -> DataRecord:
    """The changes to the tables that this process has read: those of a host, or of all sites in a simulation."""
    if setup.algorithm.of_tables:
        return DataRecord.total(table.record for table in setup.tables.values())
    if setup.parts:  # the parties have the same rows, so those of the first count
        first, *others = (shard.dataset.record for shard in setup.shards.values())
        more = (each for other in others for each in other.changes if each.kind != "rows_dropped")
        return first.plus(each for each in dict.fromkeys(more) if each not in first.changes)
    has_files = setup.config.partition.scheme == "own" or setup.variants is not None
    datasets = [shard.dataset for shard in setup.shards.values()] if has_files else []
    return DataRecord.total(each.record for each in datasets or [setup.dataset])
