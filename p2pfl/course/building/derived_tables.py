"""Applies data.derive, data.where, data.use and course.formula to a table that has been read."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np

from p2pfl.course.building.cell_uses import with_cell_uses
from p2pfl.course.config import Config
from p2pfl.data.changes import outside_subset
from p2pfl.data.expressions.cellwise import evaluator_of
from p2pfl.data.expressions.formula import read_formula
from p2pfl.data.expressions.inputs import inputs_of
from p2pfl.data.expressions.levels import known_values
from p2pfl.data.names import listed, matches
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.errors import require
from p2pfl.text import name_key

__all__ = ["course_table", "role_columns"]


def role_columns(config: Config[Any]) -> list[str]:
    """The columns that a method on tables uses besides its features."""
    spec, settings = config.data, config.shape.settings
    labels = [spec.label, spec.time] * config.shape.entry.has_label
    named = (*labels, spec.group, settings.by, settings.weight, settings.offset, settings.entry, *settings.strata)
    return [name for name in named if name]


def course_table(config: Config[Any], table: SiteTable) -> SiteTable:
    """The rows and columns that a course uses, of a table that was read without it. Raises ConfigError."""
    config = with_cell_uses(config)
    spec, formula = config.data, read_formula(config.shape.settings.formula if config.shape.is_built_in else "")
    spec.check_new_names(table.columns)
    evaluator = evaluator_of(spec, table.columns, len(table))
    columns = {**table.columns, **evaluator.derive(spec.derive)}
    kept = evaluator.chosen(spec.where)
    dropped = matches(spec.drop, columns).values()
    columns = {name: column for name, column in columns.items() if name not in dropped}
    if spec.use:
        own = matches((*spec.use, *role_columns(config)), columns)
        lacks, setting = (
            [name for name in spec.use if name not in own],
            "course.formula" if formula.terms else "data.use",
        )
        require(not lacks, f"{setting} has {listed(lacks)}, which the table lacks or data.drop lists; name others")
        columns = {name: columns[mine] for name, mine in own.items()}
    require(bool(columns), "data.drop lists all columns of the table; keep at least one")
    levels = (
        dict.fromkeys(formula.references, ()) | spec.categories | ({spec.label: spec.labels} if spec.labels else {})
    )
    for name, values in levels.items():
        for mine in matches([name], columns).values():
            columns[mine] = replace(columns[mine].named_like(values), listed=values)
    found = _with_inputs(config, table, columns)
    if not spec.where:
        return found
    record = table.record.plus([outside_subset(int((~kept).sum()))])
    if not config.privacy.plain:
        return replace(found.take(kept), record=record, stated=table.units)
    return replace(found.take(kept), record=record, whole=_nameable(found, spec.derive))


def _nameable(found: SiteTable, derive: Mapping[str, str]) -> SiteTable:
    """The columns that have the values of the file, and without cells those whose expression lists its levels.

    The cells of any other expression could tell of a row outside the subset, which no check of a job's rows would see.
    """
    known = known_values(derive)
    columns = {}
    for name, column in found.columns.items():
        values = known.get(name_key(name))
        if values is None or values.is_as_read:
            columns[name] = column
        elif levels := ("0", "1") if values.is_condition else values.levels:
            columns[name] = SiteColumn(np.full(len(found), np.nan), levels, levels, is_ordered=column.is_ordered)
    return SiteTable(columns, persons=found.persons)


def _with_inputs(config: Config[Any], table: SiteTable, columns: dict[str, SiteColumn]) -> SiteTable:
    """The table with the course's columns. With noise, only the site's own user hears of those that they come from."""
    inputs = inputs_of(config.data, table.columns, table.persons)
    if inputs is None or config.privacy.plain:
        return replace(table, columns=columns, inputs=inputs)
    return replace(table, columns=columns, notes=(*table.notes, *inputs.own_notes()))
