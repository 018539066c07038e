"""Makes a course of the arguments of `p2pfl.simulate`, which may be objects of the calling program."""

import tomllib
from collections.abc import Callable, Mapping
from dataclasses import is_dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol, TypeGuard

import numpy as np

from p2pfl.course.build import Setup, prepare, with_natural_clients
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import (
    Config,
    as_table_of,
    changed_fields,
    course_text,
    from_mapping,
    load_config,
    with_settings,
    written_tables,
)
from p2pfl.course.graph_seed import with_graph_seed
from p2pfl.data.expected_schema import ExpectedSchema, kind_of
from p2pfl.errors import require
from p2pfl.learn.import_path import name_object
from p2pfl.rounds.algorithm import Algorithm

if TYPE_CHECKING:
    from torch import nn

__all__ = [
    "AlgorithmChoice",
    "Course",
    "ModelChoice",
    "changes_of",
    "choice_and_settings",
    "config_from",
    "is_module",
    "is_script",
    "model_name",
    "names_data",
    "refuse_script",
    "rounds_for",
    "setup_from",
    "sized",
    "without_numpy",
]


class _Settings(Protocol):
    @property
    def name(self) -> str: ...


Course = Setup | Config[Any] | Mapping[str, Any] | Path | str | None
AlgorithmChoice = str | Algorithm | _Settings | tuple[Algorithm, _Settings]
ModelChoice = str | Callable[..., Any] | None


def is_script(course: object) -> TypeGuard[str | Path | Callable[..., Any]]:
    """Whether the argument for a course is a script: a Python file or a function."""
    return callable(course) or (isinstance(course, str | Path) and str(course).lower().endswith(".py"))


def refuse_script(course: object, program: str) -> None:
    """Raise ConfigError if a program for courses is given a script."""
    require(
        not is_script(course),
        f"{program} takes a course, not a script; simulate the script once for each trial, or name your own model in a "
        "course, which for hundreds of clients is far cheaper than a script's processes (docs/tutorials/paper.md)",
    )


def changes_of(data: Any, settings: Mapping[str, Any] | None, rounds: int | None) -> dict[str, Any]:
    """The settings that a call replaces. Raises ConfigError."""
    mend = "give a dict such as {'train.lr': 0.1}, and the settings of an algorithm as algorithm="
    require(isinstance(settings or {}, Mapping), f"settings is a {type(settings).__name__}; {mend}")
    require(not isinstance(data, str | Path), "data is a path; give it as settings={'data.source': ...}")
    return dict(settings or {}) | ({} if rounds is None else {"course.rounds": rounds})


def choice_and_settings(
    label: str, choice: AlgorithmChoice | Mapping[str, Any], common: Mapping[str, Any]
) -> tuple[AlgorithmChoice | None, dict[str, Any]]:
    """The algorithm and the settings of one label of a sweep. None: the course's algorithm. Raises ConfigError."""
    if not isinstance(choice, Mapping):
        return choice, dict(common)
    require(bool(label), "algorithms is a list with a dict of settings; give a dict with a label for each")
    require("seed" not in choice, f"{label} has the setting seed, which a sweep varies; give seeds instead")
    own = {**common, **choice}
    if callable(function := choice.get("train.function")):  # with the label, a report tells two lambdas apart
        own["train.function"] = name_object(f"{_name_of(function)} ({label})", function)
    return own.pop("course.name", None), own


def without_numpy(value: Any) -> Any:
    """The value with Python's numbers and lists in place of NumPy's, at any depth."""
    if isinstance(value, Mapping):
        return {key: without_numpy(each) for key, each in value.items()}
    if type(value) in (list, tuple):
        return type(value)(map(without_numpy, value))
    return value.tolist() if isinstance(value, np.generic | np.ndarray) else value


def names_data(course: Course, data: Any, changes: Mapping[str, Any]) -> bool:
    """Whether a call or its course chooses the data. A course that is already loaded does. Raises ConfigError."""
    if data is not None or not changes.keys().isdisjoint(("data", "data.source", "data.files")):
        return True
    tables = written_tables(Path(course)) if isinstance(course, Path | str) else course or {}
    return not isinstance(tables, Mapping) or "data" in tables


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
        tables["model"] = kept | {"name": model_name(model)}
    plain = {key: changed_fields(value) if is_dataclass(type(value)) else value for key, value in settings.items()}
    config = from_mapping(_with_named_function(without_numpy(with_settings(tables, plain))))
    return with_graph_seed(config) if "seed" in settings else config


def sized(config: Config[Any], course: Course, settings: Mapping[str, Any], data: Any) -> Config[Any]:
    """The result of `config_from`, with a client for each natural id. A course that is already loaded has its size."""
    is_loaded = isinstance(course, Setup | Config) or is_dataclass(settings.get("topology"))
    if config.partition.scheme != "natural" or is_loaded:
        return config
    tables = written_tables(Path(course)) if isinstance(course, Path | str) else course
    return with_natural_clients(config, with_settings(tables if isinstance(tables, Mapping) else {}, settings), data)


def rounds_for(course: Course, algorithm: AlgorithmChoice | None) -> dict[str, Any]:
    """The change that keeps the course's rounds for a settings object that has none. Raises ConfigError."""
    table = None if algorithm is None else _algorithm(algorithm)[1]
    if course is None or table is None or "rounds" in table:
        return {}
    return {"course.rounds": _loaded(course, "", check=False).course.rounds}


def is_module(model: ModelChoice) -> TypeGuard[nn.Module]:
    """Whether the model is a module with weights, and not a way to make one."""
    if not callable(model):
        return False
    from torch import nn  # noqa: PLC0415 - methods on tables need no torch

    return isinstance(model, nn.Module)


def setup_from(config: Config[Any], model: ModelChoice, data: Any) -> Setup:
    """Prepare a course. A module that an earlier run has trained keeps the scale of that run. Raises ConfigError."""
    setup = prepare(config, data=data)
    is_chosen = config.data.standardise != "auto" or bool(config.data.ranges)
    if is_chosen or not is_module(model) or not setup.kind.trains or setup.variants is not None:
        return setup
    from p2pfl.course.trained_models.trained_model import scales_of  # noqa: PLC0415 - loads torch

    scaling, label_scale = scales_of(model)
    if scaling is None and label_scale is None:
        return setup
    kind = replace(kind_of(setup.dataset), scaling=scaling, label_scale=label_scale)
    return prepare(config, like=ExpectedSchema(kind, "the model"), data=data)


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
            return from_mapping(_with_named_function(without_numpy(course)), check=check)
    return load_config(course, algorithm, check=check)


def _with_named_function(tables: Mapping[str, Any]) -> Mapping[str, Any]:
    """The tables with an import path in place of a function in `train.function`."""
    train = tables.get("train")
    function = train.get("function") if isinstance(train, Mapping) else None
    if not callable(function):
        return tables
    return with_settings(tables, {"train.function": name_object(_name_of(function), function)})


def _name_of(thing: object) -> str:
    return getattr(thing, "__name__", type(thing).__name__)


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


def model_name(model: Any) -> str:
    """The value of `model.name` for a model. It holds only in the current context. Raises ConfigError."""
    if isinstance(model, str):
        return model
    from p2pfl.course.trained_models.trained_model import without_scaling  # noqa: PLC0415 - loads torch

    name = _name_of(model)
    require(callable(model), f"model is a {name}; give a torch module, its class, or a function that makes one")
    return name_object(name, (lambda: without_scaling(model)) if is_module(model) else model)
