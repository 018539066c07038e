"""Finds what a course refers to outside of itself: code, pretrained models and files.

A course is text that may come from another host. Every field of free text is listed in one of the two tables below.
A field that is in neither table needs the user's permission, too, unless its type lists its choices.

Everything here takes a course as nested tables, because reading them as a `Config` imports the course's algorithm.
"""

import ast
import importlib.util
import os
import re
import shlex
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, is_dataclass
from functools import partial
from pathlib import Path
from typing import Any, Literal, get_args, get_origin, get_type_hints

from p2pfl.course.run_files import MODEL, is_of_hosts
from p2pfl.course.seal import is_sealed, seal
from p2pfl.data.specs import is_import_path, is_of_hub
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.learn.models.usual_weights import USUAL_WEIGHTS
from p2pfl.learn.training.per_seat import model_table
from p2pfl.rounds.common_settings import value_at

__all__ = [
    "GUARDED", "HARMLESS", "UNKNOWN", "NeedsPermission", "Reach", "advice_for_programs", "code_at_once", "origin",
    "references", "refuse", "refuse_algorithm", "refuse_algorithm_of", "refuse_references_of", "run_folder_of",
    "seal_code",
]  # fmt: skip


class NeedsPermission(PolicyError):
    """A course names something that the user has not allowed with --code."""

    code: tuple[str, ...] = ()
    """All names that the course needs."""

    def __init__(self, sentence: str, *, remedy: str = "") -> None:
        super().__init__(sentence, ("code",), remedy=remedy)


@dataclass(frozen=True, slots=True)
class Reach:
    """A field of a course that names something outside of the course, such as code or a file."""

    field: str
    value: str
    what: str
    """A description of what the value names."""

    @property
    def is_code(self) -> bool:
        """Whether the value names code that this host would run."""
        return self.what == _CODE

    @property
    def is_source(self) -> bool:
        """Whether it is a function that loads data. Each host names its own."""
        return self.is_code and re.fullmatch(r"(nodes\..+\.)?data\.source", self.field) is not None


_CODE = "code of this host"
_PRETRAINED = "a pretrained model to open or download"
UNKNOWN = "of an unknown kind"


def _code(value: str) -> str:
    return _CODE if ":" in value else ""


def _loader(value: str) -> str:
    """A data set of the hub, or a function that loads data; a path of Windows has a colon, too."""
    if is_of_hub(value):
        return "a data set to open or download"
    return _CODE if is_import_path(value.replace("{seat}", "0")) else ""


def _any_text(what: str, value: str) -> str:
    """The guard of a field in which every text names `what`."""
    return value and what


def _file(value: str) -> str:
    """The constructor of a model may open its parameters as files. A single word is harmless if no such file exists."""
    word = re.fullmatch(r"[\w-]*", value) is not None and not (value and Path(value).exists())
    return "" if word else "maybe a file or an address"


GUARDED: Mapping[str, Callable[[str], str]] = {
    "attack.examples": partial(_any_text, "a file whose examples this host would train on"),
    "attack.trigger": _code,
    "course.name": _code,
    "course.robust.rule": _code,
    "course.sampler": _code,
    "data.augment": _code,
    "data.collate": _code,
    "data.public": partial(_any_text, "a file whose examples this host would predict for others"),
    "data.source": _loader,
    "data.task": _code,
    "data.tokenizer": partial(_any_text, _PRETRAINED),
    "metrics.own": _code,
    "model.loss": _code,
    "model.name": _code,
    "model.parameters": _file,
    "model.parameters.pretrained": partial(_any_text, _PRETRAINED),
    "partition.scheme": _code,
    "train.function": _code,
    "train.optimizer_parameters": _file,
}
"""Fields that can name something outside of the course. Each has a function that describes what a value names, and
returns an empty text for a harmless value."""

