"""A run whose model after n rounds is known, for the tests of a group's folder."""

import asyncio

import numpy as np

from tests.peer_protocol.members import Hosts

LARGE = 20_000  # entries of an array that held files share


def counting(count, size=3, *, has_metric=False, seconds=0, after_round=lambda number, rounds: None, **options):
    """A program whose model has n in each entry after n rounds. It returns that number."""

    async def program(group, number):
        model = {"w": np.zeros(size, np.float32)}
        async for round in group.rounds(model, count, **options):
            await asyncio.sleep(seconds)
            model["w"] += 1
            await round.average()
            if has_metric:
                await group.average(1.0, weight=1)
            after_round(number, round.number + 1)
        return round_of(model["w"])

    return program


def round_of(weights):
    """The number of rounds that have led to these entries or bytes of `counting`."""
    (rounds,) = set(np.frombuffer(weights, np.float32).round(2).tolist())
    return rounds


async def finished(folder, count, size=3, *, run="", masked=False, **options):
    hosts = Hosts(3, folder, run=run, masked=masked)
    assert await hosts.run(counting(count, size, **options)) == [count] * 3
    return hosts
