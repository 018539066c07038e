"""Compares the frozen tensors of a loop among the sites. No tensor leaves, and no hash of a single small one."""

import hashlib
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from p2pfl.formats.loop_terms import is_former_digest
from p2pfl.sums.vectors import vector_hash
from p2pfl.text import joined
from p2pfl.wire.arrays import bytes_of

__all__ = ["FrozenHashes"]

_MARKS = "frozen"  # their key among a loop's meanings
_MARKED_BYTES = 128  # a smaller matrix, or a vector such as class weights, could be guessed from its own hash
_MOST_MARKS = 1024  # they lie in the head of a message, which is limited
_MARK_DIGITS = 4  # a mark only chooses the name in a message, so it may miss once in 65,536 times


class FrozenHashes:
    """One site's hashes. `digest` decides whether sites agree, and the marks of matrices show where they do not."""

    def __init__(self, tensors: Iterable[tuple[str, Any]] = (), unused: Collection[str] = ()) -> None:
        """`tensors`: whole ones, sorted by their names. `unused`: the names of those that may differ.

        It blocks. Raises ConfigError for a part of a tensor.
        """
        self._lines: dict[str, str] = {}
        self._marks: dict[str, str] = {}
        for name, tensor in tensors:
            from p2pfl.modules.shards import whole_of  # noqa: PLC0415 - needs torch

            raw = bytes_of(whole_of(name, tensor))
            self._lines[name] = f"{name} {tensor.dtype} {tuple(tensor.shape)} {vector_hash(raw)}\n"
            is_large_matrix = tensor.ndim > 1 and raw.nbytes >= _MARKED_BYTES
            if is_large_matrix and name not in unused and len(self._marks) < _MOST_MARKS:
                self._marks[name] = _hashed([self._lines[name]])[:_MARK_DIGITS]
        self._used = [name for name in self._lines if name not in unused]
        self.digest = _hashed(self._lines[name] for name in self._used)

    @property
    def meanings(self) -> dict[str, str]:
        """The marks, as an entry of a loop's meanings."""
        return {_MARKS: " ".join(self._marks.values())} if self._marks else {}

    def difference(self, digest: str, meanings: Mapping[str, str]) -> str:
        """A sentence on how these tensors differ from those of a run; "" if they do not."""
        if digest == self.digest or is_former_digest(digest, self._lines.values()):
            return ""
        return (
            f"the frozen parameters differ among the sites{self._place(meanings.get(_MARKS, '').split())}; set one "
            "seed at all sites before you build the model, and load the same checkpoint"
        )

    def _place(self, marks: list[str]) -> str:
        if len(marks) != len(self._marks):  # the models have other layers, so the marks do not line up
            return ""
        for (name, own), other in zip(self._marks.items(), marks, strict=True):
            if own != other:
                return f", first in {name}"
        suspects = [name for name in self._used if name not in self._marks]
        return f", somewhere in {joined(suspects, most=3)}" if suspects else ""


def _hashed(lines: Iterable[str]) -> str:
    return hashlib.blake2b("".join(lines).encode(), digest_size=16).hexdigest()
