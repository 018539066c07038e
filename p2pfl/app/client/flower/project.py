"""Reads the project of a Flower app: its pyproject.toml, and settings from the command line."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from p2pfl.errors import ConfigError, MissingPackage, pip_install

__all__ = ["app_table", "flat", "import_flower", "read_settings"]

_SETTING = re.compile(r"""([\w.-]+)\s*=\s*("[^"]*"|'[^']*'|[^\s"']+)""")


def import_flower(needed_by: str) -> None:
    """Import flwr, with its telemetry and its check for updates off. Raises MissingPackage."""
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")  # also for the app's own processes
    try:
        import flwr.app  # noqa: F401, PLC0415 - an optional package
        from flwr.supercore import telemetry  # noqa: PLC0415
    except ImportError as error:
        raise MissingPackage(needed_by, pip_install("flwr>=1.40")) from error
    telemetry.FLWR_TELEMETRY_ENABLED = "0"  # it reads the variable once, and may have been imported before


def read_settings(option: str, lines: Sequence[str]) -> dict[str, Any]:
    """Read settings as Flower's command line has them. Raises ConfigError.

    >>> read_settings("--run-config", ["local-epochs=3 data='a b.csv'", "debug=true"])
    {'local-epochs': 3, 'data': 'a b.csv', 'debug': True}
    """
    found = {}
    for line in lines:
        if _SETTING.sub("", line).strip():
            raise ConfigError(f"{option} is {line!r}; write settings as name=value, with quotes around spaces")
        for name, value in _SETTING.findall(line):
            try:
                found[name] = tomllib.loads(f"value = {value}")["value"]
            except tomllib.TOMLDecodeError:
                found[name] = value
    return found


def app_table(folder: Path) -> dict[str, Any]:
    """The table [tool.flwr.app] of the folder's pyproject.toml; empty if there is none. Raises ConfigError."""
    file = folder / "pyproject.toml"
    try:
        tables = tomllib.loads(file.read_text("utf-8")) if file.is_file() else {}
        return dict(tables.get("tool", {}).get("flwr", {}).get("app", {}))
    except (OSError, ValueError, AttributeError, TypeError) as error:
        raise ConfigError(f"{file} cannot be read ({error}); correct it") from error


def flat(tables: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The values of nested tables, with dotted names."""
    for name, value in tables.items():
        if isinstance(value, Mapping):
            yield from flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
