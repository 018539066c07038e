"""Finds the rows of one version of a table in the next, by their values as read, and the cells that have changed."""

import hashlib
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.names import is_number, matches, value_key
from p2pfl.data.site_column import Counts, SiteColumn

__all__ = ["RowChanges", "compared"]

_Keys = NDArray[np.uint64]
_Mask = NDArray[np.bool_]
_MIX = 0x9E3779B97F4A7C15
_PASSES = 12  # each finds the rows that have changed in the same columns


@dataclass(frozen=True)
class RowChanges:
    """The differences between two versions, in the columns that both have."""

    former: Counts
    """The old number of each row; -1 for a new row."""
    edited: dict[str, _Mask]
    """For each column with changed cells: the rows that have them."""
    renamed: dict[str, str]
    """The old name of each column that has a new one."""
    removed: int
    added: int
    corrected: int
    persons: int
    """The fewest persons whom these rows can belong to."""


def compared(
    old: Mapping[str, SiteColumn], new: Mapping[str, SiteColumn], person: str, *, is_same_file: bool = False
) -> RowChanges:
    """Compare the columns of two versions. `person`: the column of ids in the new one, if it has one."""
    before = {mine: old[name] for name, mine in matches(old, new).items()}
    sizes = [len(next(iter(each.values())).cells) if each else 0 for each in (old, new)]
    keys = {name: (_keys(before[name], name == person), _keys(new[name], name == person)) for name in before}
    former = np.arange(sizes[1]) if is_same_file else _aligned(keys or _by_place(old, new), person, *sizes)
    kept = former >= 0
    renamed = _renamed(old, new, former)
    for name, was_called in renamed.items():
        before[name] = old[was_called]
        keys[name] = _keys(before[name], name == person), _keys(new[name], name == person)
    edited, is_corrected = {}, np.zeros(sizes[1], bool)
    for name, (was, now) in keys.items():
        differs = was[former[kept]] != now[kept]
        if before[name].values is None and new[name].values is None:
            differs = ~_are_equal(before[name].cells[former[kept]], new[name].cells[kept])
        if differs.any():
            edited[name] = np.zeros(sizes[1], bool)
            edited[name][kept] = differs
            is_corrected |= edited[name]
    gone = np.setdiff1d(np.arange(sizes[0]), former)
    added, corrected = int((~kept).sum()), int(is_corrected.sum())
    persons = max(len(gone), added) + corrected
    if person in keys:
        was, now = keys[person]
        persons = len(np.union1d(was[gone], now[~kept | is_corrected]))
    return RowChanges(former, edited, renamed, len(gone), added, corrected, persons)


def _by_place(old: Mapping[str, SiteColumn], new: Mapping[str, SiteColumn]) -> dict[str, tuple[_Keys, _Keys]]:
    """The keys of two tables that share no name of a column, as after a translation of the header."""
    return {name: (_keys(was, False), _keys(new[name], False)) for was, name in zip(old.values(), new, strict=False)}


def _renamed(old: Mapping[str, SiteColumn], new: Mapping[str, SiteColumn], former: Counts) -> dict[str, str]:
    """For each new column, the lost one that agrees with it in most rows, if there is one."""
    common, kept = matches(old, new), former >= 0
    lost = {name: _keys(column, False)[former[kept]] for name, column in old.items() if name not in common}
    found = {}
    for name in (name for name in new if name not in common.values()):
        cells = _keys(new[name], False)[kept]
        agreeing = {was: int((keys == cells).sum()) for was, keys in lost.items()}
        if agreeing and 2 * max(agreeing.values()) > len(cells):
            found[name] = max(agreeing, key=agreeing.__getitem__)
            del lost[found[name]]
    return found


def _are_equal(old: NDArray[np.float64], new: NDArray[np.float64]) -> _Mask:
    """Equal as far as both files tell: Stata stores single precision, and Excel 15 digits."""
    is_rounded = (old.astype(np.float32) == new) | (new.astype(np.float32) == old)
    return np.asarray(is_rounded | np.isclose(old, new, rtol=1e-14, atol=0, equal_nan=True))


def _keys(column: SiteColumn, is_person: bool) -> _Keys:
    """A key for the value of each cell. A category such as 1 has that of the number."""
    if column.values is None:
        return _number_keys(column.cells)
    digests = [hashlib.sha256((value_key(each) if is_person else each).encode()).digest()[:8] for each in column.values]
    keys = np.frombuffer(b"".join(digests), np.uint64).copy()
    for place, value in enumerate(() if is_person else column.values):
        if is_number(value) and f"{float(value):g}" == value:
            keys[place] = _number_keys(np.array([float(value)]))[0]
    keys = np.append(keys, _number_keys(np.array([np.nan])))
    return keys[np.nan_to_num(column.cells, nan=len(column.values)).astype(np.int64)]


def _number_keys(numbers: NDArray[np.float64]) -> _Keys:
    single = np.where(np.isnan(numbers), np.inf, numbers + 0.0).astype(np.float32)
    return single.view(np.uint32).astype(np.uint64)


def _aligned(keys: Mapping[str, tuple[_Keys, _Keys]], person: str, old_rows: int, new_rows: int) -> Counts:
    """Pair equal rows, then those that agree in most columns, and then those of the same person.

    A column that changes in every row, like a row number or the date of the export, must not make all rows look new.
    """
    former = np.full(new_rows, -1)
    left = [np.arange(old_rows), np.arange(new_rows)]

    def pair(names: Sequence[str]) -> int:
        joint = [np.zeros(len(rows), np.uint64) for rows in left]
        for name in names:
            joint = [_mixed(each, cells[rows]) for each, cells, rows in zip(joint, keys[name], left, strict=True)]
        was, now = _pairs(*joint)
        former[left[1][now]] = left[0][was]
        left[:] = np.delete(left[0], was), np.delete(left[1], now)
        return len(now)

    if keys:
        pair(list(keys))
    for _ in range(_PASSES):
        stable = _stable({name: (was[left[0]], now[left[1]]) for name, (was, now) in keys.items()})
        if not stable or 2 * len(stable) < len(keys) or not pair(stable):
            break
    if person in keys:
        pair([person])
    return former


def _stable(keys: Mapping[str, tuple[_Keys, _Keys]]) -> list[str]:
    """Columns in which many rows agree together. Those with many values come last, as they can agree by chance."""
    stable, joint, agreeing = list[str](), (np.uint64(0), np.uint64(0)), 0
    for name in sorted(keys, key=lambda name: len(np.unique(np.concatenate(keys[name])))):
        was, now = keys[name]
        tried = _mixed(joint[0], was), _mixed(joint[1], now)
        count = len(_pairs(*tried)[0])
        if count and 2 * count >= (agreeing or min(len(was), len(now))):
            stable.append(name)
            joint, agreeing = tried, count  # type: ignore[assignment]
    return stable


def _mixed(keys: _Keys | np.uint64, more: _Keys) -> _Keys:
    product = (keys ^ more) * _MIX
    return (product ^ (product >> np.uint64(29))) * _MIX + np.uint64(1)


def _pairs(old: _Keys, new: _Keys) -> tuple[Counts, Counts]:
    """The places of equal keys on both sides. A key that occurs several times is paired in order."""
    numbered = []
    for keys in (old, new):
        order = np.argsort(keys, kind="stable")
        repeat = np.empty(len(keys), np.uint64)
        repeat[order] = np.arange(len(keys)) - np.searchsorted(keys[order], keys[order])
        numbered.append(_mixed(keys, repeat))
    _, was, now = np.intersect1d(numbered[0], numbered[1], return_indices=True)
    return was, now
