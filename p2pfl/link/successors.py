"""Remembers which key replaced which, permanently, with exactly one successor for each key.

Each succession is a file, named after the old peer id, with the new id in it. The file system lets only one of several
processes create it, so all nodes that share the folder agree.
"""

import time
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

from p2pfl.crypto.identity import Succession, is_peer_id, peer_id_of, short_id
from p2pfl.crypto.keyfile import write_secret
from p2pfl.errors import IdentityError, UntrustedPeer

__all__ = ["Successors"]

_TICK = 1_000_000_000  # nanoseconds; two changes within this time may give a folder the same time stamp


class Successors:
    """The peer ids that were replaced, and their successors."""

    def __init__(self, folder: str | Path | None = None) -> None:
        """`folder` is created with the first succession. None: successions are forgotten when the process ends."""
        self._folder = None if folder is None else Path(folder)
        self._known: dict[str, str] = {}  # old id -> new id
        self._stamp = 0  # time stamp of the folder when it was read; 0: read it again

    def all(self) -> Mapping[str, str]:
        """All successions: old peer id -> new peer id. Raises UntrustedPeer if the folder cannot be read."""
        if self._folder is not None:
            try:
                self._read(self._folder)
            except OSError as error:
                raise UntrustedPeer(
                    f"renewed keys are unknown, because {self._folder} cannot be read ({error.strerror})"
                ) from error
        return self._known

    def ids_of(self, peer_id: str) -> list[str]:
        """An id and those that have replaced it, in order."""
        known, ids = self.all(), [peer_id]
        while (new := known.get(ids[-1])) is not None and new not in ids:
            ids.append(new)
        return ids

    def check(self, peer_id: str) -> None:
        """Raise UntrustedPeer for a key that was replaced by another."""
        new = self.all().get(peer_id)
        if new is not None:
            raise UntrustedPeer(
                f"{short_id(peer_id)} has renewed its key, and its new id is {new}{self._undo(peer_id)}"
            )

    def accept(self, succession: Succession) -> bool:
        """Remember a succession. False: it was known already.

        Raises UntrustedPeer if the old key did not sign it, if the old key has another successor, or if the succession
        cannot be saved.
        """
        old, new = peer_id_of(succession.old_key), peer_id_of(succession.new_key)
        if not succession.valid:
            raise UntrustedPeer(
                f"{short_id(old)} did not sign that {short_id(new)} replaces it, so the old id stays valid"
            )
        is_new = old not in self.all()
        if is_new:
            self._save(old, new)
        if self._known[old] != new:
            raise UntrustedPeer(
                f"{short_id(new)} claims to have replaced {short_id(old)}, but {self._known[old]} did so before; "
                f"one of them may have a stolen key{self._undo(old)}"
            )
        return is_new

    def _save(self, old: str, new: str) -> None:
        if self._folder is not None:
            try:
                write_secret(self._folder / old, f"{new}\n".encode(), "successor")
            except IdentityError as error:
                self._stamp = 0
                if old not in self.all():  # otherwise another process was faster
                    raise UntrustedPeer(f"the renewed key of {short_id(old)} cannot be saved: {error}") from error
                return
        self._known[old] = new

    def _read(self, folder: Path) -> None:
        """Read the folder again if it has changed."""
        try:
            stamp = folder.stat().st_mtime_ns
        except FileNotFoundError:
            stamp = 0
        if stamp and stamp == self._stamp:
            return
        self._known = {}
        if stamp:
            for file in folder.iterdir():
                with suppress(FileNotFoundError):  # another process has just removed it
                    if is_peer_id(file.name) and is_peer_id(new := file.read_text("ascii", "replace").strip()):
                        self._known[file.name] = new
        self._stamp = stamp if time.time_ns() - stamp > _TICK else 0

    def _undo(self, old: str) -> str:
        return "" if self._folder is None else f"; remove {self._folder / old} to trust the old key again"
