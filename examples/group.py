"""Peers fit a line to rows that they keep to themselves. Run `python group.py N` for each N from 0 to 4."""

import asyncio
import sys

import numpy as np

import p2pfl


async def fit(group: p2pfl.Group, number: int, count: int = 30) -> np.ndarray:
    rng = np.random.default_rng(number)
    x = rng.normal(size=(100 + 50 * number, 3))  # this peer's own rows
    y = x @ [1.0, -2.0, 3.0] + rng.normal(scale=0.1, size=len(x))
    w = np.zeros(3)
    async for round in group.rounds(w, count):  # after a restart, `w` has the latest mean
        batch = rng.choice(len(x), 64)
        w -= 0.2 * x[batch].T @ (x[batch] @ w - y[batch]) / 64
        await round.average(weight=len(x))
    return w


async def main(number: int, hosts: list[str]) -> None:
    async with p2pfl.Group(peers=hosts, listen=hosts[number], folder=f"state-{number}") as group:
        print((await fit(group, number)).tolist())


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), sys.argv[2:] or [f"127.0.0.1:{7700 + n}" for n in range(5)]))
