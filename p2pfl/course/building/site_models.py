"""Builds a model for each site with its own ratings, in which the rows of its private ids stay at the site."""

from dataclasses import replace
from typing import Any

from p2pfl.course.building.own_ratings import has_private_items
from p2pfl.course.building.seat_data import SeatData
from p2pfl.course.building.variants import Builder, SeatVariants, variants_of
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config
from p2pfl.course.private_users import FACTORIZATION, keeps_tensors, shares_items
from p2pfl.data.dataset import Dataset
from p2pfl.data.names import as_setting, listed
from p2pfl.data.rating_ids import PAIR, listed_ids, shared_ids
from p2pfl.data.schema import DataSchema
from p2pfl.data.stores.blank import blank_of
from p2pfl.errors import ConfigError, require
from p2pfl.learn.subset import matching

__all__ = ["refuse_mixed_rows", "site_models"]


def site_models(
    config: Config[Any], found: SeatData, kind: DataSchema, build: Builder, seat: int | None
) -> tuple[SeatVariants | None, SeatData]:
    """The models of the sites, and the data of the course; no variants if one model suits all. Raises ConfigError.

    `kind`: the description on which the sites have agreed; `seat`: that of this host, or None in a simulation.
    """
    general = replace(blank_of(kind), name=found.dataset.name, ids=shared_ids(config.data, kind.items or ()))
    if not keeps_tensors(config.shape) and kind.items and listed_ids(config.data, "user"):
        return None, found
    private = _private_tensors(config, general, build)
    if not keeps_tensors(config.shape):
        if private:
            raise ConfigError(_advice(config, private))
        unseen = "no tensor of the model depends on `sizes`, and all are averaged; if some have a row for each user"
        note = f"{unseen}, name them in course.private, because each site numbers its own users"
        return None, replace(found, dataset=replace(found.dataset, notes=(*found.dataset.notes, note)))
    keeping = replace(config, course=replace(config.course, private=tuple(private)))
    datasets = {at: _with_note(config, shard.dataset) for at, shard in found.shards.items()}
    variants = variants_of(keeping, build, general, datasets)
    shards = {at: dataset.train for at, dataset in datasets.items()}
    return variants, SeatData(variants.of(seat).dataset, shards, {at: datasets[at].test for at in found.tests})


def refuse_mixed_rows(config: Config[Any], variants: SeatVariants) -> None:
    """Raise ConfigError if a course with [nodes], whose sites agree on no ids, would average different ones."""
    if config.partition.scheme != "own" or "ids-by-place" in config.data.reading or config.model.name != FACTORIZATION:
        return
    for kind in PAIR:
        is_mixed = f"{kind}.weight" in variants.general.variety.shared.names and not listed_ids(config.data, kind)
        mixes = f"with data or models in [nodes], each site numbers its own {kind}s"
        require(not is_mixed, f"{mixes}; list them in data.categories, or add '{kind}.*' to course.private")


def _private_tensors(config: Config[Any], general: Dataset, build: Builder) -> list[str]:
    """The tensors that the course keeps at the sites, and those that grow with a site's private ids."""
    model, (users, items) = build(config, general), general.sizes
    users += 0 if general.ids["user"].shared else 1
    if has_private_items(config, general.items or ()):
        items += 2  # the table of a site's own items has a row even if there is none
    larger = {entry.name: entry.shape for entry in build(config, replace(general, sizes=(users, items))).layout.entries}
    traits, patterns = ALGORITHMS[config.course.name].traits, config.shape.settings.private
    kept = traits.kept(model, config.course) if traits is not None and traits.kept is not None else ()
    unmatched = [pattern for pattern in patterns if not matching(model.layout, [pattern])]
    names = {*kept, *matching(model.layout, patterns)}
    names |= {entry.name for entry in model.layout.entries if larger.get(entry.name) != entry.shape}
    return [*sorted(names), *unmatched]  # `variants_of` refuses a pattern that matches nothing


def _advice(config: Config[Any], private: list[str]) -> str:
    mixes = f"each site numbers its own users and items, so {config.course.name} would average the rows of different"
    mend = f"set {as_setting(('course', 'private'), private)} and course.evaluate = 'clients'"
    if not config.shape.settings.can_keep_tensors:
        mend = f"take course.name = 'fedper', and {mend}"
    return f"{mixes} ones in {listed(private)}; {mend}, or list all users and items in data.categories"


def _with_note(config: Config[Any], dataset: Dataset) -> Dataset:
    """The ratings of a site with a note on the vectors that stay there."""
    users, items = dataset.ids["user"], dataset.ids["item"]
    note = f"the sites share {len(items.shared):,} items; {len(users.private):,} users and {len(items.private):,} items"
    note += " are this site's own, and their ids and vectors stay here"
    if items.private and shares_items(config.shape):
        note += "; to share items that too few users have rated (see min_rows), list all items in data.categories"
    return replace(dataset, notes=(*dataset.notes, note))
