"""A model of 1,000 small tensors, beside one tensor of the same size: the CPU time of the rounds at all sites."""

import re
from functools import partial
from pathlib import Path

from tests.benchmarks.interfaces.rows import Row, p2pfl

_SCRIPT = """
import sys, time, torch, p2pfl

count = int(sys.argv[1])
torch.manual_seed(0)
first, step = torch.randn(2, count, 256_000 // count)
model = torch.nn.ParameterList(first.clone().unbind())
parameters, spent = list(model), 0.0
with p2pfl.Group(run="tensors") as group:
    for round in group.rounds(model, 11):
        if round.number == 1:  # the first round also has the start
            began = time.process_time()
        before = time.process_time()
        with torch.no_grad():
            torch._foreach_add_(parameters, step.unbind(), alpha=group.index / 10 + 0.1)
        spent += (time.process_time() - before) * (round.number > 0)
        round.average()
    print(f"seconds {time.process_time() - began - spent}")
assert torch.allclose(torch.stack(parameters), first + 11 * 0.2 * step, atol=1e-3)
"""
_TOPOLOGIES = {"peers": (), "star": ("--topology.family", "star"), "ring": ("--topology.family", "ring", "--unmasked")}
_TARGETS = {"peers": 4.5, "star": 5.5, "ring": 5.5}


def _seconds(folder: Path, topology: str, count: int) -> float:
    output = p2pfl(folder, "simulate", "tensors.py", "--nodes", 3, *_TOPOLOGIES[topology], "--", count).output
    seconds = re.findall(r"seconds ([\d.]+)", output)
    assert len(seconds) == 3, output
    return sum(map(float, seconds))


def _measure(topology: str, folder: Path) -> tuple[float, float]:
    (folder / "tensors.py").write_text(_SCRIPT)
    return _seconds(folder, topology, 1000), _seconds(folder, topology, 1)


ROWS = [Row(f"tensors-{name}", partial(_measure, name), "one tensor", _TARGETS[name]) for name in _TOPOLOGIES]
