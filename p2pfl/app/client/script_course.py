"""Reads the course file that a script gives to `p2pfl.join`."""

from __future__ import annotations

import logging
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.app.course.config import Config, check_config, course_hash, from_mapping, load_config, written_tables
from p2pfl.app.course.shape import OWN_MODEL, CourseShape
from p2pfl.app.host.own_files import with_own_files
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import ModelSpec
from p2pfl.rounds.server.settings import FedAvgSettings

__all__ = ["script_course"]

log = logging.getLogger("p2pfl.app")


def script_course(
    file: Path | None, nodes: int, code: tuple[str, ...], offered: str | None, *, warns: bool = True
) -> Config[Any]:
    """The course that a script starts: with the script's model and data, and a server that trains too if it can.

    `file`: None for fedavg with its defaults; `nodes`: replaces topology.n, unless it is 0; `code`: see `load_config`.
    `offered`: the hash of the peers' course. If that is the file as it is written, a command is the hub, and nothing is
    changed. `warns`: whether to name the tables that are not used. Raises ConfigError.
    """
    written = from_mapping({"course": {"name": "fedavg"}}) if file is None else load_config(file, code=code)
    tables = {} if file is None else written_tables(file)
    for of_command in (written, with_own_files(written)):
        if course_hash(of_command) == offered:
            return of_command
    config = replace(
        written,
        model=ModelSpec(OWN_MODEL, start=written.model.start, wire=written.model.wire),
        data=DataSpec(),
        partition=type(written.partition)(),
        topology=replace(written.topology, n=nodes or written.topology.n),
    )
    replaced = (name for name in ("model", "data", "partition") if getattr(written, name) != getattr(config, name))
    if warns and (unused := [f"[{name}]" for name in replaced if name in tables]):
        log.warning("the script brings the model and the data, so it does not use %s of %s", ", ".join(unused), file)
    hub_only_adds = config.shape.settings.is_elected or not config.privacy.plain  # so that released runs resume
    chosen = CourseShape(tables).settings.names_server_trains or hub_only_adds
    if chosen or not isinstance(config.course, FedAvgSettings) or _is_personal(config):
        return config
    try:
        check_config(training := replace(config, course=replace(config.course, server_trains=True)))
    except ConfigError:  # the node says that it only aggregates
        return config
    return training


def _is_personal(config: Config[Any]) -> bool:
    shape, is_finetuned = config.shape, config.course.finetuning(config.train) is not None
    return shape.family == "personal" or bool(shape.settings.private) or is_finetuned
