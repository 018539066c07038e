"""The oracle: federated averaging in one process, without p2pfl."""

import torch

from tests.stacks.digits import ROUNDS, SIZES


def weighted_mean(models):
    return {
        name: sum(size * model[name].detach().double() for size, model in zip(SIZES, models, strict=True)) / sum(SIZES)
        for name in models[0]
    }


def fedavg(make_site, *, apart=False):
    """The first and the final weights. `make_site(number)` gives a site's tensors, and a function that trains them.

    `apart`: take only the final mean, as happens if an optimizer undoes all the others.
    """
    models, trainers = zip(*(make_site(number) for number in range(len(SIZES))), strict=True)
    first = weighted_mean(models)
    for _ in range(ROUNDS):
        for train in trainers:
            train()
        mean = weighted_mean(models)
        if not apart:
            for model in models:
                for name, tensor in model.items():
                    tensor.detach().copy_(mean[name])
    return first, mean


def distance(weights, first, final):
    """How far the worst tensor is from `final`, as a fraction of how far FedAvg has moved it."""
    assert weights.keys() == final.keys(), f"other tensors than FedAvg's: {sorted(weights.keys() ^ final.keys())}"
    ratios = [(weights[name] - final[name]).norm() / (first[name] - final[name]).norm() for name in final]
    return torch.stack(ratios).max().item()  # unlike Python's max, it keeps a NaN
