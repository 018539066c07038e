"""Spreads rumours between four equal nodes, until all nodes know all rumours. There is no server.

A handler that sends has to wait if its peer is slow. Handlers that send to each other could therefore block each other.
So this handler only puts a rumour into a queue, and `run` sends it.
"""

import asyncio
from contextlib import AsyncExitStack

from p2pfl import Message, Node, Peer

RUMOURS = 500  # started by each node


class Rumour(Message):
    text: str


class Gossip:
    def __init__(self) -> None:
        self.known: set[Rumour] = set()
        self.complete = asyncio.Event()
        self._news: asyncio.Queue[Rumour] = asyncio.Queue()

    @Rumour.handler
    def hear(self, rumour: Rumour, peer: Peer) -> None:
        self.learn(rumour)

    def learn(self, rumour: Rumour) -> None:
        if rumour not in self.known:
            self.known.add(rumour)
            self._news.put_nowait(rumour)
            if len(self.known) == 4 * RUMOURS:
                self.complete.set()

    async def run(self, node: Node) -> None:
        """Send the rumours in the queue. `node.run()` runs this until the node stops."""
        while True:
            await node.tell_all(node.peers, await self._news.get())


async def main() -> None:
    roles = {name: Gossip() for name in ("Ada", "Emmy", "Grace", "Mary")}
    async with AsyncExitStack() as stack:
        nodes: list[Node] = []
        for name, role in roles.items():
            addresses = [node.addresses[0] for node in nodes]
            nodes.append(await stack.enter_async_context(Node(role, listen="127.0.0.1:0", peers=addresses, name=name)))
        for node in nodes:
            await node.linked(3)
        running = [asyncio.create_task(node.run()) for node in nodes]
        for name, role in roles.items():
            for number in range(RUMOURS):
                role.learn(Rumour(f"{name} has {number} cats"))
        for name, role in roles.items():
            await role.complete.wait()
            print(f"{name} knows {len(role.known)} rumours")
    await asyncio.wait(running)  # each ends with its node


if __name__ == "__main__":
    asyncio.run(main())
