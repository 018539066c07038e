"""Finds the unfinished run of a course file, also after an upgrade that has added settings or changed defaults."""

import logging
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path
from typing import Any

import orjson

from p2pfl.bounds import ENDLESS
from p2pfl.course.building.default_masks import with_privacy
from p2pfl.course.config import (
    Config,
    course_hash,
    default_tables,
    from_mapping,
    is_course_of,
    stored_course,
    to_mapping,
    with_settings,
)
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.options import LocalData
from p2pfl.course.identity import differences, flat_settings
from p2pfl.course.references import NeedsPermission
from p2pfl.course.run_files import given_settings, stored_tables
from p2pfl.course.runs.run_folder import all_unfinished, read_mark
from p2pfl.course.runs.script_folders import is_course_run
from p2pfl.course.shape import CourseShape
from p2pfl.errors import ConfigError
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.terminal.console import Display

__all__ = ["hash_in_run", "store_as_endless", "with_stored_defaults"]

log = logging.getLogger("p2pfl.app")


def with_stored_defaults(
    options: ProcessOptions, peer: str, config: Config[Any], display: Display, code: Collection[str], data: LocalData
) -> Config[Any]:
    """The course as the node `peer` began it, if it has an unfinished run of it; otherwise `config` itself.

    That is the newest run that differs from `config` only in settings which both have left at their defaults.
    `code`: the names given with --code; `data`: see `LocalData.as_in_run`.
    """
    for path, mark in () if options.fresh else list(all_unfinished(options.runs, peer, options.run)):
        is_same = mark.course == course_hash(config) or config.shape.is_endless  # See `store_as_endless`.
        if is_course_run(path) and not stored_tables(path) and is_same:
            log.warning("%s is missing or damaged, so it is written again", path / "course.json")
            Folder(path).store("course.json", orjson.dumps(to_mapping(config), option=orjson.OPT_INDENT_2))
        try:
            stored = stored_course(path, (*code, config.course.name))
        except NeedsPermission:
            continue  # it has another algorithm
        except ConfigError as error:
            log.warning("%s cannot be resumed: %s", path, error)
            continue
        if stored.course.name != config.course.name:
            continue
        given = data.as_in_run(config, stored)
        if data.lacks_privacy and stored.shape.settings.names_privacy:  # a run never gains or loses its masks
            given = with_privacy(given, stored.shape.settings.privacy)
        begun = _with_defaults_of(_with_weights_of(given, stored), stored, given_settings(path))
        if course_hash(begun) == course_hash(stored):
            if changed := differences(to_mapping(begun), to_mapping(given)):
                display.line(f"{path} keeps the defaults with which it began: {changed}")
            return begun
    return config


def _with_weights_of(config: Config[Any], stored: Config[Any]) -> Config[Any]:
    """The course with the weights that `auto` has meant in a run of masked gossip, which records them as given."""
    if config.shape.settings.weights != "auto" or not stored.shape.masks_updates:
        return config
    return replace(config, course=replace(config.course, weights=stored.course.weights))


def _with_defaults_of(config: Config[Any], stored: Config[Any], given: Collection[str] | None) -> Config[Any]:
    """The course with the run's value wherever both have their default. `given`: see `given_settings`."""
    if given is None:
        return config
    own, then = flat_settings(to_mapping(config)), flat_settings(to_mapping(stored))
    kept = {
        name: then[name]
        for name, default in flat_settings(default_tables(config)).items()
        if name not in given and own[name] == default != then[name]
    }
    if not kept:
        return config
    try:
        return from_mapping(with_settings(to_mapping(config), kept), check=False, is_agreed=True)
    except ConfigError:  # the run's defaults do not suit the other settings, so it has another course
        return config


async def store_as_endless(path: Path) -> None:
    """Let the endless course resume a run that has begun with a number of rounds. The run keeps its hash."""
    tables = stored_tables(path)
    mark = read_mark(path)
    if mark is None or CourseShape(tables).is_endless:
        return
    # The stored offer would replace the hub's new one. It goes first, since only course.json shows what is left to do.
    await Journal(Folder(path), mark.run).drop(JournalEntry.JOINED)
    if tables:  # `with_stored_defaults` replaces a damaged file.
        tables["course"] |= {"rounds": ENDLESS, "endless": True}
        Folder(path).store("course.json", orjson.dumps(tables, option=orjson.OPT_INDENT_2))


def hash_in_run(options: ProcessOptions, peer: str, config: Config[Any]) -> str:
    """The hash by which the node's unfinished run of this course is known; without such a run, that of the course.

    A run keeps the hash that it began with, although each setting that p2pfl adds changes that of its course.
    """
    runs = () if options.fresh else all_unfinished(options.runs, peer, options.run)
    begun = (mark.course for path, mark in runs if is_course_of(config, stored_tables(path)))
    return next(begun, course_hash(config))
