"""Follows the peers of a course among peers over time: who is slow, and who is left out of the sums."""

import asyncio
import math
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import replace

from p2pfl.course.status.slow_peers import SlowPeers
from p2pfl.node.node import Node
from p2pfl.peer_protocol.status.census import PeerCensus

__all__ = ["PeerWatch", "seat_name"]

_LEFT_OUT_ROUNDS = 3  # a peer that has just returned misses one or two
_VOUCHED_SECONDS = 30.0  # for which a sum shows that a member is alive, while its link is still being made


class PeerWatch:
    """Adds to the count of a moment what only time shows: who is slow, and who is left out."""

    def __init__(self, count: Callable[[Node], PeerCensus]) -> None:
        self.slow = SlowPeers()
        self._count = count
        self._passed_over: Counter[int] = Counter()  # by seat: the latest rounds in a row
        self._vouched_until = -math.inf  # on the loop's clock

    def census(self, node: Node) -> PeerCensus:
        """The peers now."""
        census = self._count(node)
        if (vouched := census.strangers & census.last_sum) and _now() < self._vouched_until:
            census = replace(census, alive=census.alive | vouched)
        left_out = frozenset(seat for seat in census.alive if self._passed_over[seat] >= _LEFT_OUT_ROUNDS)
        return replace(census, slow=self.slow.seats & census.alive, left_out=left_out)

    def note_round(self, passed_over: Collection[int]) -> None:
        """A round has ended without these peers, although they are alive and it wanted them."""
        self._vouched_until = _now() + _VOUCHED_SECONDS
        self._passed_over = Counter({seat: self._passed_over[seat] + 1 for seat in passed_over})


def seat_name(node: Node, seat: int) -> str:
    """The name of the node in a seat, or of the last one that had it."""
    member = node.members.at(seat) or node.members.last_at(seat)
    return member.name if member is not None and member.name else node.members.name_of_seat(seat)


def _now() -> float:
    return asyncio.get_running_loop().time()
