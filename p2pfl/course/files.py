"""Finds a course file, and reads its tables as they are written. That of a run gets the newest format."""

import tomllib
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.errors import ConfigError
from p2pfl.formats.door import upgraded
from p2pfl.text import decode_text

__all__ = ["YAML", "included", "is_course_file", "located", "read_tables", "written_tables"]

YAML = (".yaml", ".yml")  # taken for course files, so that users of FederatedScope get advice


def is_course_file(name: str) -> bool:
    """Whether a name is that of a course file or run folder, and not of an algorithm or module."""
    example = name in included() and name not in ALGORITHMS
    return example or name.lower().endswith((".toml", ".json", *YAML)) or (Path(name) / "course.json").exists()


def included() -> Mapping[str, Path]:
    """The course files that are included in p2pfl, by name: in the package, or beside it in a checkout."""
    package = Path(__file__).resolve().parents[1]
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
        content = upgraded(path.parent).read(path.name) if path.name == "course.json" else path.read_bytes()
        if path.suffix == ".json":
            return msgspec.json.decode(content, type=dict[str, Any])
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
