"""The users and items of ratings: which a site may name to others, and which row each has in a model. No torch."""

import re
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from p2pfl.data.ids import UNKNOWN, IdKind, Ids, Vocabulary
from p2pfl.data.names import in_order, listed
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import DataSpec

if TYPE_CHECKING:
    from p2pfl.data.dataset import Dataset

__all__ = [
    "PAIR",
    "awaits_items",
    "listed_ids",
    "nameable_items",
    "renumbered",
    "roles_of_columns",
    "shared_ids",
    "with_items",
]  # fmt: skip

PAIR: tuple[IdKind, IdKind] = ("user", "item")
"""The kinds of id in the two columns of x."""
_ROLES = (*PAIR, "rating", "timestamp")
_SAID = {"userid": "user", "movie": "item", "movieid": "item", "itemid": "item"}  # other names of columns


def roles_of_columns(header: Iterable[str]) -> dict[str, str]:
    """The column for each role: `userId` and `User ID` both name the user."""
    plain = {re.sub(r"[\W_]", "", name.lower()): name for name in header}
    return {_SAID.get(word, word): name for word, name in plain.items() if _SAID.get(word, word) in _ROLES}


def listed_ids(spec: DataSpec, kind: IdKind) -> tuple[str, ...]:
    """The users or items that `data.categories` lists. They are the same at all sites."""
    column = roles_of_columns(spec.categories).get(kind)
    return () if column is None else tuple(spec.categories[column])


def shared_ids(spec: DataSpec, items: Sequence[str]) -> Vocabulary:
    """The ids that all sites have, if they have agreed on these items."""
    return {"user": Ids(listed_ids(spec, "user")), "item": Ids(listed_ids(spec, "item") or tuple(items))}


def awaits_items(dataset: Dataset) -> bool:
    """Whether these are ratings with users or items that are still numbered by their own file alone."""
    return dataset.items is None and any(dataset.ids[kind].private for kind in PAIR if kind in dataset.ids)


def nameable_items(dataset: Dataset, may_leave: Callable[[str, int], bool]) -> tuple[str, ...]:
    """The items that are not listed, and for which `may_leave(item, number of its users)` is true."""
    items, pairs = dataset.ids["item"], dataset.x.numpy()
    if dataset.drawn_rows:  # nobody has chosen these
        pairs = pairs[: -dataset.drawn_rows]
    users = np.bincount(np.unique(pairs, axis=0)[:, 1], minlength=len(items))[len(items.shared) :]
    return tuple(name for name, count in zip(items.private, users.tolist(), strict=True) if may_leave(name, count))


def with_items(kind: DataSchema, spec: DataSpec, items: Iterable[str]) -> DataSchema:
    """The description of ratings for all sites. It has the shared items, and does not count a site's own ids."""
    agreed = tuple(in_order(set(items)))
    return replace(kind.with_items(agreed), sizes=_sizes(shared_ids(spec, agreed)))


def renumbered(dataset: Dataset, ids: Vocabulary, why: str) -> Dataset:
    """The ratings with the rows that `ids` gives. Those of other ids are left out, with a note that says `why`."""
    x, notes = dataset.x.clone(), list(dataset.notes)
    for column, kind in enumerate(PAIR):
        names = dataset.ids[kind].names
        rows = ids[kind].rows_of(names)
        x[:, column] = x.new_tensor(rows)[x[:, column]]
        if unknown := [names[place] for place in np.flatnonzero(rows == UNKNOWN)]:
            notes.append(f"the ratings with the {kind}s {listed(unknown)} are left out: {why}")
    is_known = (x != UNKNOWN).all(1)
    train, test = (rows[is_known[rows]] for rows in (dataset.train_indices, dataset.test_indices))
    dataset = replace(dataset, x=x.clamp(min=0), train_indices=train, test_indices=test, notes=tuple(notes))
    return replace(dataset, ids=ids, sizes=_sizes(ids))


def _sizes(ids: Vocabulary) -> tuple[int, ...]:
    """The numbers of users and items. A model needs at least one of each."""
    return tuple(max(1, len(ids[kind])) for kind in PAIR)
