"""The base of all reducers: updates are processed in the order of their ranks, in whatever order they arrive."""

import math
import threading
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Hashable, Iterable

from torch import Tensor

__all__ = ["Ranked"]


class Ranked(ABC):
    """Reduces float32 vectors of one shape, one for each rank, to a single vector.

    Sums of floats depend on their order, so an update that arrives before its turn waits.

    `add` does everything in one call. For vectors of gigabytes that takes seconds. Then call `place`, which returns at
    once, and let another thread do the sums by `settle`. `value` settles all that is left.
    """

    def __init__(self, ranks: Iterable[Hashable]) -> None:
        """`ranks`: the ranks that may add an update, in order. Raises ValueError if one is named twice."""
        order = list(ranks)
        self._turns = {rank: turn for turn, rank in enumerate(order)}  # of ranks that are still expected
        if len(self._turns) < len(order):
            raise ValueError("a rank is named twice")
        self._next = 0
        self._early: dict[int, tuple[Tensor, float] | None] = {}  # waiting updates by turn; None if skipped
        self._due: deque[tuple[Tensor, float]] = deque()  # updates whose turn has come
        self._settling = threading.Lock()
        self._shape: tuple[int, ...] | None = None
        self.count = 0
        """Number of updates so far, including those that wait for their turn."""
        self.refused = 0
        """Number of rejected updates. The caller counts them; `Robust` takes them for malicious ones."""

    def add(self, rank: Hashable, vector: Tensor, weight: float) -> None:
        """Add one update, and process all whose turn has come. Raises the same errors as `place`."""
        self.place(rank, vector, weight)
        self.settle()

    def place(self, rank: Hashable, vector: Tensor, weight: float) -> None:
        """Accept one update. It is kept by reference until its turn or longer, and not changed.

        Raises ValueError for a rank that is unexpected or has already added, for a weight that is not finite and above
        0, and for a vector whose shape differs from the first.
        """
        if not 0 < weight < math.inf:
            raise ValueError(f"the weight of {rank!r} is {weight}; it must be finite and above 0")
        if self._shape is None:
            self._shape = tuple(vector.shape)
        elif self._shape != vector.shape:
            raise ValueError(f"the vector of {rank!r} has shape {tuple(vector.shape)}; the others have {self._shape}")
        self._place(rank, (vector, float(weight)))
        self.count += 1

    def settle(self) -> None:
        """Process all updates whose turn has come. If another thread is doing that, wait for it."""
        with self._settling:
            while self._due:
                self._take(*self._due.popleft())

    def skip(self, rank: Hashable) -> None:
        """Stop expecting an update from a rank. Raises the same errors as `place`."""
        self._place(rank, None)

    def give_up(self, rank: Hashable) -> None:
        """Skip a rank, if it is still expected."""
        if rank in self._turns:
            self.skip(rank)

    def value(self) -> Tensor | None:
        """The result; None if nothing was added. After this call, no update can be added."""
        for rank in tuple(self._turns):
            self.skip(rank)
        self.settle()
        return self._reduced()

    @abstractmethod
    def _take(self, vector: Tensor, weight: float) -> None:
        """Process the next update, in the order of ranks."""

    @abstractmethod
    def _reduced(self) -> Tensor | None:
        """The result for `value`, which may be called several times."""

    def _place(self, rank: Hashable, update: tuple[Tensor, float] | None) -> None:
        if rank not in self._turns:
            raise ValueError(f"{rank!r} is not expected, or was already added")
        self._early[self._turns.pop(rank)] = update
        while self._next in self._early:
            update = self._early.pop(self._next)
            self._next += 1
            if update is not None:
                self._due.append(update)

    def __repr__(self) -> str:
        return f"<{type(self).__name__} of {self.count}, {len(self._turns)} to come>"
