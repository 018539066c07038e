"""A site's script: a linear regression on its own file. A file named `hold-PLACE` stops it there, once.

With a file named `break`, it leaves its loop before the last round. One named `raise-N`, `kill-N` or `spoil-N`
makes the round N fail, kills the process in it, or makes its update far too large.
"""

import argparse
import asyncio
import os
import signal
import time
from pathlib import Path

import numpy as np

import p2pfl

ROUNDS = 3


def trained(w, rows, lr):
    x, y = rows[:, :-1], rows[:, -1]
    return (w - lr * x.T @ (x @ w - y) / len(y)).astype(np.float32)


def loss_of(w, rows):
    return float(np.mean((rows[:, :-1] @ w - rows[:, -1]) ** 2))


def hold(place):
    if (file := Path(f"hold-{place}")).exists():
        file.rename(f"held-{place}")
        time.sleep(600)


def train(rows, lr, run, *, fails):
    with p2pfl.Group(run=run) as group:
        for round in group.rounds(model := {"w": np.zeros(2, np.float32)}, ROUNDS):
            hold(f"{run}-{round.number}")
            if round.number == 2 and Path("break").exists():
                break
            if fails and group.index == 1:
                raise ValueError("a secret of patient 17")
            if Path(f"raise-{round.number}").exists():
                raise MemoryError("a secret of patient 17")
            if Path(f"kill-{round.number}").exists():
                os.kill(os.getpid(), signal.SIGKILL)
            model["w"][:] = trained(model["w"], rows, lr)
            if Path(f"spoil-{round.number}").exists():
                model["w"] *= 10_000
            round.average(weight=len(rows))
            group.average({"loss": loss_of(model["w"], rows)}, weight=len(rows))
        hold(f"{run}-end")
    return model["w"]


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("data")
    parser.add_argument("--lr", type=float, default=0.1)
    parser.add_argument("--folds", type=int, default=1)
    parser.add_argument("--fail", action="store_true")
    given = parser.parse_args()
    with asyncio.Runner() as runner:
        Path("loop.txt").write_text(type(runner.get_loop()).__module__)
    for fold in range(given.folds):
        final = train(np.loadtxt(given.data), given.lr / (fold + 1), f"fold{fold}", fails=given.fail)
    hold("saving")
    np.savetxt("final.txt", final)
