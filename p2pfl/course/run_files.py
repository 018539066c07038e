"""The names of the files in a run folder, which stores a course and its results, and the hosts' own settings."""

from collections.abc import Collection
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.errors import ConfigError, JournalError
from p2pfl.formats.door import upgraded
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.sent_files import SENT
from p2pfl.learn.training.per_seat import HostTrain
from p2pfl.system.atomic import whole_file

__all__ = [
    "CHECKPOINT",
    "COMMON_MODEL",
    "EXPORT",
    "FIRST_LAYOUT",
    "GIVEN",
    "HOSTS",
    "MARKS",
    "MODEL",
    "REPORT",
    "SEAL",
    "SEATS",
    "SENT",
    "SITE_STATE",
    "STATUS",
    "given_settings",
    "host_trains",
    "is_of_hosts",
    "store_given_settings",
    "store_host_train",
    "stored_tables",
]  # fmt: skip

CHECKPOINT, MODEL, REPORT = "checkpoint.safetensors", "model.safetensors", "report.json"
SEATS, SEAL = "seats.safetensors", "course.seal"
STATUS = "status.json"
EXPORT, HOSTS = "export", "hosts.json"
GIVEN = "given.json"
MARKS = ("run.json", "run-copy.json")
FIRST_LAYOUT = JournalEntry.FIRST_LAYOUT
"""The entry of the journal with the names and shapes of a model that the sites' own code has."""
COMMON_MODEL = "common_model"
"""The entry of report.json that is false if the nodes end with personal models, with parts of one, or with none."""
SITE_STATE = Path(".p2pfl/site")
"""The folder in which `p2pfl serve` keeps its data and jobs."""


def is_of_hosts(folder: Path) -> bool:
    """Whether this is the folder of a run between hosts, not of a simulation."""
    return any((folder / name).exists() for name in MARKS)


def stored_tables(folder: Path) -> dict[str, Any]:
    """The course of a run as nested tables; empty if its file is missing or damaged."""
    try:
        return msgspec.json.decode(upgraded(folder).read("course.json"), type=dict[str, Any])
    except OSError, msgspec.DecodeError:
        return {}


def given_settings(folder: Path) -> list[str] | None:
    """The names of the settings that did not have their default when a host began its run; None if unknown."""
    try:
        return msgspec.json.decode(upgraded(folder).read(GIVEN), type=list[str])
    except OSError, msgspec.DecodeError:
        return None


def store_given_settings(folder: Path, names: Collection[str]) -> None:
    """Record these names; see `given_settings`. Raises JournalError."""
    _store(folder / GIVEN, list(names))


def host_trains(folder: Path) -> dict[int, dict[str, int | float]]:
    """The values of [train] that hosts have set for themselves, by seat. Only the hub has those of others."""
    path = folder / HOSTS
    try:
        return msgspec.json.decode(path.read_bytes(), type=dict[int, dict[str, int | float]])
    except FileNotFoundError:
        return {}
    except (OSError, msgspec.DecodeError) as error:
        raise ConfigError(f"{path} cannot be read ({error}); restore it, or begin a new run with --fresh") from error


def store_host_train(folder: Path, seat: int, own: HostTrain) -> None:
    """Record the values of a seat, in place of its former ones. Raises JournalError."""
    stored = host_trains(folder)
    if stored.pop(seat, {}) == own:
        return
    _store(folder / HOSTS, stored | ({seat: dict(own)} if own else {}))


def _store(path: Path, content: object) -> None:
    try:
        with whole_file(path) as part:
            part.write_bytes(msgspec.json.encode(content))
    except OSError as error:
        raise JournalError(f"{path} cannot be written: {error.strerror or error}") from error
