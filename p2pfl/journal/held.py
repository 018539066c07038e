"""The files of the states that a peer holds for its group. Each large array is stored once.

A state goes over the file of one that is no longer needed, which takes one sync. Its file lists all its arrays by
their hashes, and leaves out the large ones that another file has. That file then stays as long as they are needed.
"""

import asyncio
import re
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import count
from typing import Any, NamedTuple

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Disk, is_unfinished
from p2pfl.journal.state import HUGE_BYTES, State, dumped, nbytes, parse

__all__ = ["HELD_FILE", "HeldFiles", "array_key"]

HELD_FILE = re.compile(r"kept-held-(.+)\.safetensors")
_SHARED_BYTES = 1 << 16  # a smaller array is written again, so that it does not keep a large file from being reused
_SPARE_FILES = 2  # a new file takes a second sync


def array_key(array: Any, digest: str) -> str:
    """The name of an array with this `array_hash`, in all files."""
    return f"{digest} {array.dtype}{tuple(array.shape)}"


def _model_in(keys: Mapping[str, str]) -> str:
    return keys.get("params", "").partition(" ")[0]


def _is_wanted(models: Collection[str] | None, read: tuple[str, tuple[State, dict[str, str]]]) -> bool:
    """A file without keys may have any model."""
    _, (state, keys) = read
    return models is None or not keys or nbytes(state) < HUGE_BYTES or _model_in(keys) in models


class _Content(NamedTuple):
    """The keys of the arrays that a file has, and of all those of its state."""

    stored: frozenset[str]
    needed: frozenset[str]


class HeldFiles:
    """The held states in a journal, by file."""

    def __init__(self, disk: Disk, skipped: Callable[[str, JournalError], None]) -> None:
        """`skipped`: told of each damaged file."""
        self.pinned: Collection[str] = ()
        """The keys of arrays that must stay although no state needs them."""
        self._disk = disk
        self._skipped = skipped
        self._turn = asyncio.Lock()
        self._contents: dict[str, _Content] = {}  # of the intact files that were read or written
        self._synced: set[str] = set()  # an earlier process may have been killed before it synced the others
        self._last: tuple[object, str] = None, ""  # the state that was saved last, with keys for arrays, and its file

    def states(self, models: Collection[str] | None = None) -> dict[str, State]:
        """Read all states whose arrays are intact.

        `models`: the hashes of the arrays `params` that are wanted. Huge files of other states then take no memory.
        """
        files = dict(filter(partial(_is_wanted, models), self._read()))  # a loop would keep each file for too long
        arrays = {key: state[name] for state, keys in files.values() for name, key in keys.items() if name in state}
        stored = {key for content in self._contents.values() for key in content.stored}
        wanted = [keys for _, keys in files.values() if models is not None and _model_in(keys) in models]
        for key in {key for keys in wanted for key in keys.values() if key in stored and key not in arrays}:
            arrays[key] = self.array(key)
        found: dict[str, State] = {}
        for file, (state, keys) in files.items():
            if all(key in arrays for key in keys.values()):  # an outdated state may have lost some
                found[file] = {**state, **{name: arrays[key] for name, key in keys.items()}}
        return found

    def array(self, key: str) -> Any:
        """Read an array. Raises JournalError if no intact file has it."""
        for _, (state, keys) in self._read():
            for name in state:
                if keys.get(name) == key:
                    return state[name]
            del state  # or two files would be in memory
        raise JournalError("the file that has its model is missing or damaged")

    def _read(self) -> Iterator[tuple[str, tuple[State, dict[str, str]]]]:
        for file in self._files():
            try:
                content = self._disk.read(file)
                if content is None or is_unfinished(content):
                    continue
                state, about = parse(content)
            except JournalError as error:
                self._skipped(file, error)
                self._forget(file)
                continue
            keys: dict[str, str] = {} if about is None else about["arrays"]
            stored = frozenset(key for name, key in keys.items() if name in state)
            self._contents[file] = _Content(stored, frozenset(keys.values()))
            yield file, (state, keys)
            del content, state  # or two files would be in memory

    def is_synced(self, file: str) -> bool:
        """Whether the state in a file is sure to survive a power failure."""
        return file in self._synced

    def has_synced(self, key: str) -> bool:
        """Whether an array is sure to survive a power failure."""
        return any(key in self._contents[file].stored for file in self._synced)

    def file_with(self, key: str) -> str | None:
        """An intact file that has an array. The next `save` may write over it."""
        return next((file for file, content in self._contents.items() if key in content.stored), None)

    async def save(self, state: State, hashes: Mapping[str, str], wanted: Collection[str]) -> str:
        """Save a state, and return its file. Raises JournalError.

        `hashes`: the `array_hash` of each array. `wanted`: the files whose states must stay.
        """
        if nbytes(state) < HUGE_BYTES:
            return await self._save(state, hashes, wanted)
        # The slowest voter is cancelled once a quorum has signed, and then needs the same state for the commit.
        saving = asyncio.create_task(self._save(state, hashes, wanted))
        saving.add_done_callback(lambda task: task.cancelled() or task.exception())
        return await asyncio.shield(saving)

    async def _save(self, state: State, hashes: Mapping[str, str], wanted: Collection[str]) -> str:
        async with self._turn:
            arrays: dict[str, Any] = {name: state[name] for name in hashes}
            keys = {name: array_key(array, hashes[name]) for name, array in arrays.items()}
            last, file = self._last
            if last == {**state, **keys} and self.is_synced(file):
                return file
            self._last = None, ""
            large = (keys[name] for name, array in arrays.items() if array.nbytes >= _SHARED_BYTES)
            shared = set(filter(self.has_synced, large))
            names = {key: name for name, key in keys.items() if key not in shared}
            own = {name: value for name, value in state.items() if name not in keys or name in names.values()}
            content = await dumped(own, {"arrays": keys}, hashes)
            free = self._free(wanted, shared)
            reusable = [file for file in free if file in self._synced][: 1 + _SPARE_FILES]
            for old in free:
                if old not in reusable:
                    self._forget(old)
                    await self._disk.delete(old)
            file = reusable[0] if reusable else self._new_name()
            self._forget(file)
            await self._disk.overwrite(file, *content)
            self._contents[file] = _Content(frozenset(names), frozenset(keys.values()))
            self._synced.add(file)
            self._last = {**state, **keys}, file
            return file

    def spare(self, wanted: Collection[str]) -> list[str]:
        """The files that the states in the `wanted` ones can do without. Call `states` first."""
        return self._free(wanted, ())

    def _free(self, wanted: Collection[str], shared: Collection[str]) -> list[str]:
        """The files that have neither a wanted state, nor the one copy of an array that is still needed."""
        busy = set(wanted)
        needed = {*self.pinned, *shared}.union(*(self._contents[file].needed for file in busy & self._contents.keys()))
        for key in sorted(needed):
            having = [file for file, content in self._contents.items() if key in content.stored]
            having = [file for file in having if file in self._synced] or having
            if having and busy.isdisjoint(having):
                busy.add(having[-1])
        return [file for file in self._files() if file not in busy]

    def _forget(self, file: str) -> None:
        self._synced.discard(file)
        self._contents.pop(file, None)

    def _new_name(self) -> str:
        taken = self._files()
        return next(file for number in count() if (file := f"kept-held-{number}.safetensors") not in taken)

    def _files(self) -> list[str]:
        return sorted(filter(HELD_FILE.fullmatch, self._disk.names()))
