"""Runs k-means over four nodes. The points stay where they are: a node sends a sum and a count for each center.

The centers are the same as if k-means had all points together. Sums still reveal something about the points: if a
center has only one point of a node, its sum is that point.
"""

import asyncio
from contextlib import AsyncExitStack

import numpy as np
from numpy.typing import NDArray

from p2pfl import Message, Node, Peer, Request

Points = NDArray[np.float64]
START = np.array([[1.0, 1.0], [2.0, 1.0], [1.0, 2.0]])


class Sums(Message):
    sums: Points
    counts: NDArray[np.int64]


class Assign(Request[Sums]):
    """Assign each point to the nearest center, and add up the points of each."""

    centers: Points


class Owner:
    """A node with its own points."""

    def __init__(self, points: Points) -> None:
        self.points = points

    @Assign.handler
    async def assign(self, request: Assign, peer: Peer) -> Sums:
        distances = np.linalg.norm(self.points[:, None] - request.centers, axis=2)
        nearest = np.eye(len(request.centers), dtype=np.int64)[distances.argmin(axis=1)]  # one 1 for each point
        return Sums(nearest.T @ self.points, nearest.sum(axis=0))


async def k_means(node: Node, centers: Points, steps: int = 10) -> Points:
    """Move the centers to the means of their points, `steps` times."""
    for _ in range(steps):
        sums, counts = np.zeros_like(centers), np.zeros(len(centers))
        async with node.ask_all(node.peers, Assign(centers)) as replies:
            async for _, reply in replies:
                sums += reply.sums
                counts += reply.counts
        centers = np.where(counts[:, None] > 0, sums / counts.clip(1)[:, None], centers)
    return centers


async def play(parts: list[Points]) -> Points:
    """Give each part to a node, and run k-means from another node."""
    async with AsyncExitStack() as stack:
        asker = await stack.enter_async_context(Node(listen="127.0.0.1:0"))
        for points in parts:
            await stack.enter_async_context(Node(Owner(points), peers=asker.addresses))
        await asker.linked(len(parts))
        return await k_means(asker, START)


async def main() -> None:
    random = np.random.default_rng(1)
    points = random.choice([[0, 0], [5, 0], [0, 5]], 200) + random.normal(0, 0.5, (200, 2))
    print("four nodes:", (await play(np.split(points, 4))).round(2).tolist())
    print("one node:  ", (await play([points])).round(2).tolist())


if __name__ == "__main__":
    asyncio.run(main())
