"""An open course whose nodes are processes, each in a network namespace of its own."""

import json
import re
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from safetensors.numpy import load_file
from torch import Tensor

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.crypto.identity import NetworkKey
from tests.networks.internet import Internet, LoggedHost
from tests.preloaded import NODE

pytestmark = [pytest.mark.sockets(patient=True), pytest.mark.slow, pytest.mark.timeout(600)]

SITES, ROUNDS = 10, 160
COURSE: dict[str, Any] = {
    "seed": 7,
    "course": {"name": "dpsgd", "rounds": ROUNDS, "finish": "agree"},
    "topology": {"open": True, "n": SITES, "degree": 4},
    "model": {"name": "mlp", "hidden": [32]},
    "train": {"steps": 5, "batch_size": 10, "lr": 0.2},
}
SLOW_LOSS = """import time, torch
def loss(outputs, labels):
    time.sleep(0.04)  # so that a run lasts long enough for nodes to come and go
    return torch.nn.functional.cross_entropy(outputs, labels)
"""
PROGRAM = """import json, os, runpy, sys
import p2pfl.cli.node
import p2pfl.course.build, p2pfl.course.hosting.model_run, torch  # slow, so all load them before the course begins
os.chdir(sys.argv[1])
os.dup2(os.open("output", os.O_WRONLY), 1)
os.dup2(1, 2)
print("loaded", flush=True)
sys.argv[1:] = json.loads(input())
runpy.run_module("p2pfl.node", run_name="__main__")
"""


class Site(LoggedHost):
    """A node that starts when it gets its options."""

    def __init__(self, net: Internet, base: Path, seat: int) -> None:
        self.home, self.seat = base / str(seat), seat
        self.home.mkdir()
        (self.home / "slow.py").write_text(SLOW_LOSS)
        (self.home / "output").touch()
        super().__init__(net.python(net.site(seat), "-c", PROGRAM, str(self.home)), self.home / "output")

    def start(self, *options: str) -> None:
        usual = ("--seat", str(self.seat), "--name", f"site-{self.seat}", "--network-key", "../network.key")
        own = ("--code", "./slow.py:loss", "--privacy-ledgers", "ledgers", "--compare-alone", "never", "--unmasked")
        self.process.stdin.write(json.dumps([*options, *usual, *own]) + "\n")
        self.process.stdin.flush()

    def join(self, contact: Site) -> None:
        """Start with the address that another node has printed."""
        contact.wait_for(printed := r"others join with: python -m p2pfl.node --peers (\S+) ")
        self.start("--peers", re.findall(printed, contact.log.read_text())[0])

    def rows(self, name: str) -> list[dict[str, Any]]:
        (file,) = self.home.glob(f"runs/*/{name}")
        return list(map(json.loads, file.read_text().splitlines() if name.endswith("l") else [file.read_text()]))


@pytest.mark.preloaded(*NODE)
def test_a_course_outlives_the_nodes_that_began_it(tmp_path: Path) -> None:
    NetworkKey.generate().save(tmp_path / "network.key")
    (tmp_path / "course.json").write_text(json.dumps(COURSE | {"model": COURSE["model"] | {"loss": "./slow.py:loss"}}))
    with ExitStack() as stack:
        net = Internet(stack)
        sites = [Site(net, tmp_path, seat) for seat in range(SITES)]
        for site in sites:
            site.wait_for("loaded")
        (sites[0].home / "course.json").symlink_to(tmp_path / "course.json")
        sites[0].start("--course", "course.json")
        sites[1].join(sites[0])
        sites[1].wait_for("round 5 has ended")
        for seat in range(2, 8):
            sites[seat].join(sites[seat - 1])
        for site in sites[:8]:
            site.wait_for(r"round (\d\d\d|[6-9]\d) has ended")
        for site in sites[:4]:
            site.process.kill()
        sites[8].join(sites[5])
        sites[9].join(sites[8])
        for site in sites[4:]:
            assert site.process.wait(300) == 0, site.log.read_text()[-3000:]
    reports = [site.rows("report.json")[0] for site in sites[4:]]
    assert len({report["model_hash"] for report in reports}) == 1
    work = [len(site.rows("metrics.jsonl")) for site in sites]
    assert min(work[8:]) > 10, "the last two have trained"
    rounds = round(sum(work) / SITES)
    graph = {"family": "regular", "n": SITES, "parameters": {"degree": 4}}
    fixed = COURSE | {"course": {"name": "dpsgd", "rounds": rounds}, "topology": graph}
    closed = simulate(prepare(from_mapping(fixed)))
    setup = prepare(from_mapping(COURSE))
    ours, theirs = (accuracy(setup, params) for params in (final_model(setup, sites[9].home), closed.params))
    print(f"\nrounds by site {work}; open {ours:.4f}; closed, {rounds} rounds: {theirs:.4f}")
    assert ours >= theirs - 0.02


def final_model(setup: Setup, home: Path) -> Tensor:
    (file,) = home.glob("runs/*/model.safetensors")
    params = np.empty(setup.layout.numel, np.float32)
    setup.layout.write(params, load_file(file))
    return torch.from_numpy(params)


def accuracy(setup: Setup, params: Tensor) -> float:
    x, y = setup.dataset.batch(setup.dataset.test_indices)
    with setup.model.using(params, training=False, seed=0):
        return (setup.model.module(x).argmax(1) == y).float().mean().item()
