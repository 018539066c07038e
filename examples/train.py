"""Sites that each know only some digits train one model in secret. The same file runs in three places:

p2pfl simulate train.py --nodes 5 --baselines
p2pfl launch 5 train.py
python -m p2pfl.node train.py --network-key network.key --peers north:7700 south:7700 east:7700 west:7700
"""

import argparse
from importlib.resources import files

import numpy as np
import torch
from torch import Tensor, nn

import p2pfl


def load(index: int, size: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """This site's share of the training images, which are sorted by digit, and the test images of all digits."""
    with files("p2pfl.data").joinpath("digits.npz").open("rb") as file, np.load(file) as digits:  # noqa: TID251 - our own
        x = torch.tensor(digits["x"], dtype=torch.float32).flatten(1) / 16
        y = torch.tensor(digits["y"]).long()
    is_test = torch.arange(len(y)) % 5 == 0
    own = y[~is_test].argsort(stable=True).tensor_split(size)[index]
    return x[~is_test][own], y[~is_test][own], x[is_test], y[is_test]


def main(rounds: int, lr: float) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=lr)
    with p2pfl.Group(run="first") as group:
        x, y, test_x, test_y = load(group.index, group.size)
        for round in group.rounds(model, rounds, momentum=0.9, local=[optimizer]):
            for batch in torch.randperm(len(y)).split(32):
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
                optimizer.step()
            round.average(weight=len(y))
            accuracy = (model(test_x).argmax(1) == test_y).float().mean().item()
            pooled = group.average({"accuracy": accuracy})
            if group.is_leader and (round.number + 1) % 5 == 0:
                print(f"round {round.number + 1}: accuracy {pooled['accuracy']:.3f}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=40)
    parser.add_argument("--lr", type=float, default=0.05)
    main(**vars(parser.parse_args()))
