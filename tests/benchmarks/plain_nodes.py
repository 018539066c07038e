"""Prints the CPU time to link plain simulated nodes in stars and rings: `python -m tests.benchmarks.plain_nodes`."""

import argparse
import asyncio
import time
from typing import Literal, NamedTuple

import p2pfl

Shape = Literal["star", "ring"]
SIZES = (200, 1000, 5000)


class LinkingCost(NamedTuple):
    """The cost from making the first node until all are linked, and the network is quiet."""

    cpu_seconds: float
    bytes_sent: int


async def _link(shape: Shape, links: int) -> LinkingCost:
    network = p2pfl.MemoryNetwork(delay=lambda *_: 0.02)  # which older releases take, too
    began = time.process_time()
    if shape == "star":
        hub = await p2pfl.Node(transport=network.transport(), listen="hub").start()
        leaves = [await p2pfl.Node(transport=network.transport(), peers="hub").start() for _ in range(links)]
        await hub.linked(links)
        nodes = [hub, *leaves]
    else:
        nodes = [
            await p2pfl.Node(transport=network.transport(), listen=f"n{n}", peers=f"n{(n + 1) % links}").start()
            for n in range(links)
        ]
        for node in nodes:
            await node.linked(2)
    await asyncio.sleep(2)
    cost = LinkingCost(time.process_time() - began, sum(node.statistics().bytes_sent for node in nodes))
    for node in nodes:
        node.begin_stop()
    for node in nodes:
        await node.stop()
    return cost


def linking_cost(shape: Shape, links: int) -> LinkingCost:
    """Link a star or a ring with so many links, at least three, and let it run for two virtual seconds."""
    return p2pfl.run_virtual(_link(shape, links))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("links", type=int, nargs="*", default=SIZES)
    sizes = parser.parse_args().links
    linking_cost("star", 3)  # loads the modules
    print("| shape | links | CPU seconds | bytes for a link |\n|---|---|---|---|")
    shapes: tuple[Shape, ...] = ("star", "ring")
    for shape in shapes:
        for links in sizes:
            cost = linking_cost(shape, links)
            print(f"| {shape} | {links} | {cost.cpu_seconds:.2f} | {cost.bytes_sent // links} |", flush=True)


if __name__ == "__main__":
    main()