HARMLESS = frozenset(
    {
        # These choose among the parts of p2pfl, or name columns, classes or parameters.
        "attack.knowledge",
        "attack.lies",
        "attack.name",
        "compress.down.entropy",
        "compress.down.select",
        "compress.down.values",
        "compress.up.entropy",
        "compress.up.memory",
        "compress.up.select",
        "compress.up.values",
        "course.adapt",
        "course.account",
        "course.ask",
        "course.baseline",
        "course.best_by",
        "course.best_is",
        "course.broadcast",
        "course.by",
        "course.coordinator",
        "course.cuts",
        "course.deadline",
        "course.discount",
        "course.entry",
        "course.errors",
        "course.evaluate",
        "course.censored",
        "course.event",
        "course.family",
        "course.favour",
        "course.finetune_reset",
        "course.finish",
        "course.formula",
        "course.hosts_may_set",
        "course.keep",
        "course.loss",
        "course.missing",
        "course.offset",
        "course.order",
        "course.over",
        "course.pace",
        "course.personal",
        "course.ph_test",
        "course.predict",
        "course.privacy",
        "course.private",
        "course.robust.before",
        "course.send",
        "course.server_optimizer",
        "course.server_schedule",
        "course.strata",
        "course.weight",
        "course.weights",
        "data.calendar",
        "data.derive",
        "data.use",
        "data.where",
        "data.categories",
        "data.dates",
        "data.decimal",
        "data.drop",
        "data.files",
        "data.group",
        "data.label",
        "data.labels",
        "data.missing",
        "data.missing_values",
        "data.names",
        "data.person",
        "data.prepare",
        "data.reading",
        "data.ranges",
        "data.standardise",
        "data.smiles",
        "data.targets",
        "data.test_from",
        "data.text",
        "data.time",
        "data.timeline",
        "data.transform",
        "metrics.clients",
        "metrics.groups",
        "model.scores",
        "model.wire",
        "partition.by",
        "partition.columns",
        "partition.edges",
        "partition.shift",
        "privacy.adjacency",
        "privacy.mechanism",
        "privacy.mode",
        "privacy.unit",
        "topology.family",
        "topology.managers",
        "topology.parameters",
        "train.optimizer",
        "train.precision",
        "train.schedule",
        "train.tier",
        # The text of a topology file travels with the course, so a host never opens the file.
        "topology.file",
        "topology.text",
        # `host_part` replaces these by this host's own values.
        "availability.trace",
        "model.start",
    }
)
"""Fields that never make a host import, open or download anything, whatever their text is."""


def references(tables: Mapping[str, Any], config: object = None) -> Iterator[Reach]:
    """Find every field of a course that names code, pretrained models or files.

    `tables`: the complete course; `config`: the `Config` that was read from it, to recognise harmless texts.
    """
    models: dict[tuple[str, ...], Mapping[str, Any]] = {("model",): tables["model"]}
    models |= {
        ("nodes", seats, "model"): model_table(tables["model"], node["model"])
        for seats, node in tables.get("nodes", {}).items()
        if node.get("model")
    }
    usual = {place: USUAL_WEIGHTS.get(model["name"], "") for place, model in models.items()}
    for path, value in _texts(tables, ()):
        layers = path[-2:] == ("parameters", "modules") and usual.get(path[:-2])  # a built-in model opens no such file
        if not layers and (what := _guard_of(path)(value)):
            reach = Reach(".".join(path), value, what)
            if what != UNKNOWN or config is None or not _is_harmless(config, path, value):
                yield reach
    for place, weights in usual.items():
        if weights and "pretrained" not in models[place].get("parameters", {}):
            yield Reach(".".join((*place, "parameters", "pretrained")), weights, _PRETRAINED)


def _is_harmless(config: Any, path: tuple[str, ...], value: str) -> bool:
    """Whether a setting in neither table is as this host's code has it, or one of the choices in the code."""
    *tables, name = path[2:] if path[0] == "nodes" else path
    settings = value_at(config, *tables)
    kind = get_type_hints(type(settings)).get(name) if is_dataclass(settings) else None
    if kind is None:
        return False
    usual = value_at(type(config)(type(config.course)()), *tables, name)
    is_choice = any(get_origin(each) is Literal for each in (kind, *get_args(kind)))
    return is_choice or value in (usual if isinstance(usual, tuple) else (usual,))


