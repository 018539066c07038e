"""Arranges the columns that the methods add up, so that a site can judge them; see sums/added.py."""

from collections.abc import Collection, Mapping, Sequence
from dataclasses import replace

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import matches
from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.tables.methods.questions import Enquiry
from p2pfl.tables.regression.estimates import Term
from p2pfl.tables.summary.description import REST
from p2pfl.tables.sums.added import AddedBlock, AddedRows, check_cells
from p2pfl.tables.variables.design import Design
from p2pfl.tables.variables.follow_up import FollowUp
from p2pfl.tables.variables.persons import persons_at

__all__ = ["at_risk", "group_blocks", "model_rows", "summary_rows"]

_UNIT = 2.0**32  # a column's usual size, in AskedColumn.unit


def model_rows(
    design: Design,
    terms: Sequence[Term],
    used: NDArray[np.bool_],
    matrix: Numbers,
    labels: Numbers,
    roles: Mapping[str, Numbers],
) -> AddedRows:
    """The design of a regression. All arrays have the `used` rows; `matrix` is not standardised."""
    assert design.label is not None, "a regression has a label"
    scale = design.label.deviation or 1.0
    columns = [np.ones(len(labels)), (labels - design.label.mean) / scale]
    columns += [roles["offset"] / scale] if "offset" in roles else []
    for term, own in zip(terms, matrix.T, strict=True):
        if term.kind != "intercept":
            columns.append((own - term.centre) / term.scale)
    block = AddedBlock("the model", np.flatnonzero(used), np.column_stack(columns), roles.get("weight"))
    return AddedRows([block], design.min_rows)


def at_risk(added: AddedRows, rows: FollowUp) -> AddedRows:
    """The design of `cox` with a baseline for each stratum of a site. Only rows that are at risk at an event count."""
    (block,), counts = added.blocks, rows.first < rows.end
    weights = None if block.weights is None else block.weights[counts]
    compared = replace(block, rows=block.rows[counts], values=block.values[counts], weights=weights)
    return replace(added, blocks=[replace(compared, strata=rows.strata[counts])])


def group_blocks(
    names: Sequence[str], rows: Counts, groups: Counts, columns: Sequence[Numbers], weights: Numbers | None
) -> list[AddedBlock]:
    """A block for each group. `groups`, `columns` and `weights` have a value for each of the `rows`."""
    values, blocks = np.column_stack([np.ones(len(rows)), *columns]), []
    for group, name in enumerate(names):
        chosen = groups == group
        own = None if weights is None else weights[chosen]
        blocks.append(AddedBlock(f"the group {name!r}", rows[chosen], values[chosen], own))
    return blocks


def summary_rows(
    asked: Enquiry, table: SiteTable, groups: Counts, shaped: Collection[str], weights: Numbers | None
) -> AddedRows:
    """The design of `statistics`. `table` and `groups`: as from `selected_rows`.

    `shaped`: the columns that the course derives, and their inputs. The others are left out: nobody has chosen their
    values, and a wide table of them would seem to fit every row.
    """
    check_cells(len(table), len(asked.columns))
    chosen, columns = matches(shaped, table.columns).values(), []
    for column in (each for each in asked.measured if each.name in chosen):
        cells = column.added(table.columns[column.name].cells)
        columns.append(np.nan_to_num(cells / (column.unit * _UNIT)))
    names = [*asked.groups, *[REST if asked.groups else "all"] * asked.rest]
    behind: list[tuple[str, int]] = []
    for column in asked.columns:
        places = np.where(np.isnan(table.columns[column.name].cells), asked.size, groups)
        behind += ((column.name, int(count)) for count in persons_at(table.persons, places, asked.size + 1)[:-1])
    return AddedRows(group_blocks(names, table.origins, groups, columns, weights), asked.min_rows, behind)
