"""Changes a party's columns of numbers by `data.transform`. The party fits the changes to its own training rows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from fnmatch import fnmatchcase

import numpy as np
import numpy.typing as npt

from p2pfl.errors import require

__all__ = ["ColumnChange", "changed_columns", "fitted_changes"]

_Values = npt.NDArray[np.float32]
_BINS = 10


@dataclass(frozen=True, slots=True)
class ColumnChange:
    """The change of one feature."""

    kind: str  # one of specs.TRANSFORMS
    mean: float  # before the change; it fills empty cells of new rows
    ends: tuple[float, ...] = ()  # min-max: the smallest and the largest value; bins: the upper ends of the bins


def fitted_changes(
    wanted: Mapping[str, str], features: Sequence[str], x: _Values, training: npt.NDArray[np.int64]
) -> dict[str, ColumnChange]:
    """The changes by feature. `wanted`: their kinds by patterns of names. Flags of categories stay as they are.

    Raises ConfigError if two patterns ask for different changes of one feature.
    """
    found = {}
    for name, values in zip(features, x.T, strict=True):
        kinds = sorted({kind for pattern, kind in wanted.items() if "=" not in name and fnmatchcase(name, pattern)})
        require(len(kinds) < 2, f"data.transform asks for {' and '.join(kinds)} of column {name!r}; choose one")
        if kinds:
            found[name] = ColumnChange(
                kinds[0], float(values.mean(dtype=np.float64)), _ends(kinds[0], values[training])
            )
    return found


def _ends(kind: str, values: _Values) -> tuple[float, ...]:
    if kind == "bins":
        return tuple(np.unique(np.quantile(values, np.arange(1, _BINS) / _BINS, method="inverted_cdf")).tolist())
    return (float(values.min()), float(values.max())) if kind == "min-max" else ()


def changed_columns(changes: Mapping[str, ColumnChange], features: Sequence[str], x: _Values) -> _Values:
    """Apply the changes to rows of shape (rows, features)."""
    found = x.astype(np.float64)
    own = {place: changes[name] for place, name in enumerate(features) if name in changes}
    lengths = np.linalg.norm(found[:, [place for place, change in own.items() if change.kind == "row-norm"]], axis=1)
    for place, change in own.items():
        values = found[:, place]
        if change.kind == "log":
            found[:, place] = np.sign(values) * np.log1p(np.abs(values))
        elif change.kind == "min-max":
            low, high = change.ends
            found[:, place] = (values - low) / (high - low or 1.0)
        elif change.kind == "bins":
            found[:, place] = np.searchsorted(change.ends, values)
        else:
            found[:, place] = values / np.where(lengths > 0, lengths, 1.0)
    return found.astype(np.float32)
