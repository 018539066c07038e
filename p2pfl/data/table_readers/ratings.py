"""Reads ratings of items by users, from a CSV file or from the files of MovieLens.

F. M. Harper, J. A. Konstan: "The MovieLens Datasets: History and Context", ACM Transactions on Interactive Intelligent
Systems, 2015, https://doi.org/10.1145/2827872.

If only a user's choice counts, and not its rating, `data.negatives` adds items that the user did not choose, as zeros
among the ones. It also holds out each user's last item, to be found among 99 others, as do X. He, L. Liao, H. Zhang, L.
Nie, X. Hu, T.-S. Chua: "Neural Collaborative Filtering", WWW 2017, https://arxiv.org/abs/1708.05031. Deviation: the
zeros are drawn once, not in each pass.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path

import numpy as np
import numpy.typing as npt

from p2pfl.data.ids import Ids, Vocabulary
from p2pfl.data.rating_ids import PAIR, listed_ids, roles_of_columns
from p2pfl.data.specs import DataSpec, is_table
from p2pfl.data.table_readers.cells import column_names
from p2pfl.data.table_readers.column import Column
from p2pfl.data.table_readers.features import read_columns
from p2pfl.errors import ConfigError

__all__ = ["Ratings", "columns_by_role", "find_ratings", "read_ratings"]

Integers = npt.NDArray[np.int64]

_WITHOUT_HEADER = ("u.data", "ratings.dat")  # MovieLens 100K; 1M and 10M
_COLUMNS = ("user", "item", "rating", "timestamp")
_OTHERS = 99  # items among which a held-out item is to be found
_STREAM = 6  # a random stream that no other module uses


@dataclass(frozen=True, slots=True, eq=False)
class Ratings:
    """Ratings, with one row for each."""

    pairs: Integers  # (rows, 2): the numbers of user and item, from 0
    values: npt.NDArray[np.float32]  # (rows,)
    sizes: tuple[int, int]  # the numbers of users and items
    groups: Integers  # (rows,) the natural id of each row: its user, unless `data.group` is another column
    group_names: tuple[str, ...]
    test: npt.NDArray[np.bool_]  # (rows,) whether a row is held out; all false if the caller splits the data
    ids: Vocabulary = field(default_factory=dict)  # the names of users and items, unless their places count
    drawn_rows: int = 0  # the number of last rows that `data.negatives` has added


def find_ratings(path: Path, spec: DataSpec) -> Path | None:
    """The file with ratings, if `path` is one, or a folder of MovieLens; None for any other data.

    A CSV file has ratings if it has columns for user and item, and none that `data.label` names.
    """
    if path.is_dir():
        names = (*_WITHOUT_HEADER, "ratings.csv")
        return next((path / name for name in names if (path / name).is_file()), None)
    if path.name not in _WITHOUT_HEADER and not is_table(path):
        return None
    header = _header(path)
    return path if spec.label not in header and {"user", "item"} <= set(roles_of_columns(header)) else None


def read_ratings(path: Path, spec: DataSpec, seed: int) -> Ratings:
    """Read a file that `find_ratings` found. `seed` determines the items that `data.negatives` draws.

    Users and items are numbered in sorted order, or in that of `data.categories`. Raises ConfigError with line and
    column for an empty cell, for a rating that is not a number, and for all that `read_columns` rejects.
    """
    header = _header(path)
    roles = roles_of_columns(header)
    if "rating" not in roles and not spec.negatives:
        raise ConfigError(f"{path} has no column 'rating'; add it, or set data.negatives if only choices count")
    unused = tuple(name for name in header if name not in (*roles.values(), spec.group))
    wanted = replace(spec, label=roles["user"], drop=unused)
    columns = read_columns(path, wanted, header if path.name in _WITHOUT_HEADER else ())
    users, items = columns[roles["user"]], columns[roles["item"]]
    group = columns[spec.group] if spec.group else users
    ids = {kind: _ids(columns[roles[kind]], listed_ids(spec, kind)) for kind in PAIR}
    user_names, item_names = (ids[kind].names for kind in PAIR)
    pairs = np.stack([_codes(users, user_names), _codes(items, item_names)], 1)
    values = np.ones(len(pairs)) if spec.negatives else _numbers(columns[roles["rating"]])
    names = group.seen()
    found = Ratings(
        pairs, values.astype(np.float32), (len(user_names), len(item_names)), _codes(group, names), names,
        np.zeros(len(pairs), np.bool_), {} if "ids-by-place" in spec.reading else ids,
    )  # fmt: skip
    if not spec.negatives:
        return found
    times = _numbers(columns[roles["timestamp"]]) if "timestamp" in roles else np.arange(len(pairs), dtype=np.float64)
    return _with_negatives(found, times, spec.negatives, seed)


def columns_by_role(path: Path, spec: DataSpec) -> dict[str, Column]:
    """The columns `user`, `item` and, if there is one, `rating` of a file. Raises ConfigError if one is missing."""
    header = _header(path)
    roles = {role: name for role, name in roles_of_columns(header).items() if role != "timestamp"}
    if not {"user", "item"} <= roles.keys():
        raise ConfigError(f"{path} needs the columns 'user' and 'item'; it has {', '.join(header) or 'none'}")
    unused = tuple(name for name in header if name not in roles.values())
    own = replace(spec, label=roles["user"], labels=(), drop=unused, group="", categories={})
    found = read_columns(path, own, header if path.name in _WITHOUT_HEADER else ())
    return {role: found[name] for role, name in roles.items()}


def _with_negatives(ratings: Ratings, times: npt.NDArray[np.float64], number: int, seed: int) -> Ratings:
    """Add `number` items that the user did not choose for each one that it chose, as zeros among ones.

    The test part has each user's last item, and 99 that it did not choose. Users with only one item are not tested.
    """
    rng = np.random.default_rng([seed, _STREAM])
    order = np.lexsort((times, ratings.pairs[:, 0]))
    _, firsts = np.unique(ratings.pairs[order, 0], return_index=True)
    test, drawn = ratings.test.copy(), []
    for rows in np.split(order, firsts[1:]):
        others = rng.permutation(np.setdiff1d(np.arange(ratings.sizes[1]), ratings.pairs[rows, 1]))
        tested = _OTHERS if len(rows) > 1 else 0
        test[rows[-1]] = tested > 0
        others = others[: tested + number * (len(rows) - (tested > 0))]
        drawn.append(np.stack([np.full(len(others), rows[0]), others, np.arange(len(others)) < tested], 1))
    like, items, held_out = np.concatenate(drawn).T  # `like`: another row of the same user
    return replace(
        ratings,
        pairs=np.concatenate([ratings.pairs, np.stack([ratings.pairs[like, 0], items], 1)]),
        values=np.concatenate([ratings.values, np.zeros(len(items), np.float32)]),
        groups=np.concatenate([ratings.groups, ratings.groups[like]]),
        test=np.concatenate([test, held_out.astype(np.bool_)]),
        drawn_rows=len(items),
    )


def _header(path: Path) -> tuple[str, ...]:
    """The names of a file's columns; empty if it cannot be read, for which `read_csv` gives the reason."""
    if path.name in _WITHOUT_HEADER:
        return _COLUMNS
    try:
        return column_names(path)
    except ConfigError:
        return ()


def _ids(column: Column, listed: tuple[str, ...]) -> Ids:
    return Ids(shared=listed) if listed else Ids(private=column.seen())


def _codes(column: Column, names: Sequence[str]) -> Integers:
    column.require()
    return column.codes(names, f"data.categories.{column.name}")


def _numbers(column: Column) -> npt.NDArray[np.float64]:
    column.require()
    values = column.numbers()
    if values is None:
        raise ConfigError(
            f"{column.path}: most cells of column {column.name!r} are not numbers; write ratings as numbers"
        )
    return values
