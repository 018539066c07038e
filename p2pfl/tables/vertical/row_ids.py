"""The ids of a party's rows. Its saved state has those of the course, because places change with the file's order."""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import numpy.typing as npt
import orjson
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.ids import UNKNOWN, Ids, rows_gone
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal

__all__ = ["GROWING", "ids_in", "ids_state", "row_names", "rows_by_id", "saved_ids"]

GROWING = JournalEntry.GROWING
"""The name under which a passive party saves the splits of an incomplete tree."""
_IDS = "row_ids"


def row_names(table: Dataset) -> list[str]:
    """The id of each row of a party's table; without ids, its number."""
    if table.groups is None:
        return [*map(str, range(len(table.x)))]
    return [table.group_names[number] for number in table.groups.tolist()]


def rows_by_id(table: Dataset, names: Sequence[str]) -> npt.NDArray[np.int64]:
    """The places of these ids in a table. Raises ConfigError if it lacks some."""
    rows = Ids(private=tuple(row_names(table))).rows_of(names)
    if gone := [names[at] for at in np.flatnonzero(rows == UNKNOWN).tolist()]:
        raise rows_gone(f"the table {table.name!r}", gone)
    return rows


def ids_state(table: Dataset, rows: npt.NDArray[np.int64]) -> dict[str, torch.Tensor]:
    """The ids of these rows, as a part of a party's state. Empty if the run knows its rows only by their places."""
    if "row" not in table.ids or not len(rows):
        return {}
    names = row_names(table)
    text = orjson.dumps([names[row] for row in rows.tolist()])
    return {_IDS: torch.frombuffer(bytearray(text), dtype=torch.uint8)}


def ids_in(state: Mapping[str, Any]) -> list[str]:
    """The ids that `ids_state` has put into a state, if any."""
    return orjson.loads(np.asarray(state[_IDS]).tobytes()) if _IDS in state else []


def saved_ids(journal: Journal) -> list[str]:
    """The ids of the course's rows. None until the party has saved a part of the model, so its table may be mended."""
    last = journal.last()
    return ids_in((journal.kept(GROWING) or {}) if last is None else last.state)