def refuse_algorithm(course: str, tables: Mapping[str, Any], allowed: Collection[str]) -> None:
    """Raise NeedsPermission if a course from elsewhere has an algorithm in code that the user has not allowed.

    Call this before the course is read, because that imports its algorithm. `course`: describes it in the error.
    """
    _refuse_algorithm(course, list(code_at_once(tables)), allowed)


def refuse_algorithm_of(file: Path, tables: Mapping[str, Any], allowed: Collection[str]) -> None:
    """As `refuse_algorithm`, for the tables in a course file or run folder."""
    _refuse_algorithm(origin(file), _needing_permission(file, list(code_at_once(tables))), allowed)


def refuse_references_of(file: Path, named: Iterable[Reach], allowed: Collection[str]) -> None:
    """Raise NeedsPermission if one of these references of a course file or run folder needs --code, and lacks it."""
    refuse(origin(file), _needing_permission(file, list(named)), allowed)


def _refuse_algorithm(course: str, named: list[Reach], allowed: Collection[str]) -> None:
    if any(reach.field == "course.name" and reach.value not in allowed for reach in named):
        refuse(course, named, allowed)


def code_at_once(tables: Mapping[str, Any]) -> Iterator[Reach]:
    """The code in the guarded fields of tables that nothing has checked yet. It may lack code for single seats."""
    for field, guard in GUARDED.items():
        found: Any = tables
        for name in field.split("."):
            found = found.get(name) if isinstance(found, Mapping) else None
        for value in found if isinstance(found, list | tuple) else [found]:
            if guard is _code and isinstance(value, str) and _code(value):
                yield Reach(field, value, _CODE)


def origin(file: Path) -> str:
    """Describe a course file or run folder that may not be the user's own; empty if it is.

    Course files below the working folder and the examples of p2pfl count as the user's own. A run folder may have been
    sent by somebody, and the stored course of a run with other hosts may come from one of them.
    """
    folder = run_folder_of(file)
    if folder is not None and is_of_hosts(folder):
        return f"the course of {folder}, a run with other hosts,"
    if not _is_own(file):
        return f"{file}, which is outside the working folder,"
    return "" if folder is None else f"the course of {folder}, a run that may come from somebody else,"


def run_folder_of(file: Path) -> Path | None:
    """The run folder that a path names, or that has this file; None for another course file."""
    if file.is_dir():
        return file
    folder = file.parent
    # In the working folder, course.json without the other files of a run is a course file like any other.
    stored = folder.resolve() != Path.cwd().resolve() or any((folder / name).exists() for name in (MODEL, "log.txt"))
    return folder if is_of_hosts(folder) or (stored and (folder / "course.json").exists()) else None


def seal_code(folder: Path, tables: Mapping[str, Any]) -> None:
    """Let the code of a course file that the user has started run later without --code. `tables`: the stored course."""
    if any(reach.is_code for reach in references(tables)):
        seal(folder, tables)


def _needing_permission(file: Path, named: list[Reach]) -> list[Reach]:
    """The references of a course file or run folder that need --code. What its sender can forge only adds to them."""
    folder, code = run_folder_of(file), [reach for reach in named if reach.is_code]
    if folder is None:
        return [] if _is_own(file) else code
    if code and file in (folder, folder / "course.json") and is_sealed(folder):
        # the folder may have come back from somebody, with its seal and with other code
        return [reach for reach in code if may_be_in(reach.value, folder)]
    if is_of_hosts(folder):
        return named
    if len(code) < len(named) or not _is_own(file):  # the user's code may load a file that the course names
        return code
    # Older releases sealed nothing. Their runs keep the code that the user has beside the course files.
    return [reach for reach in code if may_be_in(reach.value, folder) or not is_in_working_folder(reach.value)]


def _is_own(file: Path) -> bool:
    """Whether a file is a shipped example or is below the working folder, with or without following links."""
    examples = Path(__file__).resolve().parents[2] / "examples"  # of a checkout; an installed package has none
    real = file.resolve()
    return Path(os.path.abspath(file)).is_relative_to(Path.cwd()) or any(  # noqa: PTH100 - `resolve` follows links
        real.is_relative_to(folder) for folder in (Path.cwd().resolve(), examples)
    )


