"""Serves the page's application with a stream of rows, and logs what goes into each mean and what comes out.

    python -m tests.manual.services.watched PORT

It runs in the site's folder. No rows arrive while that has a file "quiet".
"""

import asyncio
import json
import random
import sys
from pathlib import Path

import uvicorn

from p2pfl.script.loop.rounds import GroupRound

FEW_ROWS = 10


def numbers(model):
    return [*model.weight.flatten().tolist(), *model.bias.tolist()]


def log(**entry):
    with Path("means.log").open("a") as file:
        file.write(json.dumps(entry) + "\n")


def watch_means():
    average = GroupRound.average

    async def logged(round, weight):
        log(kind="update", round=round.number, model=numbers(round.state), weight=weight)
        await average(round, weight)
        log(kind="result", round=round.number, model=numbers(round.state), counted=round.counted, skipped=round.skipped)

    GroupRound.average = logged


async def feed(rows):
    while True:
        if len(rows) < FEW_ROWS and not Path("quiet").exists():  # noqa: ASYNC240 - a file in memory
            points = [[random.gauss(0, 1), random.gauss(0, 1)] for _ in range(random.randint(FEW_ROWS, 40))]
            rows += [(point, int(point[0] + random.gauss(0, 1) > point[1])) for point in points]
        await asyncio.sleep(0.02)


async def serve(port):
    sys.path.insert(0, "")
    import main

    feeding = asyncio.create_task(feed(main.learner.rows))
    await uvicorn.Server(uvicorn.Config(main.app, port=port, log_level="warning")).serve()
    feeding.cancel()


if __name__ == "__main__":
    watch_means()
    asyncio.run(serve(int(sys.argv[1])))
