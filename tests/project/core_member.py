"""One member of a masked group, for an environment that has only the core's requirements.

Its arguments are the network key, a folder, its number and the addresses of all members. It prints a line of JSON.
"""

import asyncio
import json
import sys

import aiohttp
import numpy as np

import p2pfl


async def main(key, folder, number, *hosts):
    own = hosts[int(number)]
    async with p2pfl.Group(peers=hosts, listen=own, network_key=key, folder=folder, metrics_open=True) as group:
        async for round in group.rounds({"x": np.zeros(100, np.float32)}, 2):
            round.state["x"] += int(number)
            await round.average()
        mean = float(group.latest["x"].mean())
        pages = {}
        async with aiohttp.ClientSession() as session:
            for path in ("/healthz", "/metrics", "/live", "/live/status"):
                async with session.get(f"http://{own}{path}") as response:
                    pages[path] = response.status
        members = await group.sum(1)
    print(json.dumps({"mean": mean, "members": members, "pages": pages, "package": p2pfl.__file__}))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
