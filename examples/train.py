"""Sites with their own images of digits train one model together. The same file runs in three places:

p2pfl simulate train.py --nodes 5 --baselines
p2pfl launch 5 train.py
python -m p2pfl.node train.py --network-key network.key --peers north:7700 south:7700 east:7700 west:7700
"""

import argparse
import hashlib
from importlib.resources import files

import numpy as np
import torch
from torch import Tensor, nn

import p2pfl


def load(index: int, size: int) -> tuple[Tensor, Tensor, Tensor, Tensor]:
    """This site's share of the training images, and the test images. On a real host, read your own files here."""
    with files("p2pfl.data").joinpath("digits.npz").open("rb") as file, np.load(file) as digits:  # noqa: TID251 - ours
        x = torch.tensor(digits["x"], dtype=torch.float32).flatten(1) / 16
        y = torch.tensor(digits["y"]).long()
    is_test = torch.arange(len(y)) % 5 == 0
    return x[~is_test][index::size], y[~is_test][index::size], x[is_test], y[is_test]


def train(model: nn.Module, optimizer: torch.optim.Optimizer, x: Tensor, y: Tensor) -> None:
    for batch in torch.randperm(len(y)).split(16):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
        optimizer.step()


def accuracy(model: nn.Module, x: Tensor, y: Tensor) -> float:
    return float((model(x).argmax(1) == y).float().mean())


def main(rounds: int, lr: float) -> None:
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=lr, momentum=0.9)
    with p2pfl.Group(run="first") as group:
        x, y, test_x, test_y = load(group.index, group.size)
        for round in group.rounds(model, rounds):
            train(model, optimizer, x, y)
            round.average(weight=len(y))
            pooled = group.average({"accuracy": accuracy(model, test_x, test_y)}, weight=len(test_y))
            if group.is_leader:
                print(f"round {round.number + 1:2}  {len(group.contributors)} sites  accuracy {pooled['accuracy']:.4f}")
    weights = nn.utils.parameters_to_vector(model.parameters()).detach().numpy()
    print(f"model {hashlib.sha256(weights).hexdigest()[:16]}  test accuracy {accuracy(model, test_x, test_y):.4f}")


if __name__ == "__main__":
    parser = argparse.ArgumentParser()
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--lr", type=float, default=0.1)
    main(**vars(parser.parse_args()))
