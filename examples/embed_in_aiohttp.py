"""Four aiohttp services train one model together, and serve its predictions meanwhile.

    python embed_in_aiohttp.py [peers|ring|star]

The model learns whether a point lies within a circle. Each service has its own points, and one port for both its
visitors and its node. All run in this process; on real hosts, give each `Node` and `Group` a folder, and the `Node` a
network key.
"""

import argparse
import asyncio
import copy
import socket
from collections.abc import AsyncIterator, Callable, Coroutine
from contextlib import AsyncExitStack, suppress

import torch
from aiohttp import ClientSession, web
from torch import nn

import p2pfl

SITES = 4
ROUNDS = 10
WORK = web.AppKey("WORK", asyncio.Task[None])
TRAINED = web.AppKey("TRAINED", asyncio.Event)


class Service:
    """Trains one model, and answers from a copy of it, which is replaced but never changed."""

    def __init__(self, group: p2pfl.Group, number: int) -> None:
        self.group = group
        self.points = torch.rand(200, 2, generator=torch.Generator().manual_seed(number)) * 2 - 1
        self.labels = (self.points.norm(dim=1, keepdim=True) < 0.8).float()
        torch.manual_seed(0)  # all sites begin with the same weights
        self.model = nn.Sequential(nn.Linear(2, 16), nn.ReLU(), nn.Linear(16, 1))
        self.optimizer = torch.optim.SGD(self.model.parameters(), lr=0.5)
        self.served: nn.Module | None = None  # until the group has given its model
        self.served_rounds = 0
        self.is_trained = asyncio.Event()

    def publish(self, rounds: int) -> None:
        """Call it only while nothing writes to the model. It does not await, so no request comes in between."""
        self.served = copy.deepcopy(self.model).eval()
        self.served_rounds = rounds

    def train(self) -> None:
        for _ in range(30):
            self.optimizer.zero_grad()
            loss = nn.functional.binary_cross_entropy_with_logits(self.model(self.points), self.labels)
            torch.autograd.backward(loss)
            self.optimizer.step()

    async def learn(self) -> None:
        async with self.group:
            async for round in self.group.rounds(self.model, ROUNDS):
                self.publish(round.number)
                await asyncio.to_thread(self.train)  # the event loop stays free for requests
                await round.average(weight=len(self.points))
            self.publish(ROUNDS)
            self.is_trained.set()
            # A site that restarts gets the final model only from one that is still in the group.
            with suppress(asyncio.CancelledError):
                await asyncio.Future()

    async def predict(self, request: web.Request) -> web.Response:
        try:
            point = torch.tensor([float(request.query[name]) for name in ("x", "y")])
        except KeyError, ValueError:
            raise web.HTTPBadRequest(text="give two numbers, as in /predict?x=0.1&y=0.2") from None
        if self.served is None:
            raise web.HTTPServiceUnavailable(text="there is no model yet")
        with torch.no_grad():
            probability = self.served(point).sigmoid().item()
        return web.json_response({"rounds": self.served_rounds, "inside": round(probability, 3)})


def application(node: p2pfl.Node, work: Callable[[], Coroutine[None, None, None]]) -> web.Application:
    """An application that shares its port with the node, and runs `work` as a task until it shuts down."""

    async def working(app: web.Application) -> AsyncIterator[None]:
        app[WORK] = asyncio.create_task(work())
        yield
        app[WORK].cancel()
        await asyncio.wait([app[WORK]])

    app = p2pfl.mount(web.Application(), node)
    app.cleanup_ctx.append(working)  # after `mount`, so that the node starts before the work
    return app


def site(number: int, topology: str, peers: list[str]) -> web.Application:
    node = p2pfl.Node()
    can_mask = topology != "ring"  # a site of a ring has too few neighbours for secure aggregation
    service = Service(p2pfl.Group(node, peers=peers, topology=topology, sites=SITES, masked=can_mask), number)
    app = application(node, service.learn)
    app[TRAINED] = service.is_trained
    app.router.add_get("/predict", service.predict)
    return app


def server() -> web.Application:
    node = p2pfl.Node()
    return application(node, p2pfl.Group(node, topology="star", sites=SITES).serve)


async def ask(session: ClientSession, address: str) -> str:
    async with session.get(f"http://{address}/predict?x=0.1&y=0.2") as response:
        return f"{response.status} {await response.text()}"


async def visit(addresses: list[str], apps: list[web.Application]) -> None:
    """A visitor who asks the first service until the training is over, and then all of them."""
    async with ClientSession() as session:
        while not all(app[TRAINED].is_set() for app in apps[:SITES]):
            print("meanwhile: ", await ask(session, addresses[0]))
            done, _ = await asyncio.wait([app[WORK] for app in apps], timeout=0.3)
            for work in done:
                work.result()  # raises its error
        for address in addresses:
            print("afterwards:", await ask(session, address))


async def main(topology: str) -> None:
    has_server = topology == "star"
    async with AsyncExitStack() as stack:
        count = SITES + 1 if has_server else SITES
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)]
        addresses = [f"127.0.0.1:{each.getsockname()[1]}" for each in sockets]
        peers = addresses[SITES:] if has_server else addresses  # the sites of a star know only their server
        apps = [site(number, topology, peers) for number in range(SITES)]
        if has_server:
            apps.append(server())
        for app, listener in zip(apps, sockets, strict=True):
            runner = web.AppRunner(app, access_log=None)
            await runner.setup()
            stack.push_async_callback(runner.cleanup)
            await web.SockSite(runner, listener).start()
        await visit(addresses[:SITES], apps)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Serve predictions while four sites train.")
    parser.add_argument("topology", nargs="?", default="peers", choices=["peers", "ring", "star"])
    torch.set_num_threads(1)
    asyncio.run(main(parser.parse_args().topology))
