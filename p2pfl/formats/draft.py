"""A folder as it will be once its migration is saved."""

from dataclasses import dataclass
from pathlib import Path

from p2pfl.errors import JournalError
from p2pfl.system.atomic import sync, whole_file

__all__ = ["Draft"]


@dataclass(frozen=True, slots=True)
class _Write:
    name: str
    content: bytes
    is_saved: bool = True


@dataclass(frozen=True, slots=True)
class _Rename:
    name: str
    source: str


class Draft:
    """A folder with changes that exist only in memory until `save`. So a read-only folder can be read through it."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._changes: list[_Write | _Rename] = []

    def read(self, name: str) -> bytes:
        """The content of a file, with the changes so far. Raises OSError, such as FileNotFoundError."""
        for change in reversed(self._changes):
            if isinstance(change, _Write):
                if change.name == name:
                    return change.content
            elif change.name == name:
                name = change.source
            elif change.source == name:
                raise FileNotFoundError(self.path / name)
        return (self.path / name).read_bytes()

    def write(self, name: str, content: bytes) -> None:
        """Give a file this content."""
        self._changes.append(_Write(name, content))

    def show(self, name: str, content: bytes) -> None:
        """Give a file this content for readers only, because a seal covers the stored one."""
        self._changes.append(_Write(name, content, is_saved=False))

    def rename(self, source: str, name: str) -> None:
        """Give a file or a folder another name, which must be free."""
        self._changes.append(_Rename(name, source))

    def save(self) -> None:
        """Store the changes. Only the process that has locked the folder may do that. Raises JournalError.

        Each change is atomic, and reaches the disk before the next begins. So a kill leaves the first few of them.
        """
        for change in self._changes:
            if isinstance(change, _Write) and not change.is_saved:
                continue
            target = self.path / change.name
            try:
                if isinstance(change, _Write):
                    with whole_file(target) as part:
                        part.write_bytes(change.content)
                else:
                    (self.path / change.source).rename(target)
                    sync(target.parent)
            except OSError as error:
                raise JournalError(
                    f"{target} cannot be brought to the newest format ({error.strerror}); make its folder writable, "
                    "or free its disk, and start again"
                ) from error
        self._changes.clear()
