"""A Llama whose layers transformers splits between two ranks."""

import os

import torch
from torch.distributed.tensor import DTensor
from transformers.distributed import DistributedConfig

from tests.stacks.digits import ROUNDS, SIZES, load_llama, train_llama


def build(**options):
    model = load_llama(**options)
    return model, torch.optim.AdamW(model.parameters(), 0.001, foreach=False)  # foreach cannot mix in DTensors


def federated(group, site):
    if os.environ["WORLD_SIZE"] == "1":
        model, optimizer = build()
    else:
        model, optimizer = build(distributed_config=DistributedConfig(tp_size=2))
        assert any(isinstance(each, DTensor) for each in model.parameters()), "the model is not sharded"
    with group as entered:
        for round in entered.rounds(model, ROUNDS):
            train_llama(model, optimizer, site)
            round.average(weight=SIZES[site])
    return {name: each.full_tensor() if isinstance(each, DTensor) else each for name, each in model.named_parameters()}


def by_hand(site):
    model, optimizer = build()
    return model.state_dict(), lambda: train_llama(model, optimizer, site)
