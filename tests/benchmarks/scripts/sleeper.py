"""A script whose training moves the weights towards the member's own target, and then sleeps.

Arguments: the numbers of weights and rounds, and the seconds of sleep. Real processes also get a shared folder and
their number. They then enter the group together, and leave the seconds until their end in that folder.
"""

import os
import sys
import time
from pathlib import Path

import numpy as np

from p2pfl import Group


def train(size, rounds, seconds):
    weights = np.zeros(size, np.float32)
    with Group(run="benchmark") as group:
        target = np.random.default_rng(group.index).standard_normal(size, np.float32)
        for round in group.rounds(weights, rounds):
            weights += 0.1 * (target - weights)
            time.sleep(seconds)
            round.average(weight=100 + 10 * group.index)


if __name__ == "__main__":
    work = int(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3])
    if len(sys.argv) == 4:
        train(*work)
    else:
        marks, processes = Path(sys.argv[4]), int(sys.argv[5])
        mark = marks / str(os.getpid())
        mark.touch()
        while len(list(marks.iterdir())) < processes:
            time.sleep(0.01)
        began = time.monotonic()
        train(*work)
        mark.write_text(str(time.monotonic() - began))
