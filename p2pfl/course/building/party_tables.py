"""Reads the tables of vertical parties by their ids. A party that resumes gets its table as the run began with it."""

from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import torch

from p2pfl.course.model_inputs import ModelInputs, read_inputs
from p2pfl.course.stored_rows import stored_rows
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.ids import Ids
from p2pfl.data.row_history import UsedRows
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.data.splitting.former_rows import with_former_parts
from p2pfl.data.table_readers.vertical import check_all_made, read_party, transformed
from p2pfl.data.transforms import changed_columns
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.tables.vertical.row_ids import row_names, rows_by_id, saved_ids

__all__ = ["begun_with", "tables_by_id"]


def tables_by_id(spec: DataSpec, seats: Sequence[int], seed: int, *, complete: bool) -> dict[int, Dataset]:
    """The table of each of these seats, changed and scaled. `complete`: these are all parties. Raises ConfigError."""
    folder = spec.run_folder if isinstance(spec, SiteSpec) else None
    raw = replace(spec, standardise=False) if spec.standardise is True else spec
    tables, resumed, begun = {}, {}, _simulated_with if complete else begun_with
    for seat in seats:
        inputs, needed = begun(Path(folder), seat) if folder else (None, [])
        table = read_party(raw, seat, seed) if inputs is None else _read_again(raw, seat, seed, inputs, needed)
        if folder is not None:
            table = with_former_parts(table, stored_rows(folder) if folder else UsedRows.empty(), ())
        if inputs is None:
            tables[seat] = replace(table, ids={"row": Ids(private=tuple(row_names(table)))})
        else:
            resumed[seat] = _scaled_again(table, inputs)
    if complete and not resumed:
        check_all_made(tables.values(), spec)
    return transformed(tables, spec, complete=complete and not resumed) | resumed


def begun_with(folder: Path, seat: int) -> tuple[ModelInputs | None, list[str]]:
    """A host's description of the table that its model is bound to, if any yet, and the ids of the course's rows."""
    needed = saved_ids(Journal(Folder(folder), ""))
    inputs = read_inputs(folder).get(str(seat)) if needed else None
    return (inputs if inputs is not None and "row" in inputs.ids else None), needed


def _simulated_with(folder: Path, seat: int) -> tuple[ModelInputs | None, list[str]]:
    """The same for a simulation. It stores no split, so it needs all its rows to draw the same one again."""
    inputs = read_inputs(folder).get(str(seat))
    return (inputs, [*inputs.ids["row"].names]) if inputs is not None and "row" in inputs.ids else (None, [])


def _read_again(spec: DataSpec, seat: int, seed: int, inputs: ModelInputs, needed: Sequence[str]) -> Dataset:
    """The rows and features of `inputs`, in their order. Only rows that the course does not need may be gone."""
    kind, ids = inputs.kind, inputs.ids["row"].names
    table = read_party(replace(SiteSpec.of(spec, features=kind.features), row_ids=ids), seat, seed)
    rows_by_id(table, needed)
    if len(table.x) < len(ids) and inputs.means:  # the rows that are left have other means
        kind = replace(kind, fills=tuple(inputs.means.get(name, 0.0) for name in kind.features))
    table = ExpectedSchema(kind, "the table with which this run began").fit(table, "this host")
    return replace(table, fills=(), ids=inputs.ids, noise=inputs.noise)


def _scaled_again(table: Dataset, inputs: ModelInputs) -> Dataset:
    x = torch.from_numpy(changed_columns(inputs.changes, table.features, table.x.numpy()))
    x = x if inputs.standardised is None else inputs.standardised.apply(x)
    return replace(table, x=x, changes=inputs.changes, standardised=inputs.standardised)
