"""Uses nodes step by step, as in a notebook: between two cells, a node is an object that you can ask and look at.

Jupyter runs its own event loop and allows `await` at the top level. p2pfl needs nothing more: no nest_asyncio, no
thread. Paste the body of each `# %%` cell below into a cell, without the indentation. Between the cells, nodes still
answer, send pings and reconnect. `python -m asyncio` is a notebook for the terminal.
"""

import asyncio
from contextlib import AsyncExitStack

import torch

from p2pfl import Node, from_mapping, prepare
from p2pfl.compute.threads import Threads
from p2pfl.rounds.messages import Train


async def main() -> None:
    # %% A course and its parts. Training runs in threads, so that the notebook's event loop stays free.
    torch.set_num_threads(1)
    setup = prepare(from_mapping({"course": {"name": "fedavg"}, "topology": {"n": 3}, "train": {"lr": 0.2}}))
    compute = Threads()
    print(setup.topology, setup.dataset, setup.model)

    # %% Clients. In a notebook, `async with` cannot span several cells, so an AsyncExitStack keeps nodes open.
    kept = AsyncExitStack()
    clients = [
        await kept.enter_async_context(Node(*setup.roles(seat, compute), listen="127.0.0.1:0", name=f"client {seat}"))
        for seat in (1, 2)
    ]
    print(clients)

    # %% A node can ask others without having a role. It takes seat 0, which these clients accept as their server.
    me = await kept.enter_async_context(Node(seat=0, peers=[node.addresses[0] for node in clients]))
    peers = await me.linked(2)
    print(peers)

    # %% One round by hand. You can run this cell several times.
    learner = setup.learner(0, compute)
    params = learner.model.initial
    me.agree(learner.schema)
    async with me.ask_all(peers, Train(0, learner.tensors(params))) as replies:
        updates = {peer.name: update async for peer, update in replies}
    for name, update in sorted(updates.items()):
        print(f"{name}: {update.num_examples} examples, loss {update.loss:.3f}")

    # %% Look at the updates: they contain only tensors.
    vectors = torch.stack([learner.vector(update.params) for update in updates.values()])
    mean = vectors.mean(0)
    for title, vector in (("before", params), ("after", mean)):
        print(f"{title}: accuracy {(await learner.evaluate(vector, setup.dataset.test)).accuracy:.4f}")

    # %% Look at the traffic, and close everything.
    print(me.statistics())
    await kept.aclose()
    await compute.close()


if __name__ == "__main__":
    asyncio.run(main())