def refuse(course: str, named: Iterable[Reach], allowed: Collection[str]) -> None:
    """Raise NeedsPermission if the user has not allowed each of these references.

    `course`: describes the course in the error.
    """
    refused = [reach for reach in named if reach.value not in allowed]
    if not refused:
        return
    first, names = refused[0], dict.fromkeys(reach.value for reach in refused)
    if not all(name.isprintable() for name in names):  # a user cannot agree to a name that is invisible
        raise ConfigError(f"{course} has {first.field} {first.value!r}; a name may contain printable characters only")
    said = ", ".join(f"{reach.field} {reach.value!r} ({reach.what})" for reach in refused)
    words = " ".join(shlex.quote(name) for name in (*allowed, *names))
    error = NeedsPermission(f"{course} has {said}", remedy=f"if you trust this, allow it with --code {words}")
    error.code = (*allowed, *names)
    raise error


@contextmanager
def advice_for_programs() -> Iterator[None]:
    """Add to NeedsPermission what a program has to write. A traceback shows this note, and a command does not."""
    try:
        yield
    except NeedsPermission as error:
        error.add_note(f"In Python, give code={[*error.code]!r} to p2pfl.load_run or p2pfl.load_config.")
        raise


def _texts(value: Any, path: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str]]:
    match value:
        case str():
            yield path, value
        case Mapping():
            for key, inner in value.items():
                yield from _texts(inner, (*path, key))
        case list() | tuple():
            for inner in value:
                yield from _texts(inner, path)


def _guard_of(path: tuple[str, ...]) -> Callable[[str], str]:
    """The function of GUARDED for the field at `path`. The tables of [nodes] have the general fields."""
    if path[0] == "nodes":
        path = path[2:]
    for end in range(len(path), 0, -1):
        name = ".".join(path[:end])
        if name in GUARDED:
            return GUARDED[name]
        if name in HARMLESS:
            return lambda value: ""
    return partial(_any_text, UNKNOWN)


def may_be_in(path: str, folder: Path) -> bool:
    """Whether an import path may lead into a folder or through it, as a file, a link or a package."""
    where = path.rpartition(":")[0]
    named = Path(where) if where.endswith(".py") else Path(*where.split("."))
    try:
        steps = (named, *named.parents) if where.endswith(".py") else (named, *named.parents, Path(f"{named}.py"))
        return any(step.resolve().is_relative_to(folder.resolve()) for step in steps)
    except OSError, ValueError, RuntimeError:  # an impossible name, or a loop of links
        return True


def is_in_working_folder(path: str) -> bool:
    """Whether a file directly in the working folder defines the name of an import path.

    A subfolder may have been unpacked from anywhere. A name that the file only imports may be any function, even
    `subprocess.run`.
    """
    where, _, name = path.rpartition(":")
    try:
        file = Path(where) if where.endswith(".py") else _file_of(where)
        # Both count, because the modules beside a link can be imported, too.
        if file is None or {file.parent.resolve(), file.resolve().parent} != {Path.cwd().resolve()}:
            return False
        return any(name in _defined(statement) for statement in ast.parse(file.read_bytes()).body)
    except OSError, ValueError, RuntimeError, SyntaxError:
        return False


def _file_of(module: str) -> Path | None:
    """The source of a module outside of packages. The search for any other one would import its package."""
    spec = importlib.util.find_spec(module) if module.isidentifier() else None
    return Path(spec.origin) if spec is not None and spec.origin and spec.has_location else None


def _defined(statement: ast.stmt) -> list[str]:
    match statement:
        case ast.ClassDef(name=name) | ast.FunctionDef(name=name):
            return [name]
        case ast.Assign(targets=targets, value=ast.Call()):  # an algorithm is an object
            return [target.id for target in targets if isinstance(target, ast.Name)]
        case ast.AnnAssign(target=ast.Name(id=name), value=ast.Call()):
            return [name]
    return []
