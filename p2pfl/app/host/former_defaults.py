"""Resumes runs of earlier releases: the same course file finds them, and they keep the defaults of their release."""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from dataclasses import replace
from typing import Any

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.config import Config, course_hash, from_mapping, stored_course, to_mapping, with_given_rates
from p2pfl.app.course.identity import (
    FORMER,
    chooses_bounds,
    differences,
    former_readings,
    has_bounds,
    has_former_words,
)
from p2pfl.app.course.private_users import FACTORIZATION
from p2pfl.app.course.references import NeedsPermission
from p2pfl.app.host.options import LocalData
from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.app.runs.run_folder import all_unfinished, write_mark
from p2pfl.app.terminal.console import Display
from p2pfl.errors import ConfigError

__all__ = ["with_stored_defaults"]

log = logging.getLogger("p2pfl.app")


def with_stored_defaults(
    options: ProcessOptions,
    peer: str,
    config: Config[Any] | None,
    display: Display,
    code: Collection[str] = (),
    data: LocalData | None = None,
) -> Config[Any] | None:
    """Return the course as the node `peer` began it, if it has an unfinished run of it; otherwise `config` itself.

    This is the newest run whose stored course equals `config`, either as it is or with former defaults. The hash of a
    course covers all settings, so it changes when a release adds a setting. The run is then marked with the new hash.
    `code`: the names given with --code; `data`: see `LocalData.as_in_run`.
    """
    own = () if config is None else (config.course.name,)
    for path, mark in () if options.fresh else list(all_unfinished(options.runs, peer, options.run)):
        try:
            stored = stored_course(path, (*code, *own))
        except NeedsPermission:
            continue  # the user is asked when this run is resumed
        except ConfigError as error:
            log.warning("%s cannot be resumed: %s", path, error)
            continue
        if mark.course != (now := course_hash(stored)):
            write_mark(path, replace(mark, course=now))
        if config is None:
            continue
        given = config if data is None else data.as_in_run(config, stored)
        before = _with_former_defaults(given, stored)
        if course_hash(before) == now:
            config = given
            before = _with_stored_fractions(before, stored)
            begun = _with_stored_bounds(before, stored)
            if (shown := begun if chooses_bounds(to_mapping(config)) else before) != config:
                changed = differences(to_mapping(shown), to_mapping(config))
                display.line(f"{path} was begun by an earlier release, whose defaults it keeps: {changed}")
            if has_former_words(to_mapping(begun)) and not has_former_words(to_mapping(config)):
                display.line(f"{path} keeps the encoding with which it began; a new run quantizes to fewer bytes")
            readings: dict[str, Any] = former_readings(to_mapping(stored))
            return replace(begun, data=replace(begun.data, **readings))
    return config


def _with_former_defaults(config: Config[Any], stored: Config[Any]) -> Config[Any]:
    """The course with a former default wherever the stored course has it and this one has the new default."""
    if stored.course != config.course and _as_new_run(stored).course == config.course:
        config = replace(config, course=stored.course)
    given = with_given_rates(stored, lambda table, name: True)
    if given != stored and (given.course, given.train) == (config.course, config.train):
        config = replace(config, course=stored.course, train=stored.train)
    name = config.course.name
    if stored.course.name != name:
        return config
    if stored.data.dates == "categories" and not config.data.dates:
        config = replace(config, data=replace(config.data, dates=stored.data.dates))
    usual = ALGORITHMS[name].settings()
    return replace(config, course=_restored(config.course, stored.course, usual, FORMER.get(name, {})))


def _as_new_run(stored: Config[Any]) -> Config[Any]:
    """The course as its file is read for a new run, which may keep the vectors of users private."""
    if stored.model.name != FACTORIZATION:
        return stored
    return from_mapping(to_mapping(replace(stored, data=replace(stored.data, former_ids=False))), check=False)


def _with_stored_bounds(config: Config[Any], stored: Config[Any]) -> Config[Any]:
    """The course with the bounds of the stored one's masked sums. The hash does not show which are automatic."""
    if not has_bounds(to_mapping(stored)):
        return config
    return replace(config, course=replace(config.course, secagg=stored.course.secagg))


def _with_stored_fractions(config: Config[Any], stored: Config[Any]) -> Config[Any]:
    """The course with the stored one's [compress], if that sends another share. The hash does not show this either."""
    own, then = config.shape.compression, stored.shape.compression
    if (own.up.share, own.down.share) == (then.up.share, then.down.share):
        return config
    return replace(config, compress=stored.compress)


def _restored(given: Any, stored: Any, usual: Any, former: Mapping[str, Any]) -> Any:
    changed = {}
    for name, value in former.items():
        own, then, default = (getattr(table, name) for table in (given, stored, usual))
        if isinstance(value, Mapping):
            changed[name] = _restored(own, then, default, value)
        elif own == default and then == value:
            changed[name] = value
    return replace(given, **changed)
