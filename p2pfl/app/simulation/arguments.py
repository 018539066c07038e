"""Makes a course of the arguments of `p2pfl.simulate`, which may be objects of the calling program."""

from __future__ import annotations

import tomllib
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass
from pathlib import Path
from typing import Any, Protocol

from p2pfl.app.course.build import Setup
from p2pfl.app.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.app.course.config import Config, as_table_of, changed_fields, course_text, from_mapping, load_config
from p2pfl.errors import require
from p2pfl.learn.import_path import name_object
from p2pfl.rounds.algorithm import Algorithm

__all__ = ["AlgorithmChoice", "Course", "ModelChoice", "config_from"]


class _Settings(Protocol):
    @property
    def name(self) -> str: ...


Course = Setup | Config[Any] | Mapping[str, Any] | Path | str | None
AlgorithmChoice = str | Algorithm | _Settings | tuple[Algorithm, _Settings]
ModelChoice = str | Callable[..., Any] | None


def config_from(
    course: Course, algorithm: AlgorithmChoice | None, model: ModelChoice, settings: Mapping[str, Any]
) -> Config[Any]:
    """The course with these changes. The names of its objects hold only in the current context. Raises ConfigError."""
    name, table = ("", None) if algorithm is None else _algorithm(algorithm)
    unchanged = algorithm is None and model is None and not settings
    config = _loaded(course, name if table is None else "", check=unchanged)
    if unchanged:
        return config
    tables = tomllib.loads(course_text(config))
    if table is not None:
        tables["course"] = table | {"name": name}
    if model is not None:
        is_unnamed = isinstance(course, Mapping) and "name" not in course.get("model", {})
        of_another = () if is_unnamed else ("hidden", "parameters", "start")
        kept = {key: value for key, value in tables.get("model", {}).items() if key not in of_another}
        tables["model"] = kept | {"name": _model_name(model)}
    for setting, value in settings.items():
        *path, last = setting.split(".")
        inner = tables
        for part in path:
            inner = inner.setdefault(part, {})
        inner[last] = changed_fields(value) if is_dataclass(type(value)) else value
    return from_mapping(tables)


def _loaded(course: Course, algorithm: str, *, check: bool) -> Config[Any]:
    match course:
        case Setup(config=config) | (Config() as config):
            return _loaded(tomllib.loads(course_text(config)), algorithm, check=check) if algorithm else config
        case None:
            return from_mapping({"course": {"name": algorithm or "fedavg"}}, check=check)
        case Mapping():
            if (algorithm or not check) and isinstance(table := course.get("course", {}), Mapping):
                table = {"name": algorithm or "fedavg", **table}
                course = {**course, "course": as_table_of(algorithm, table) if algorithm else table}
            return from_mapping(course, check=check)
    return load_config(course, algorithm, check=check)


def _algorithm(choice: Any) -> tuple[str, dict[str, Any] | None]:
    """The value of `course.name`, and the table [course] if the choice has a settings object."""
    match choice:
        case str():
            return choice, None
        case Algorithm(name=name):
            return name if name in CATALOGUE and ALGORITHMS[name] is choice else name_object(name, choice), None
        case (Algorithm() as algorithm, settings) if is_dataclass(type(settings)):
            return _algorithm(algorithm)[0], changed_fields(settings)
    require(
        is_dataclass(type(choice)) and getattr(choice, "name", "") in ALGORITHMS,
        f"algorithm is a {type(choice).__name__} that names no algorithm; give a name, settings such as "
        "FedProxSettings(mu=0.1), or your own algorithm as MINE or (MINE, MySettings())",
    )
    return choice.name, changed_fields(choice)


def _model_name(model: Any) -> str:
    if isinstance(model, str):
        return model
    from torch import nn  # noqa: PLC0415 - methods on tables need no torch

    from p2pfl.app.inference.trained_model import without_scaling  # noqa: PLC0415 - loads torch

    name = getattr(model, "__name__", type(model).__name__)
    require(callable(model), f"model is a {name}; give a torch module, its class, or a function that makes one")
    return name_object(name, (lambda: without_scaling(model)) if isinstance(model, nn.Module) else model)
