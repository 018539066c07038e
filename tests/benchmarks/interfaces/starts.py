"""`examples/train.py` under `launch` and `simulate`, beside the same rounds of FedAvg in one plain loop."""

import re
import shutil
from functools import partial
from pathlib import Path

from tests.benchmarks.interfaces.rows import ROOT, Row, p2pfl, python

_BASELINE = "a plain FedAvg loop"
_TOLERANCE = 0.03  # of the accuracy, since a simulation seeds the order of each site's batches by itself
_PLAIN_LOOP = """
import sys
import torch
from torch import nn
from train import accuracy, load, train

def new_site(index):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 64), nn.ReLU(), nn.Linear(64, 10))
    return model, torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9), load(index, size)

size, rounds = map(int, sys.argv[1:])
sites = [new_site(index) for index in range(size)]
rows = sum(len(data[1]) for _, _, data in sites)
for _ in range(rounds):
    mean = {}
    for model, optimizer, (x, y, _, _) in sites:
        train(model, optimizer, x, y)
        for name, tensor in model.state_dict().items():
            mean[name] = mean.get(name, 0) + tensor * (len(y) / rows)
    for model, _, (_, _, test_x, test_y) in sites:
        model.load_state_dict(mean)
        reached = accuracy(model, test_x, test_y)
print(reached)
"""


def _train(command: str, sites: int, rounds: int, folder: Path) -> tuple[float, float]:
    shutil.copy(ROOT / "examples/train.py", folder)
    baseline = python(folder, "-c", _PLAIN_LOOP, sites, rounds)
    words = (sites, "train.py") if command == "launch" else ("train.py", "--nodes", sites)
    ours = p2pfl(folder, command, *words, "--", "--rounds", rounds)
    ends = re.findall(r"model (\w+)  test accuracy ([\d.]+)", ours.output)
    assert ends == ends[:1] * sites, "all sites end with the same model"
    assert abs(float(ends[0][1]) - float(baseline.output)) < _TOLERANCE, (ends[0], baseline.output)
    return ours.cpu_seconds, baseline.cpu_seconds


ROWS = [
    Row("launch-4", partial(_train, "launch", 4, 20), _BASELINE, 4.5),
    Row("simulate-8", partial(_train, "simulate", 8, 20), _BASELINE, 3.2),
    Row("simulate-32", partial(_train, "simulate", 32, 5), _BASELINE, 7),
]
