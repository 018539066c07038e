"""The nodes that may become neighbours: a random sample, and former neighbours that were lost. No clock, no I/O."""

import math
from collections.abc import Container, Iterator
from random import Random

__all__ = ["Reserve"]

_PAUSE_SHARE = 0.25  # of the time since the loss, so the attempts thin out at any pace of rounds
_LONGEST_PAUSE_SECONDS = 60.0


class Reserve:
    """Two bounded sets of peer ids. A new id replaces a random one when its set is full.

    The sample is HyParView's passive view. Lost neighbours are kept apart and never expire, because after a long
    partition they are all that a node still knows of the other side.

    >>> reserve = Reserve(2, 1, Random(0))
    >>> for peer_id in "abc":
    ...     reserve.add(peer_id)
    >>> len(reserve.sample), "c" in reserve.sample
    (2, True)
    """

    def __init__(self, size: int, lost_size: int, rng: Random) -> None:
        self.size = size
        self.sample: dict[str, int] = {}
        """The nodes, each with the last turn in which it was known to be alive."""
        self.turn = 0
        self._lost: dict[str, tuple[float, float]] = {}  # the time of the loss, and that of the next attempt
        self._lost_size = lost_size
        self._rng = rng

    def __iter__(self) -> Iterator[str]:
        yield from self.sample
        yield from self._lost

    def add(self, peer_id: str, age: int = 0) -> None:
        """Add a node to the sample. `age`: the turns since it was known to be alive."""
        while peer_id not in self.sample and len(self.sample) >= self.size:
            del self.sample[self._rng.choice(list(self.sample))]
        self.sample[peer_id] = max(self.turn - age, self.sample.get(peer_id, self.turn - age))

    def drop(self, peer_id: str) -> None:
        """Take a node out of the sample."""
        self.sample.pop(peer_id, None)

    def age(self, peer_id: str) -> int:
        """The turns since a node of the sample was known to be alive; 0 for any other node."""
        return self.turn - self.sample.get(peer_id, self.turn)

    def draw(self, count: int, without: Container[str] = (), oldest: float = math.inf) -> list[str]:
        """Draw up to `count` nodes of the sample, with an age of at most `oldest`."""
        choice = [each for each, alive in self.sample.items() if self.turn - alive <= oldest and each not in without]
        return self._rng.sample(choice, max(0, min(count, len(choice))))

    def lose(self, peer_id: str, now: float) -> None:
        """Record that the link to a neighbour broke."""
        if peer_id not in self._lost and len(self._lost) >= self._lost_size:
            del self._lost[self._rng.choice(list(self._lost))]
        self._lost[peer_id] = now, now

    def find(self, peer_id: str) -> None:
        """Record that a node is reachable."""
        self._lost.pop(peer_id, None)

    def retry(self, now: float, without: Container[str] = ()) -> str | None:
        """The lost neighbour whose next attempt is most overdue, if there is one. This counts as that attempt."""
        due = [(at, peer_id) for peer_id, (_, at) in self._lost.items() if at <= now and peer_id not in without]
        if not due:
            return None
        _, peer_id = min(due)
        since, _ = self._lost[peer_id]
        self._lost[peer_id] = since, now + min(_PAUSE_SHARE * (now - since), _LONGEST_PAUSE_SECONDS)
        return peer_id
