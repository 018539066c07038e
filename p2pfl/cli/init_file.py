"""The text of the course file that `p2pfl init` writes."""

import os
from dataclasses import replace
from pathlib import Path
from typing import Any

from p2pfl.cli.init_proposals import ALL_TRAIN, ELECTED, Settings
from p2pfl.data.specs import is_of_hub, names_function
from p2pfl.data.table_readers.decision import Decision
from p2pfl.text import one_line, toml_value

__all__ = ["file_text"]

_TABLES = (
    "course", "topology", "data", "partition", "model", "train", "privacy", "metrics", "compress", "attack", "world",
    "network", "devices", "availability",
)  # fmt: skip
_PATHS = ("topology.file", "model.start", "availability.trace")  # each may also be a name that is no file
_AMONG_PEERS = Decision(ELECTED.field, "peers", f"There is no server, and every peer trains.\n{ELECTED.reason}")


def file_text(settings: Settings, folder: Path) -> str:
    """The course file for this folder, with each reason as a comment above its line."""
    settings = _with_paths_from(folder, _in_short(settings))
    lines = ["# p2pfl simulate course.toml --help lists every setting."]
    if "seed" in settings:
        lines.append(f"seed = {settings['seed'].value}")
    for table in _TABLES:
        own = [each for each in settings.values() if each.field.startswith(f"{table}.")]
        if own:
            lines += ["", f"[{table}]"]
        for each in own:
            lines += [f"# {one_line(line)}" for line in each.reason.split("\n") if line]
            lines.append(f"{each.field.partition('.')[2]} = {toml_value(each.value)}")
    return "\n".join(lines) + "\n"


def _in_short(settings: Settings) -> Settings:
    """Write `coordinator = "peers"` for the two proposals that it stands for."""
    coordinator, trains = settings.get(ELECTED.field), settings.get(ALL_TRAIN.field)
    if coordinator is None or trains is None or not trains.reason:
        return settings
    if coordinator != ELECTED and coordinator.value != _AMONG_PEERS.value:
        return settings
    kept = {name: each for name, each in settings.items() if name != ALL_TRAIN.field}
    return kept | {_AMONG_PEERS.field: _AMONG_PEERS}


def _with_paths_from(folder: Path, settings: Settings) -> Settings:
    paths = [settings[name] for name in ("data.source", "data.files") if name in settings]
    paths += [settings[name] for name in _PATHS if name in settings and os.path.lexists(settings[name].value)]
    return settings | {each.field: replace(each, value=_seen_from(folder, each.value)) for each in paths}


def _seen_from(folder: Path, source: Any) -> Any:
    """The path of a file, or of a function in a file, for a user in `folder`. A module has the same name everywhere."""
    if isinstance(source, list):
        return [_seen_from(folder, each) for each in source]
    is_name = is_of_hub(source) or (names_function(source) and ".py:" not in source)
    return source if is_name else os.path.relpath(source, folder)
