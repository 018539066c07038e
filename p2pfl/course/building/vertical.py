"""Prepares a course whose parties have different columns."""

from dataclasses import replace
from typing import Any

from p2pfl.course.building.cell_uses import with_cell_uses
from p2pfl.course.building.own_data import load_examples
from p2pfl.course.building.party_tables import tables_by_id
from p2pfl.course.building.setup import Setup
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config
from p2pfl.data.dataset import Dataset
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.splitting.former_rows import with_keys
from p2pfl.data.table_readers.vertical import check_all_made, deal_columns, read_party, transformed, with_gaps
from p2pfl.errors import require
from p2pfl.learn.columns.boosted_trees import TREES, trees_in_round, with_trees
from p2pfl.learn.evaluation.metrics import check_metrics
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.topology.schedule import Schedule

__all__ = ["by_columns", "keeps_missing"]


def keeps_missing(config: Config[Any]) -> bool:
    """Whether empty cells reach vertical trees or statistics as NaN: without data.missing and data.transform."""
    course = ALGORITHMS[config.course.name]
    if course.party_model is None or config.data.missing != "refuse" or config.data.transform:
        return False
    return course.describes or course.party_model(config.course).name == TREES


def _tables_by_place(config: Config[Any], spec: DataSpec, n: int, seat: int | None, data: Any) -> dict[int, Dataset]:
    """The tables of a run that knows its rows by their places, and not by ids."""
    seats = [each for each in range(n) if seat in (None, each)]
    if config.data.group:
        tables = {each: read_party(spec, each, config.seed) for each in seats}
        if seat is None:
            check_all_made(tables.values(), spec)
    else:
        every = deal_columns(load_examples(spec, config.seed, data), config.partition.columns, n)
        tables = {each: every[each] for each in seats}
    if isinstance(spec, SiteSpec) and spec.run_folder is not None:  # no party can move a row by itself
        tables = {each: with_keys(table) for each, table in tables.items()}
    return tables


def by_columns(config: Config[Any], course: Algorithm, topology: Schedule, seat: int | None, data: Any) -> Setup:
    """Prepare a course whose parties have different columns. With `data.group`, each party has a file of its own."""
    assert course.party_model is not None, "it is a vertical course"
    require(not config.model.start, f"model.start is set, but the parties of {course.name} have models of their own")
    seats = [each for each in range(topology.n) if seat in (None, each)]
    scaled = with_cell_uses(config).data
    if config.shape.settings.label_epsilon:  # equal rows are found by their labels, and the others see the split
        scaled = replace(scaled, reading=(*scaled.reading, "rows-singly"))
    scaled = replace(scaled, standardise=False) if course.describes else scaled
    spec = replace(scaled, standardise=False) if config.data.transform else scaled
    spec = replace(spec, missing="fill") if keeps_missing(config) else spec
    apart = not config.data.group or seat is not None or "{seat}" in config.data.source
    require(apart, "data.group is set, so every party has a file; write {seat} in data.source for its number")
    if config.data.group and "ids-by-place" not in config.data.reading:
        tables = tables_by_id(replace(spec, standardise=scaled.standardise), seats, config.seed, complete=seat is None)
    else:
        tables = _tables_by_place(config, spec, topology.n, seat, data)
        tables = transformed(tables, scaled, complete=seat is None) if config.data.transform else tables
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
