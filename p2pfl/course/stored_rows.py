"""Stores which rows a host has trained on and tested with, so that it knows them after its data have changed.

Nothing here needs torch.
"""

from pathlib import Path

import numpy as np

from p2pfl.data.row_history import UsedRows
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal

__all__ = ["store_rows", "stored_rows"]


def stored_rows(folder: str | Path) -> UsedRows:
    """The rows of the run in a folder. There are none if their file is missing or damaged.

    A node reports such damage when it opens the run.
    """
    kept = Journal(Folder(Path(folder)), "").kept(JournalEntry.ROWS)
    if kept is None:
        return UsedRows.empty()
    return UsedRows(np.asarray(kept["keys"]), np.asarray(kept["uses"]), np.asarray(kept["gone"]))


async def store_rows(journal: Journal, rows: UsedRows) -> None:
    """See `stored_rows`. Raises JournalError."""
    await journal.keep(JournalEntry.ROWS, {"keys": rows.keys, "uses": rows.uses, "gone": rows.gone})
