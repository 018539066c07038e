"""Reads the project of a Flower app: its pyproject.toml, and settings from the command line."""

import importlib
import json
import os
import re
import sys
import tomllib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from operator import attrgetter
from pathlib import Path
from typing import Any, Literal

from p2pfl.errors import ConfigError, needs_package, require, unknown
from p2pfl.learn.import_path import failure
from p2pfl.system.frames import lines_of
from p2pfl.text import decode_text

__all__ = ["FlowerProject", "Setting", "app_table", "arguments_of", "flat", "import_flower", "read_settings"]

Setting = bool | int | float | str
"""A value in the run_config or node_config of an app."""

_FILE = "pyproject.toml"
_SETTING = re.compile(r"""([\w.-]+)\s*=\s*("(?:[^"\\]|\\.)*"|"[^"]*"|'[^']*'|[^\s"']+)""")


@dataclass(frozen=True, slots=True)
class FlowerProject:
    """A Flower app in a folder of this host."""

    folder: Path
    name: str
    version: str
    components: Mapping[str, Any]
    defaults: Mapping[str, Setting]
    overrides: Mapping[str, Setting]
    """The settings of --run-config."""

    @classmethod
    def read(cls, folder: Path, run_config: Sequence[str] = ()) -> FlowerProject:
        """Read the folder's pyproject.toml. `run_config`: settings that replace its own. Raises ConfigError."""
        app, file = app_table(folder), folder / _FILE
        require(bool(app), f"APP is {str(folder)!r}, which has no {_FILE} with [tool.flwr.app]; name the app's folder")
        about, components, config = _tables(file).get("project", {}), app.get("components", {}), app.get("config", {})
        for name, table in {"project": about, "components": components, "config": config}.items():
            require(isinstance(table, Mapping), f"{file}: {name} is no table; write it as Flower's examples do")
        defaults, overrides = dict(flat(config)), read_settings("--run-config", run_config)
        for name, value in (defaults | overrides).items():
            if name not in defaults:
                raise unknown("--run-config", name, defaults)
            require(isinstance(value, Setting), f"{name} is {value!r}; give a number, a text, true or false")
            usual = defaults[name]
            require(
                isinstance(usual, str) or not isinstance(value, str),
                f"--run-config has {name}={value!r}, which is a text; write it like the app's own value, {usual!r}",
            )
        name = str(about.get("name", folder.resolve().name))
        return cls(folder, name, str(about.get("version", "")), components, defaults, overrides)

    @property
    def run_config(self) -> dict[str, Setting]:
        """The settings of the app."""
        return {**self.defaults, **self.overrides}

    def load(self, component: Literal["serverapp", "clientapp"]) -> Callable[..., Any]:
        """Import the ServerApp or the ClientApp. Raises ConfigError, and MissingPackage without flwr."""
        import_flower("p2pfl flower")
        from flwr.clientapp import ClientApp  # noqa: PLC0415 - an optional package
        from flwr.serverapp import ServerApp  # noqa: PLC0415

        field, kind = f"{self.folder / _FILE}: {component}", ServerApp if component == "serverapp" else ClientApp
        module, _, name = str(self.components.get(component, "")).partition(":")
        example = f'write {component} = "package.module:app" in [tool.flwr.app.components]'
        require(bool(module and name), f"{field} is missing; {example}")
        if (folder := str(self.folder.resolve())) not in sys.path:
            sys.path.insert(0, folder)
        try:
            found: Callable[..., Any] = attrgetter(name)(importlib.import_module(module))
        except Exception as error:  # the user's own code may raise anything
            files = (line.file for line in reversed(lines_of(error)))
            cause = failure(error, next((file for file in files if file.startswith(folder)), ""))
            mend = "install the app's dependencies" if isinstance(error, ImportError) else "correct the app"
            raise ConfigError(f"{field} cannot be imported: {cause}; {mend}") from error
        require(isinstance(found, kind), f"{field} is no {kind.__name__}; {example}")
        return found


def import_flower(needed_by: str) -> None:
    """Import flwr, with its telemetry and its check for updates off. Raises MissingPackage."""
    os.environ.update(FLWR_TELEMETRY_ENABLED="0", FLWR_DISABLE_UPDATE_CHECK="1")  # also for the app's own processes
    with needs_package(needed_by, "flwr>=1.47"):
        import flwr.app  # noqa: F401, PLC0415 - an optional package
        from flwr.supercore import telemetry  # noqa: PLC0415
    telemetry.FLWR_TELEMETRY_ENABLED = "0"  # it reads the variable once, and may have been imported before


def read_settings(option: str, lines: Sequence[str]) -> dict[str, Any]:
    """Read settings as Flower's command line has them: in words, or as the name of a TOML file. Raises ConfigError.

    >>> read_settings("--run-config", ["local-epochs=3 data='a b.csv'", "debug=true"])
    {'local-epochs': 3, 'data': 'a b.csv', 'debug': True}
    """
    found: dict[str, Any] = {}
    for line in lines:
        if line.endswith(".toml") and (Path(line).is_file() or "=" not in line):
            require(Path(line).is_file(), f"{option}: there is no file {line}; the path is relative to {Path.cwd()}")
            found.update(flat(_tables(Path(line))))
            continue
        if _SETTING.sub("", line).strip():
            raise ConfigError(f"{option} is {line!r}; write settings as name=value, with quotes around spaces")
        for name, value in _SETTING.findall(line):
            try:
                found[name] = tomllib.loads(f"value = {value}")["value"]
            except tomllib.TOMLDecodeError:
                found[name] = value
    return found


def arguments_of(settings: Mapping[str, Setting]) -> list[str]:
    """The arguments that give these settings as the run_config.

    >>> arguments_of({"data": "a b.csv", "debug": True}), arguments_of({})
    (['--run-config', 'data="a b.csv"', 'debug=true'], [])
    """
    given = [f"{name}={json.dumps(value)}" for name, value in settings.items()]
    return ["--run-config", *given] if given else []


def app_table(folder: Path) -> dict[str, Any]:
    """The table [tool.flwr.app] of the folder's pyproject.toml; empty if there is none. Raises ConfigError."""
    table: object = _tables(folder / _FILE)
    for name in ("tool", "flwr", "app"):
        table = table.get(name) if isinstance(table, dict) else None
    return table if isinstance(table, dict) else {}


def _tables(file: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(decode_text(file.read_bytes())) if file.is_file() else {}
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file} cannot be read ({error}); correct it") from error


def flat(tables: Mapping[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The values of nested tables, with dotted names."""
    for name, value in tables.items():
        if isinstance(value, Mapping):
            yield from flat(value, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}", value
