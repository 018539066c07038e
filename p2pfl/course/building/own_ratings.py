"""Prepares sites that each have their own file of ratings.

They agree on the items that one of them may name. All other items, and all users, are private: each site has a model
with rows for its own, and the tensors with these rows stay there.
"""

from collections.abc import Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.course.building.seats import may_pool, told_kind
from p2pfl.course.config import Config, seat_tables
from p2pfl.course.model_inputs import stored_ids
from p2pfl.course.private_users import FACTORIZATION, keeps_tensors, shares_items
from p2pfl.data.dataset import Dataset
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.ids import Ids, Vocabulary
from p2pfl.data.rating_ids import awaits_items, listed_ids, nameable_items, renumbered, shared_ids, with_items
from p2pfl.data.schema import DataSchema
from p2pfl.data.specs import SiteSpec
from p2pfl.errors import require
from p2pfl.privacy.policy import MIN_ROWS

__all__ = ["as_stored", "has_private_items", "with_agreed_rows"]

_FIXED = "the model of the run has no rows for them"
_UNAGREED = (
    "this run has no agreed ids, so each site numbers the users and items that data.categories does not list; begin a "
    "new run, in which the sites agree on them"
)


def with_agreed_rows(
    config: Config[Any], datasets: Mapping[int, Dataset], like: ExpectedSchema | None, *, is_host: bool
) -> dict[int, Dataset]:
    """The sites' ratings, numbered so that a shared item has one row at all. Other data stay as they are."""
    if not awaits_items(next(iter(datasets.values()))) or seat_tables(config).varied:
        return dict(datasets)
    if like is None and not is_host:
        if stored := _stored(config, None):  # the models in its checkpoint cannot gain rows
            items = () if listed_ids(config.data, "item") else stored["item"].shared
            return {at: _numbered(each, _stored(config, at), items, _FIXED) for at, each in datasets.items()}
        like = ExpectedSchema(_simulated(config, list(datasets.values())), "the course")
    if like is None or like.outline:
        return dict(datasets)
    if like.kind.items is None:
        return {seat: replace(dataset, notes=(*dataset.notes, _UNAGREED)) for seat, dataset in datasets.items()}
    return {seat: _of_site(config, seat, dataset, like) for seat, dataset in datasets.items()}


def as_stored(config: Config[Any], dataset: Dataset, like: ExpectedSchema | None) -> Dataset:
    """Ratings that all hosts have, with the rows that the run has given to their ids. Other data stay as they are."""
    known = (like.ids if like is not None else {}) or _stored(config, None)
    return renumbered(dataset, known, _FIXED) if "user" in known and "user" in dataset.ids else dataset


def _simulated(config: Config[Any], sites: list[Dataset]) -> DataSchema:
    """The description on which hosts with the default policy would agree."""
    naming = sites if may_pool(config, len(sites)) else sites[:1]
    may_name = config.privacy.plain and shares_items(config.shape)
    items = (name for site in naming for name in nameable_items(site, lambda _, users: may_name and users >= MIN_ROWS))
    return with_items(told_kind(config, sites[0]), config.data, items)


def _of_site(config: Config[Any], seat: int, dataset: Dataset, like: ExpectedSchema) -> Dataset:
    items, why = like.kind.items or (), f"{_FIXED} until this node is started again"
    ids = dict(like.ids)
    if not ids:
        stored = _stored(config, seat)
        for kind, shared in shared_ids(config.data, items).items():
            ids[kind] = replace(shared, private=stored.get(kind, Ids()).private).with_private(dataset.ids[kind].names)
        if items and not has_private_items(config, items):
            ids["item"] = Ids(items)
            why = "no site may name them (see min_rows); list all items in data.categories"
    return _numbered(dataset, ids, items, why)


def _numbered(dataset: Dataset, ids: Vocabulary, items: tuple[str, ...], why: str) -> Dataset:
    found = replace(renumbered(dataset, ids, why), items=items)
    is_enough = len(found.train_indices) > 1 and len(found.test_indices) > 0
    require(is_enough, f"too few ratings are left of {dataset.name}: {why}")
    return found


def has_private_items(config: Config[Any], agreed: Sequence[str]) -> bool:
    """Whether a site's model has rows for further items. Only the built-in one has a second table for them."""
    if listed_ids(config.data, "item"):
        return False
    return not agreed or (config.model.name == FACTORIZATION and keeps_tensors(config.shape))


def _stored(config: Config[Any], seat: int | None) -> Vocabulary:
    """The ids of the run that this host resumes; none for a new run."""
    if not isinstance(config.data, SiteSpec) or not config.data.run_folder:
        return {}
    folder = Path(config.data.run_folder)
    return stored_ids(folder, str(seat)) or stored_ids(folder)
