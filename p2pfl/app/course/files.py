"""Finds a course file, and reads its tables as they are written. A stored run keeps the meaning of its release."""

from __future__ import annotations

import re
import tomllib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.app.course.identity import as_released, former_readings, is_local_source
from p2pfl.errors import ConfigError
from p2pfl.text import decode_text

__all__ = ["YAML", "included", "is_course_file", "located", "read_tables", "written_tables"]

YAML = (".yaml", ".yml")  # taken for course files, so that users of FederatedScope get advice
_DATED = re.compile(rb'=[^"\n]*(?:\d{4}|\d\d[-/. ]\w|[-/. ]\d\d)')  # a feature such as "day=2024-01-31"


def is_course_file(name: str) -> bool:
    """Whether a name is that of a course file or run folder, and not of an algorithm or module."""
    example = name in included() and name not in ALGORITHMS
    return example or name.lower().endswith((".toml", ".json", *YAML)) or (Path(name) / "course.json").exists()


def included() -> Mapping[str, Path]:
    """The course files that are included in p2pfl, by name: in the package, or beside it in a checkout."""
    package = Path(__file__).resolve().parents[2]
    inside = package / "examples"
    folder = inside if inside.is_dir() else package.parent / "examples"
    return {path.stem: path for path in sorted(folder.glob("*.toml"))}


def written_tables(path: Path) -> dict[str, Any]:
    """The tables that a course file has, without defaults. Raises ConfigError."""
    return read_tables(located(path)[1])


def located(path: Path) -> tuple[Path, Path]:
    """The place that a name stands for, and the course file there."""
    if path.is_dir():
        return path, path / "course.json"
    if path.parent == Path() and not path.suffix and not path.exists():
        path = included().get(path.name, path)
    return path, path


def read_tables(path: Path) -> dict[str, Any]:
    """The tables of a file in TOML or JSON. Raises ConfigError."""
    try:
        content = path.read_bytes()
        if path.suffix == ".json":
            tables = _with_former_dates(path, msgspec.json.decode(content, type=dict[str, Any]))
            if path.name == "course.json" and any((readings := former_readings(tables)).values()):
                tables["data"] |= readings
            return as_released(tables) if path.name == "course.json" else tables
        return tomllib.loads(decode_text(content))
    except FileNotFoundError:
        raise ConfigError(
            f"there is no course file {path}; give the path of one, or the name of an example: {', '.join(included())}"
        ) from None
    except OSError as error:
        raise ConfigError(f"the course file {path} cannot be read: {error.strerror}") from error
    except UnicodeDecodeError as error:
        place = content[: error.start].count(b"\n") + 1
        raise ConfigError(f"{path} is not UTF-8 (line {place}); save it in that encoding") from error
    except (tomllib.TOMLDecodeError, msgspec.DecodeError) as error:
        if path.suffix.lower() in YAML:
            advice = "write one with `p2pfl init`; for FederatedScope's settings, see docs/reference/federatedscope.md"
            raise ConfigError(f"{path} is YAML, but a course file is TOML; {advice}") from error
        raise ConfigError(f"{path} is not {'JSON' if path.suffix == '.json' else 'TOML'}: {error}") from error


def _with_former_dates(path: Path, given: dict[str, Any]) -> dict[str, Any]:
    """A course that a release before 0.3.0 has stored reads dates as categories, as its run did.

    Older hosts do not know this setting. So it is left out if the run's data.json has no category that may be a date.
    """
    data = given.get("data")
    if path.name != "course.json" or not isinstance(data, dict) or "dates" in data or "hops" not in data:
        return given
    dated = is_local_source(str(data.get("source", "")))
    with suppress(OSError):
        dated = _DATED.search(path.with_name("data.json").read_bytes()) is not None
    return {**given, "data": {**data, "dates": "categories"}} if dated else given
