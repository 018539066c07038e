"""The training as a script for `p2pfl simulate`. Arguments: the number of rounds, and a file for the final loss."""

import sys
from pathlib import Path

import p2pfl
from tests.benchmarks.scripts.training import loss, new_model, train

if __name__ == "__main__":
    model = new_model()
    with p2pfl.Group(run="benchmark") as group:
        for round in group.rounds(model, int(sys.argv[1])):
            round.average(weight=train(model, group.index, group.size, round.number))
        if group.index == 0:
            Path(sys.argv[2]).write_text(str(loss(model)))
