"""The vocabulary of ids: which row of a model or a table belongs to which user, item, node, relation or record.

A run stores its vocabulary, so that a thing keeps its row when a file is sorted, grows or shrinks. No torch.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, replace
from typing import Literal

import numpy as np
import numpy.typing as npt

from p2pfl.data.names import in_order, listed
from p2pfl.errors import ConfigError

__all__ = ["UNKNOWN", "IdKind", "Ids", "Vocabulary", "rows_gone"]

IdKind = Literal["row", "user", "item", "node", "relation"]

UNKNOWN = -1
"""The row of an id that the vocabulary lacks."""


@dataclass(frozen=True, slots=True)
class Ids:
    """The ids of one kind, in the order of their rows: first the shared ones, then the private ones.

    >>> items = Ids(shared=("film2", "film7")).with_private(["film9", "film2", "film1"])
    >>> items.names, items.rows_of(["film9", "film3"]).tolist()
    (('film2', 'film7', 'film1', 'film9'), [3, -1])
    """

    shared: tuple[str, ...] = ()
    """The ids on which the sites have agreed. Each has the same row at all sites."""
    private: tuple[str, ...] = ()
    """The further ids of this site. They never leave it."""

    def __len__(self) -> int:
        return len(self.shared) + len(self.private)

    @property
    def names(self) -> tuple[str, ...]:
        """The id of each row."""
        return self.shared + self.private

    def rows_of(self, names: Sequence[str]) -> npt.NDArray[np.int64]:
        """The row of each id, or UNKNOWN. Ids match only if they are written alike."""
        rows = {name: row for row, name in enumerate(self.names)}
        return np.fromiter((rows.get(name, UNKNOWN) for name in names), np.int64, len(names))

    def with_private(self, names: Iterable[str]) -> Ids:
        """These ids, followed by the new ones among `names`. If those are 0 to n - 1, id k gets row k."""
        return replace(self, private=(*self.private, *in_order(set(names).difference(self.names))))


Vocabulary = Mapping[IdKind, Ids]
"""The ids of a run on one host, by their kind."""


def rows_gone(source: str, names: Sequence[str]) -> ConfigError:
    """The error for a table that has lost rows which its run needs."""
    lacks = f"{source} lacks {len(names)} of the rows that this run uses: {listed(names)}"
    return ConfigError(f"{lacks}; restore them, or start a new run; all hosts then need --fresh")
