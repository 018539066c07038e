"""One script for every topology and place. Its arguments: "module" or "pytree", and the round in which all stop."""

import json
import sys
import time
from pathlib import Path

import numpy as np
import torch

import p2pfl

ROUNDS, LR, MOMENTUM = 4, 0.1, 0.5


def target_of(index):
    return np.array([index, 1 - index**2 / 4, (-1) ** index], np.float32)


def weight_of(index):
    return 10 + 5 * (index % 3)


def with_module(target):
    from tests.learn.pretend_device import DEVICE

    model = torch.nn.ParameterDict({"w": torch.zeros(3)}).to(DEVICE)
    optimizer = torch.optim.SGD(model.parameters(), lr=LR, momentum=MOMENTUM)

    def train():
        optimizer.zero_grad()
        ((model["w"] - torch.tensor(target).to(DEVICE)) ** 2 / 2).sum().backward()
        optimizer.step()

    return model, optimizer, train


def with_pytree(target):
    model, own = {"w": np.zeros(3, np.float32)}, {"speed": np.zeros(3, np.float32)}

    def train():
        own["speed"] = MOMENTUM * own["speed"] + model["w"] - target
        model["w"] -= LR * own["speed"]

    return model, own, train


def numbers(model):
    return torch.as_tensor(model["w"]).detach().cpu().tolist()


def main(kind, stop="-1"):
    with p2pfl.Group(run="table") as group:
        index = group.index
        total = group.sum(weight_of(index))
        model, local, train = (with_module if kind == "module" else with_pytree)(target_of(index))
        for round in group.rounds(model, ROUNDS, local=[local]):
            if round.number == int(stop):
                Path(f"stopped-{index}").touch()
                time.sleep(900)
            train()
            round.average(weight_of(index))
            group.average({"first weight": numbers(model)[0]}, weight_of(index))
        curve = [each["value"] for each in group.history if each["name"] == "first weight"]
        found = {"w": numbers(model), "total": total, "curve": curve, "sites": [group.size, len(group.contributors)]}
    Path(f"result-{index}.json").write_text(json.dumps(found))


if __name__ == "__main__":
    main(*sys.argv[1:])
