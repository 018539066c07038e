"""Stores a node's facts about the run of a script, beside the run folder of its course."""

from __future__ import annotations

import hashlib
import os
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from p2pfl.app.runs.script_folders import course_home
from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder

__all__ = ["RunHome", "ScriptFacts", "digest_of", "homes_in"]

KeptT = TypeVar("KeptT")
_FACTS = "script.json"


@dataclass(frozen=True, slots=True)
class ScriptFacts:
    """A node's knowledge of its run."""

    run: str = ""
    """Its id; empty until this node has a seat."""
    hub: str = ""
    """The id of the node in seat 0."""
    seat: int = 0
    settings: dict[str, str] = field(default_factory=dict)
    """See `ScriptCourse.settings`."""
    name: str | None = None
    """At the hub and at an edge server: the name that the scripts have given to the run."""
    rounds: int | None = None
    """Those of the course, once the scripts have reached their loops."""
    end: int | None = None
    """The rounds after which a script has ended the loop."""
    has_left: bool = False
    """Whether this node has done its part to the end."""
    owed: tuple[int, ...] = ()
    """At a server that has left: the seats of the sites that it has not seen end with the final model."""

    @property
    def is_done(self) -> bool:
        """Whether a server has no reason to start again."""
        return self.has_left and not self.owed


class RunHome:
    """The folder of one run. Its files are small, and each is written before anything depends on it."""

    def __init__(self, path: Path) -> None:
        """Raises JournalError, as all methods do."""
        self.path = path
        self.disk = Folder(path)
        self.facts = self.read(_FACTS, ScriptFacts) or ScriptFacts()

    def update(self, **changes: Any) -> None:
        if (facts := replace(self.facts, **changes)) != self.facts:
            self.disk.store(_FACTS, msgspec.json.encode(facts))
            self.facts = facts

    def former_seat(self) -> int | None:
        """This node's seat in the run that it has had last. A damaged one must not block a new run."""
        homes = homes_in(self.path.parent.parent)
        with suppress(JournalError):
            return RunHome(homes[0]).facts.seat if homes else None
        return None

    def make_latest(self) -> None:
        """Put this run first in `homes_in`, also if it is older than others."""
        os.utime(self.path / _FACTS)

    def read(self, name: str, kind: type[KeptT]) -> KeptT | None:
        content = self.disk.read(name)
        try:
            return None if content is None else msgspec.json.decode(content, type=kind)
        except ValueError as error:
            cure = "restore it from a backup, or give all sites another --run"
            raise JournalError(f"{self.path / name} is damaged ({error}); {cure}") from error

    async def write(self, name: str, value: object) -> None:
        await self.disk.write(name, msgspec.json.encode(value))


def homes_in(folder: Path) -> list[Path]:
    """The folders of a node's runs, the latest first."""
    files = course_home(folder, "").parent.glob(f"*/{_FACTS}")
    return [file.parent for file in sorted(files, key=lambda file: file.stat().st_mtime, reverse=True)]


def digest_of(*values: object) -> str:
    return hashlib.blake2b(msgspec.json.encode(values), digest_size=12).hexdigest()
