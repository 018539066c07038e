"""Teleportation: a few models are trained and mixed among themselves, and move to other nodes in each round.

Y. Takezawa, S. U. Stich: "Scalable Decentralized Learning with Teleportation", ICLR 2025,
https://arxiv.org/abs/2501.15259.

The nodes of a sample have positions 0 to s - 1 in a circle, in which each position has `degree` neighbours. Each node
trains its model. Then each model is averaged with those of its neighbours, and the model at position q moves to the
node at position q of the next sample. So agreement takes as long as among s nodes, however many nodes there are.

All rows and columns of the averaging weights sum to one, so the mean of the s models changes only by training. A model
that is lost with its node is replaced by the mean of its neighbours in the next round; see also sampled.py.

Deviations: averaging and moving take a single message. After training, a node sends its model to all positions of the
next sample that average it. The last sample averages all models. If fewer than s nodes are linked, there are fewer
positions. Nodes that disagree about who is linked may send one node the models of two positions; it then makes a single
model of them.
"""

import asyncio
from dataclasses import dataclass

from torch import Tensor

from p2pfl.errors import require
from p2pfl.node.node import Node
from p2pfl.rounds.gossip.sampled import Sampled, SamplingSettings, Trained, sampled_gossip_algorithm

__all__ = ["TELEPORTATION", "TeleportationSettings", "TeleportingNode", "circle"]


@dataclass(frozen=True, slots=True)
class TeleportationSettings(SamplingSettings):
    """The settings of teleportation, in the table [course] of a course file."""

    name: str = "teleportation"
    degree: int = 2
    """The number of neighbours of each position, which must be even. All other positions, if there are fewer."""

    def __post_init__(self) -> None:
        SamplingSettings.__post_init__(self)
        fits = self.degree >= 2 and self.degree % 2 == 0
        require(fits, f"course.degree is {self.degree}; it must be an even number, and at least 2")


def circle(position: int, size: int, degree: int) -> list[int]:
    """A position in a circle of `size`, and its neighbours: half of `degree` on each side.

    >>> circle(0, 6, 2), circle(4, 6, 4), circle(1, 3, 4)
    ([0, 1, 5], [0, 2, 3, 4, 5], [0, 1, 2])
    """
    reach = range(-(degree // 2), degree // 2 + 1)
    return sorted({(position + step) % size for step in reach})


class TeleportingNode(Sampled):
    """A node that trains and averages at its position when it is sampled."""

    _settings: TeleportationSettings

    async def _hand_over(self, node: Node, round: int, position: int, model: Trained) -> None:
        size = self._size(node, round + 1)
        last = round + 1 == self._stop
        targets = [0] if last else circle(position % size, size, self._settings.degree)
        async with asyncio.TaskGroup() as group:
            for target in targets:
                group.create_task(self._carry(node, target, round, model))

    async def _carry(self, node: Node, position: int, round: int, model: Trained) -> None:
        """Send a model to the node at this position. If it does not answer, the position goes to the next node."""
        mute: set[int] = set()
        while others := [seat for seat in self._order(node, round + 1) if seat not in mute]:
            seat = others[position % len(others)]
            if await self._give(node, seat, position, round, model):
                return
            mute.add(seat)

    def _size(self, node: Node, round: int) -> int:
        return max(1, min(self._settings.sample, len(self._order(node, round))))

    def _is_past(self, round: int) -> bool:
        """Whether a round is too old. Other models may be some rounds ahead of ours, and must wait for it."""
        return round < max(self._worked, self._known - self._settings.sample)

    def _givers(self, node: Node, round: int, position: int) -> list[int]:
        size = self._size(node, round)
        all_of_them = round + 1 == self._stop
        positions = range(size) if all_of_them else circle(position % size, size, self._settings.degree)
        order = self._order(node, round)
        return [order[at] for at in positions]

    async def _go_on(self, node: Node, round: int, params: Tensor, position: int) -> None:
        self._take_on(node, round, params, position)


TELEPORTATION = sampled_gossip_algorithm("teleportation", TeleportationSettings, TeleportingNode)
"""A few models move through the network. For many nodes. https://arxiv.org/abs/2501.15259"""
