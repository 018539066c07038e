"""Adapts a course file to a host with a file of its own: the host uses all its rows, and may say how they are read."""

from collections.abc import Collection
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from p2pfl.course.config import Config, check_config, config_of, from_mapping, given_tables, seat_tables
from p2pfl.data.specs import DataSpec, PartitionSpec, is_common, names_function
from p2pfl.errors import ConfigError

if TYPE_CHECKING:
    from p2pfl.course.building.setup import Setup

__all__ = ["READING", "share_note", "with_own_files", "with_reading_of"]

READING = ("drop", "missing", "missing_values", "decimal", "dates")
"""The settings of [data] that a host may set for its own file."""


def with_own_files(config: Config[Any]) -> Config[Any]:
    """A course that names no `partition.scheme`, as hosts run it: with `own`, if its source is a file or a folder.

    It stays as it is if another of its settings needs one divided data set. Hosts then print the `share_note`.
    """
    source, spec = config.data.source, config.partition
    is_divided = spec != PartitionSpec(holdout=spec.holdout) or isinstance(config.data.public, float)
    if is_divided or is_common(source) or names_function(source) or seat_tables(config).with_data:
        return config
    own = replace(config, partition=replace(spec, scheme="own"))
    try:
        check_config(own)
        return replace(own, course=from_mapping(given_tables(own)).course)  # this keeps the vectors of users private
    except ConfigError:
        return config


def with_reading_of(config: Config[Any], other: DataSpec, names: Collection[str]) -> Config[Any]:
    """The course with the values that another table [data] has for these settings."""
    return replace(config, data=replace(config.data, **{name: getattr(other, name) for name in names}))


def share_note(setup: Setup, seat: int) -> str:
    """A sentence if a host uses only a part of its local data, else "". No host can tell whether others have a copy."""
    scheme, source = setup.config.partition.scheme, config_of(setup.config, seat).data.source
    if scheme in ("own", "columns") or is_common(source) or setup.has_external_model:
        return ""
    rows, shard = setup.data_of(seat), setup.shards.get(seat)
    is_whole = shard is not None and shard.dataset.edges is None and len(shard) == len(shard.dataset.train_indices)
    if rows is None or is_whole:
        return ""
    return (
        f"partition.scheme is {scheme!r} in this run, so {source} counts as a copy of one data set that all hosts "
        f"divide, and this host's share is {len(rows):,} of its rows; if the hosts have different data, set "
        "partition.scheme to 'own', and start all of them with --fresh"
    )
