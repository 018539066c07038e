"""Gives each node of a folder the identity that it had before, in whatever order the nodes start."""

import itertools
import logging
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

import msgspec

from p2pfl.crypto.identity import Identity
from p2pfl.errors import IdentityError
from p2pfl.host.link_options import key_files
from p2pfl.journal.owned import write_owned

__all__ = ["KeyOwner", "id_in", "key_files"]

log = logging.getLogger("p2pfl.app")
_GAPS = 1000  # numbers of key files that may have been deleted


@dataclass(frozen=True, slots=True)
class KeyOwner:
    """The options that tell one node of a folder from the others. They are stored beside its key."""

    first: bool  # whether it begins courses
    name: str = ""
    seat: str = ""
    data: str = ""
    listen: str = ""
    runs: str = "runs"
    run: str = ""
    peers: str = ""

    def candidates(self) -> Iterator[Path]:
        """Key files for this node, the best first. A node whose options have changed gets the most similar one.

        A key with an unfinished run is not given to a node that is clearly another one.
        """
        from p2pfl.course.runs.run_folder import all_unfinished  # noqa: PLC0415 - loads numpy

        running = {mark.peer: mark.is_first for _, mark in reversed(list(all_unfinished(Path(self.runs), None)))}
        there = set(Path(".p2pfl").glob("identity*.key"))
        files = [file for file in itertools.islice(key_files(), len(there) + _GAPS) if file in there]
        began = {file: running.get(id_in(file)) for file in files}
        owners = {
            file: _owner_of(file) or KeyOwner(self.first if began[file] is None else bool(began[file]))
            for file in files
        }
        for file in sorted(files, key=lambda file: self._likeness(owners[file]), reverse=True):
            if began[file] is None or not self._is_not(owners[file], alone=len(files) == 1):
                yield file
            else:
                log.warning("%s is kept for another node's unfinished run; to use it, give --identity %s", file, file)
        yield from (file for file in key_files() if file not in there)

    def keep(self, file: Path) -> None:
        """Note that this node has this key."""
        try:
            if _owner_of(file) != self:
                write_owned(_note(file), msgspec.json.encode(self))
        except OSError as error:  # a key may be mounted read-only
            log.info("%s cannot be written: %s", _note(file), error)

    def _likeness(self, other: KeyOwner) -> tuple[bool, ...]:
        rest = (getattr(self, name) == getattr(other, name) for name in self.__dataclass_fields__)
        return (self == other, *self._shared(other), *rest)

    def _shared(self, other: KeyOwner) -> list[bool]:
        return [getattr(self, name) == getattr(other, name) != "" for name in ("name", "seat", "data", "listen")]

    def _is_not(self, other: KeyOwner, *, alone: bool) -> bool:
        """Whether the other is clearly another node. The only node of a folder may have been renamed."""
        renamed = not alone and "" != self.name != other.name != ""
        return not any(self._shared(other)) and (renamed or self.first != other.first)


def _note(file: Path) -> Path:
    return file.with_suffix(".owner")


def _owner_of(file: Path) -> KeyOwner | None:
    try:
        return msgspec.json.decode(_note(file).read_bytes(), type=KeyOwner)
    except OSError, msgspec.DecodeError:
        return None


def id_in(file: Path) -> str:
    """The peer id of the identity in a file; empty if it has none."""
    try:
        return Identity.load(file).peer_id
    except IdentityError:  # the node that takes this file reports it
        return ""
