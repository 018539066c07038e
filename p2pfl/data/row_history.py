"""What a run has done with each row so far, so that a changed table leaks no training row into a test. No torch."""

from dataclasses import dataclass
from enum import IntEnum

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.draws import Flags, Keys
from p2pfl.data.held_out import RowUnits

__all__ = ["RowHistory", "RowUse", "UsedRows", "held_again"]

_Uses = NDArray[np.uint8]


class RowUse(IntEnum):
    """The part that a row belongs to. Run folders store these numbers."""

    NONE = 0
    TRAINING = 1
    VALIDATION = 2
    TEST = 3


@dataclass(frozen=True, slots=True, eq=False)
class RowHistory:
    """The rows of a data set, as its run knows them."""

    keys: Keys  # (rows,) a hash of each row's cells; no two are equal
    former: _Uses | None
    """(rows,) the RowUse of each row so far. None if rows cannot change their part, or keys only show a change."""


@dataclass(frozen=True, slots=True, eq=False)
class UsedRows:
    """The rows that a run has read last, with their uses."""

    keys: Keys
    uses: _Uses
    gone: Keys
    """The rows that it has trained on, but that the data no longer have. They may return."""

    @classmethod
    def empty(cls) -> UsedRows:
        """The rows of a run that has read none."""
        return cls(np.zeros(0, np.uint64), np.zeros(0, np.uint8), np.zeros(0, np.uint64))

    def uses_of(self, keys: Keys) -> _Uses:
        """The RowUse of each of these rows."""
        uses = np.full(len(keys), RowUse.NONE, np.uint8)
        _, places, own = np.intersect1d(keys, self.keys, assume_unique=True, return_indices=True)
        uses[places] = self.uses[own]
        uses[np.isin(keys, self.gone)] = RowUse.TRAINING
        return uses

    def followed_by(self, keys: Keys, uses: _Uses) -> UsedRows:
        """The record after the run has read these rows. No training row is forgotten."""
        trained = np.concatenate([self.keys[self.uses == RowUse.TRAINING], self.gone])
        uses = uses.copy()
        uses[np.isin(keys, trained)] = RowUse.TRAINING
        return UsedRows(keys, uses, np.setdiff1d(trained, keys, assume_unique=True))


def held_again(drawn: Flags, units: RowUnits, *, barred: Flags, held: Flags) -> Flags:
    """(rows,) whether each row is held out now. `drawn`: the answer for a new run.

    No `barred` row is. One that was `held` stays so, unless a later period has taken its place. A new row goes with the
    rest of its unit, such as its person.

    >>> drawn, barred, held = np.array([[1, 0, 1, 0, 1], [1, 0, 0, 0, 0], [0, 1, 0, 0, 0]], bool)
    >>> held_again(drawn, RowUnits("persons", np.array([7, 8, 7, 8, 9])), barred=barred, held=held).tolist()
    [False, True, False, True, True]
    """
    if units.kind == "times":
        return drawn & ~barred
    of_new = drawn | np.isin(units.keys, units.keys[held])
    of_new &= ~np.isin(units.keys, units.keys[barred])
    return np.where(barred | held, held, of_new)
