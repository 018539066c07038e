"""Records the rows of a host before it trains on them, and finds out whether they are those of its last start."""

import asyncio

import numpy as np

from p2pfl.course.building.setup import Setup
from p2pfl.course.hosting.joining.resume import OpenRun
from p2pfl.course.stored_rows import store_rows, stored_rows
from p2pfl.data.draws import Keys
from p2pfl.data.row_history import RowHistory, RowUse, UsedRows
from p2pfl.host.monitoring.words import counted

__all__ = ["record_rows"]


async def record_rows(kept: OpenRun, setup: Setup) -> str:
    """Store the use of each row. Returns a sentence if the run has had other rows, else "". Raises JournalError."""
    if not setup.kind.trains:  # a method on tables refuses a changed table
        return ""
    own = setup.at(kept.mark.seat)
    if (history := own.dataset.history) is None:
        return ""
    before = await asyncio.to_thread(stored_rows, kept.folder.path)
    now = await asyncio.to_thread(_used_rows, own, kept.mark.seat, history, before)
    is_same = np.array_equal(before.keys, now.keys)
    if not (is_same and np.array_equal(before.uses, now.uses)):
        await store_rows(kept.journal, now)
    if is_same or not len(before.keys):
        return ""
    source = own.config.data.source.replace("{seat}", str(kept.mark.seat))
    changed = f"{source} has changed since this node last read it in this run"
    if history.former is None:
        return f"{changed}; its test may now have rows that it has trained on, so restore it, or use --fresh"
    difference = await asyncio.to_thread(_difference, before.keys, now.keys)
    return f"{changed} ({difference}); the run goes on with it, and no former training row becomes a test row"


def _used_rows(setup: Setup, seat: int, history: RowHistory, before: UsedRows) -> UsedRows:
    uses = np.full(len(history.keys), RowUse.NONE, np.uint8)
    if history.former is not None:
        uses[setup.dataset.train_indices.numpy()] = RowUse.TRAINING
        uses[setup.dataset.test_indices.numpy()] = RowUse.TEST
        _, validation = setup.divided(seat)
        if validation is not None:
            uses[validation.indices.numpy()] = RowUse.VALIDATION
    return before.followed_by(history.keys, uses)


def _difference(before: Keys, now: Keys) -> str:
    common = len(np.intersect1d(before, now, assume_unique=True))
    said = []
    if added := len(now) - common:
        said.append(f"{counted(added, 'row')} added")
    if removed := len(before) - common:
        said.append(f"{counted(removed, 'row')} removed")
    return ", ".join(said) or "the same rows in another order"
