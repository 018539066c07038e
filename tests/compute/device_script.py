"""A user's script on an accelerator, which test_hardware_scripts.py runs.

Its arguments: the type of the device, the kind of training, and the round in which all processes crash. The ranks of a
job also get the addresses of the sites; the first two ranks are one site.
"""

import json
import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from opacus import PrivacyEngine
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

import p2pfl

SITES = 3
ROUNDS = 4
STEPS = 2  # in a round
SIGMA = 2.0
CLIP = 0.5
CRASHED = 9  # an exit code


def rows_of(site):
    x = torch.randn(200 + 100 * site, 16, generator=torch.Generator().manual_seed(site))
    return x, x[:, site : site + 1] + 2


def network():
    """Its last layer is personalized."""
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(16, 16), nn.Tanh(), nn.Linear(16, 1))


def adam(model):
    """With the usual epsilon, rounding would decide the steps of entries whose gradient is near zero."""
    return torch.optim.Adam(model.parameters(), lr=0.02, eps=1e-2)


def numbers(tensors):
    whole = (each.full_tensor() if hasattr(each, "full_tensor") else each for each in tensors)
    return torch.cat([each.detach().flatten() for each in whole]).tolist()


def device_of(kind, number):
    if kind == "pretend":
        import tests.learn.pretend_device  # noqa: F401 - registers it
    if kind == "cpu":
        return torch.device(kind)
    device = torch.device(kind, number % getattr(torch, kind).device_count())
    if kind == "cuda":
        torch.cuda.set_device(device)
    return device


def on_two_ranks(model, training, device, pair):
    if training == "fsdp2":
        from torch.distributed.fsdp import fully_shard

        return fully_shard(model, mesh=dist.DeviceMesh.from_group(pair, device.type))
    if device.type in ("cpu", "cuda"):
        return nn.parallel.DistributedDataParallel(model, process_group=pair)

    def averaged(gradient):
        """DDP's work, for a device that gloo does not know."""
        on_host = gradient.cpu().contiguous()
        dist.all_reduce(on_host, group=pair)
        return on_host.to(device) / 2

    for weight in model.parameters():
        weight.register_hook(averaged)
    return model


def crash_together(name):
    Path(f"stopped-{name}").touch()
    while len([*Path().glob("stopped-*")]) < (dist.get_world_size() if dist.is_initialized() else SITES):
        time.sleep(0.05)
    os._exit(CRASHED)


def train(group, device, training, crash, pair=None):
    """`pair`: the process group of this site, if it has two ranks."""
    rank, ranks = (0, 1) if pair is None else (dist.get_rank(), 2)
    name = f"{group.index}-{rank}"
    x, y = rows_of(group.index)
    bare = network().to(device)
    model = bare if pair is None else on_two_ranks(bare, training, device, pair)
    optimizer = adam(model)
    rows = torch.arange(len(x))[rank::ranks]
    loader = DataLoader(TensorDataset(rows), len(rows) // STEPS, generator=torch.Generator())
    noise = None
    if training == "noise":
        model, optimizer, loader = PrivacyEngine().make_private(
            module=model, optimizer=optimizer, data_loader=loader, noise_multiplier=SIGMA, max_grad_norm=CLIP
        )
        noise = p2pfl.RecordNoise(optimizer, loader, epsilon=10, privacy_data=f"site-{group.index}")

    torch.manual_seed(1 + rank)
    undisturbed_draws = numbers(torch.rand(2, device=device) for _ in range(ROUNDS))
    torch.manual_seed(1 + rank)
    draws, steps, trained = [], [], []
    for round in group.rounds(model, ROUNDS, local=[optimizer, bare[2], draws, steps], noise=noise):
        if round.number == crash:
            crash_together(name)
        trained.append(round.number)
        draws.append(torch.rand(2, device=device))  # as dropout does
        for (batch,) in loader:
            optimizer.zero_grad()
            nn.functional.mse_loss(model(x[batch].to(device)), y[batch].to(device)).backward()
            optimizer.step()
            steps.append([batch.tolist(), numbers(weight.grad for weight in bare.parameters())])
        round.average(weight=len(x))

    assert {each.device for each in (*bare.parameters(), *draws)} == {device}
    assert noise is not None or numbers(draws) == undisturbed_draws  # noise seeds the generators in secret
    result = {"model": numbers(bare.parameters()), "trained": trained, "steps": steps, "epsilon": noise and noise.spent}
    Path(f"result-{name}.json").write_text(json.dumps(result))


def as_rank(kind, training, crash, hosts):
    rank = int(os.environ["RANK"])
    dist.init_process_group("gloo")
    device = device_of(kind, rank + (crash < 0))  # a restart gets another GPU, as from a cluster's scheduler
    has_own_gpu = kind == "cuda" and torch.cuda.device_count() > 1  # NCCL refuses two ranks on one GPU
    pair = dist.new_group([0, 1], backend="nccl" if has_own_gpu else "gloo")
    site = max(0, rank - 1)
    with p2pfl.Group(peers=hosts, listen=hosts[site], folder=f"state-{site}") as group:
        train(group, device, training, crash, pair if site == 0 else None)
    dist.all_reduce(torch.ones(1))  # rank 0 serves the store until all are done
    dist.destroy_process_group()


def main(kind, training, crash="-1", *hosts):
    if hosts:
        as_rank(kind, training, int(crash), hosts)
        return
    with p2pfl.Group() as group:
        train(group, device_of(kind, 0), training, int(crash))


if __name__ == "__main__":
    main(*sys.argv[1:])
