"""Records the columns that a site's recent answers have added up, to notice rows that they fit exactly together.

Any combination of these columns has a known sum. Three subsets, or three outcomes with a kink, can so isolate a row
although no two of them differ by a few rows.
"""

from pathlib import Path

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, Numbers
from p2pfl.errors import JournalError
from p2pfl.studies.jobs.store import save
from p2pfl.studies.rows.erasure import erase
from p2pfl.tables.sums.leverage import basis_of, fitted_rows

__all__ = ["SpanRecord"]

_MAX_CELLS = 8_000_000
_FEWEST, _MOST = 16, 128  # columns
_ROWS_PER_COLUMN = 4  # a quarter as many columns as rows fit no row by chance


class SpanRecord:
    """The columns of one version of the data, in a folder. When it is full, it keeps the newer half of them.

    Its methods raise JournalError.
    """

    def __init__(self, path: Path, rows: int) -> None:
        self._path, self._rows = path, rows
        self._most = int(np.clip(min(rows // _ROWS_PER_COLUMN, _MAX_CELLS // max(1, rows)), _FEWEST, _MOST))
        self.width = self._most // 2
        """The most columns of one answer."""
        self._files = sorted(path.glob("*.columns"), key=lambda file: (len(file.stem), file.stem))
        self._basis = self._loaded(self._most)

    def _loaded(self, most: int) -> Numbers:
        """The span of the newest answers that have at most so many dimensions. The others are deleted."""
        basis, kept = np.zeros((self._rows, 0)), []
        for file in reversed(self._files):
            try:
                wider = _widened(basis, np.frombuffer(file.read_bytes(), "<f8").reshape(self._rows, -1))
            except (OSError, ValueError) as error:
                raise JournalError(f"the record of answers {file} cannot be read ({error}); restore it") from error
            if wider.shape[1] > most:
                break
            basis = wider
            kept.append(file)
        for file in self._files[: len(self._files) - len(kept)]:
            erase(file)
        self._files = kept[::-1]
        return basis

    def newly_fitted(self, columns: Numbers, owners: Counts) -> NDArray[np.bool_]:
        """The rows that earlier answers fit exactly with these columns, but not without them."""
        before = fitted_rows(self._basis, owners)
        return fitted_rows(_widened(self._basis, columns), owners) & ~before

    def add(self, columns: Numbers) -> None:
        """Save the columns of an answer, unless they are combinations of known ones."""
        wider = _widened(self._basis, columns)
        if wider.shape[1] == self._basis.shape[1]:
            return
        number = int(self._files[-1].stem) + 1 if self._files else 1
        save(file := self._path / f"{number}.columns", columns.astype("<f8").tobytes())
        self._files.append(file)
        self._basis = wider if wider.shape[1] <= self._most else self._loaded(self.width)


def _widened(basis: Numbers, columns: Numbers) -> Numbers:
    rest = columns - basis @ (basis.T @ columns)
    rest -= basis @ (basis.T @ rest)  # once leaves rounding errors as large as a small rest
    return np.hstack([basis, basis_of(rest, np.linalg.norm(columns, axis=0))])
