"""The files with a site's local state. Each rank has its own, and the last two saves are kept.

    local-state-1-000012.safetensors                the twelfth save of the loop in stage 1
    local-state-1-000012.rank-0-of-2.safetensors    the same, at a site with two ranks

The ranks load the latest save that all of them have, so their shards always fit together. All methods block.
"""

import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from p2pfl.errors import ConfigError, JournalError
from p2pfl.journal.owned import make_owned_folder
from p2pfl.journal.state import Pieces, parse
from p2pfl.peer_protocol.member.older_models import member_disk

__all__ = ["LocalFiles", "SavedState", "SiteRanks"]

_NAME = re.compile(r"local-state-(?P<stage>\d+)-(?P<save>\d+)(?P<rank>\.rank-\d+-of-(?P<ranks>\d+))?\.safetensors")


class SiteRanks(NamedTuple):
    """This process among those of its site."""

    rank: int = 0
    size: int = 1
    exchange: Callable[[Any], list[Any]] = lambda value: [value]
    """Gives the values of all ranks. All must call it."""


class SavedState(NamedTuple):
    """A parsed file."""

    arrays: dict[str, Any]
    about: dict[str, Any]


class LocalFiles:
    """Those of one loop on one rank. `problems` has a sentence for each file that `read` has skipped."""

    def __init__(self, home: Path, stage: int, origin: str, ranks: SiteRanks) -> None:
        """`origin`: see `Loop.origin`."""
        self.pattern = home / f"local-state-{stage}-*"
        self.problems: list[str] = []
        self._folder = member_disk(home)
        self._stage = stage
        self._origin = origin
        self._ranks = ranks
        self._suffix = f".rank-{ranks.rank}-of-{ranks.size}" if ranks.size > 1 else ""
        self._whole = 0  # the last save that all ranks have
        self._last = 0  # the last one that any rank has begun

    def read(self, is_usable: Callable[[SavedState], bool] = lambda state: True) -> SavedState | None:
        """The latest intact save that is usable; None if there is none. All ranks call it.

        Raises JournalError if all saves are damaged, and ConfigError if they are of another number of ranks.
        """
        told = self._ranks.exchange(self._saves())
        saves = sorted({save for each in told for save in each}, reverse=True)
        self._last = max(saves, default=0)
        for save in saves:
            state, problem = self._parsed(save)
            problems = [each for each in self._ranks.exchange(problem) if each]
            if not problems and state is not None and is_usable(state):
                self._whole = save
                return state
            self.problems += problems
        if self.problems:
            raise JournalError(
                f"{self.problems[0]}, and no earlier local state is intact; restore it from a backup, or delete "
                f"{self.pattern} to begin the local state anew"
            )
        if not saves:
            self._refuse_other_ranks()
        return None

    def _parsed(self, save: int) -> tuple[SavedState | None, str]:
        """A save, or else a sentence on its problem."""
        path = self._path(save)
        try:
            content = self._folder.read(path.name)
            if content is None:
                return None, f"{path} is missing, as when its rank was killed before that save"
            state = SavedState(*parse(content))
        except JournalError as error:
            return None, f"{path} cannot be used: {error}"
        if state.about["origin"] != self._origin:  # a rank on another host keeps its files when the run is deleted
            return None, f"{path} belongs to an earlier run of this name"
        return state, ""

    def _refuse_other_ranks(self) -> None:
        own = max((int(name["ranks"] or 1) for name in self._names()), default=0)
        if former := max(self._ranks.exchange(own)):
            raise ConfigError(
                f"local was saved by {former} ranks, and this site now has {self._ranks.size}; start as many as "
                f"before, or delete {self.pattern} to begin the local state anew"
            )

    def write(self, content: Callable[[dict[str, Any]], Pieces]) -> str:
        """Add a save, and leave the last whole one as it is. Returns a sentence if the disk fails, and otherwise "".

        `content`: makes the file, with these further facts about it.
        """
        self._last += 1
        pieces = content({"origin": self._origin})
        try:
            make_owned_folder(self._folder.path)
            self._delete_outdated()
            self._folder.store(self._path(self._last).name, *pieces)
        except OSError as error:
            return f"{self._path(self._last)} cannot be written: {error.strerror or error}"
        except JournalError as error:
            return str(error)
        return ""

    def agree(self, problem: str) -> str:
        """Compare the outcomes of `write`. Returns the first problem of any rank. All ranks call it."""
        problem = next(filter(None, self._ranks.exchange(problem)), "")
        if not problem:
            self._whole = self._last
        return problem

    def _delete_outdated(self) -> None:
        """Before the next save, so that the disk never needs room for three."""
        for save in self._saves():
            if save != self._whole:
                self._path(save).unlink(missing_ok=True)
        for part in self._folder.path.glob(f".{self.pattern.name}{self._suffix}.safetensors.part"):  # after a kill
            part.unlink(missing_ok=True)

    def _path(self, save: int) -> Path:
        return self._folder.path / f"local-state-{self._stage}-{save:06d}{self._suffix}.safetensors"

    def _saves(self) -> list[int]:
        return [int(name["save"]) for name in self._names() if (name["rank"] or "") == self._suffix]

    def _names(self) -> list[re.Match[str]]:
        with suppress(FileNotFoundError):  # a rank on another host has no folder before its first save
            names = map(_NAME.fullmatch, self._folder.names())
            return [name for name in names if name is not None and int(name["stage"]) == self._stage]
        return []
