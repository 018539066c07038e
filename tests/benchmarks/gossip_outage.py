"""Six processes gossip from their own training loops. One is cut off for half a minute, and one is killed and restarts.

python -m tests.benchmarks.gossip_outage    # needs root, ip and nft; about eight minutes

It prints the final models of an undisturbed run, and of one for each kind of cut. It exits with 1 unless each run ends
with one model, at most two points below the undisturbed one.

The processes run `dpsgd` on a ring. The one that is cut off is the only site with nines. If the router silently drops
packets, all sites wait about 30 s before they notice.
"""

import argparse
import ctypes
import hashlib
import importlib
import json
import multiprocessing
import os
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path

import torch
from sklearn.datasets import load_digits
from torch import nn

import p2pfl
from tests.networks.internet import Internet

SITES, ROUNDS = 6, 120
CUT_SITE, CUT_ROUND, CUT_SECONDS = 5, 20, 30
KILLED_SITE, KILLED_ROUND, DOWN_SECONDS = 2, 60, 5
SHARES = (0.34, 0.26, 0.18, 0.12, 0.07, 0.03)  # of the digits 0 to 8; only the last site has nines
SECONDS_A_ROW = 0.002  # the sleep that stands for a larger model
TRAINING_ROWS = 1300
COURSE = f"""
[course]
name = "dpsgd"
finish = "agree"

[topology]
family = "ring"
n = {SITES}
"""
ADDRESSES = [f"198.18.{site}.2:7700" for site in range(SITES)]
CUTS = {  # what the router does with the small site's packets
    "undisturbed": "",
    "silent": "drop",
    "reset": "meta l4proto tcp reject with tcp reset",
}


def rows_of(site):
    """The training rows of a site, and the test rows."""
    images, digits = load_digits(return_X_y=True)
    order = torch.randperm(len(digits), generator=torch.Generator().manual_seed(0))
    x, y = torch.tensor(images / 16, dtype=torch.float32)[order], torch.tensor(digits)[order]
    training = torch.arange(TRAINING_ROWS)
    nines, others = training[y[training] == 9], training[y[training] != 9]
    bounds = (torch.tensor(SHARES).cumsum(0) * len(others)).long()
    own = others.tensor_split(bounds[:-1])[site]
    if site == CUT_SITE:
        own = torch.cat([own, nines[:60]])
    return x[own], y[own], x[TRAINING_ROWS:], y[TRAINING_ROWS:]


def run_site(site):
    """A user's script. It writes the number of each round to `rounds`, and the result to `result.json`."""
    x, y, x_test, y_test = rows_of(site)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(64, 32), nn.BatchNorm1d(32), nn.ReLU(), nn.Linear(32, 10))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = {"course": "../course.toml", "network_key": "../network.key", "listen": ADDRESSES[site]}
    torch.manual_seed(1 + site)
    with p2pfl.Group(peers=ADDRESSES, masked=False, folder="state", **options) as group:
        for round in group.rounds(model, ROUNDS):
            with Path("rounds").open("a", encoding="utf-8") as file:
                file.write(f"{round.number + 1}\n")
            model.train()
            for _ in range(8):
                batch = torch.randint(len(y), (32,))
                optimizer.zero_grad()
                nn.functional.cross_entropy(model(x[batch]), y[batch]).backward()
                optimizer.step()
            time.sleep(SECONDS_A_ROW * len(y))
            round.average()
    right = (model.eval()(x_test).argmax(1) == y_test).float()
    floats = b"".join(each.numpy().tobytes() for each in model.state_dict().values() if each.is_floating_point())
    result = {
        "model": hashlib.sha256(floats).hexdigest(),
        "accuracy": right.mean().item(),
        "nines": right[y_test == 9].mean().item(),
    }
    Path("result.json").write_text(json.dumps(result), "utf-8")


def run_on_host(site, namespace, home):
    """Run the script of a site in a network namespace and a folder, with its output in the file `log`."""
    if ctypes.CDLL(None, use_errno=True).setns(os.open(f"/run/netns/{namespace}", os.O_RDONLY), 0):
        raise OSError(ctypes.get_errno(), f"cannot enter the namespace {namespace}")
    os.chdir(home)
    os.environ["HOME"] = str(home)
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND, 0o600)
    os.dup2(log, 1)
    os.dup2(log, 2)
    torch.set_num_threads(1)
    run_site(site)


class Hosts:
    """Six hosts, each with a network namespace and a folder. `stack` ends and removes them."""

    def __init__(self, stack, folder):
        self._stack, self._folder, self._internet = stack, folder, Internet(stack)
        folder.mkdir()
        (folder / "course.toml").write_text(COURSE, "utf-8")
        subprocess.run([sys.executable, "-m", "p2pfl", "key", folder / "network.key"], check=True, capture_output=True)
        self.processes = {}
        for site in range(SITES):
            self._internet.site(site)
            (folder / str(site)).mkdir()
            self.start(site)

    def start(self, site):
        """Fork the script of a site, which spares it loading torch."""
        namespace = self._internet.inside(f"site{site}")[-1]
        process = multiprocessing.get_context("fork").Process(
            target=run_on_host, args=(site, namespace, self._folder / str(site))
        )
        process.start()
        self.processes[site] = process
        self._stack.callback(process.join)
        self._stack.callback(process.kill)

    def round(self, site):
        """The last round that a site has begun. Raises RuntimeError if any site has failed."""
        for other, process in self.processes.items():
            if process.exitcode:
                raise RuntimeError((self._folder / str(other) / "log").read_text("utf-8")[-2000:])
        path = self._folder / str(site) / "rounds"
        return int(["0", *path.read_text("utf-8").split()][-1]) if path.exists() else 0

    def await_round(self, site, round):
        while self.round(site) < round:
            time.sleep(0.1)

    def cut_off(self, site, seconds, rule):
        """Apply a rule of nftables to all packets of a site for a while."""
        for direction in ("iifname", "oifname"):
            self._internet.rule("core", "filter", "forward", f"{direction} site{site} {rule}")
        time.sleep(seconds)
        self._internet.run("core", "nft flush ruleset")

    def restart(self, site):
        self.processes[site].kill()
        self.processes[site].join()
        time.sleep(DOWN_SECONDS)
        self.start(site)

    def results(self):
        while any(process.is_alive() for process in self.processes.values()):
            self.round(0)
            time.sleep(0.2)
        self.round(0)
        return [json.loads((self._folder / str(site) / "result.json").read_text("utf-8")) for site in range(SITES)]


def measured(folder, rule):
    """Print the row of one run. Returns its number of different models, and its lowest accuracy."""
    back = ""
    with ExitStack() as stack:
        hosts = Hosts(stack, folder)
        if rule:
            hosts.await_round(CUT_SITE, CUT_ROUND)
            hosts.cut_off(CUT_SITE, CUT_SECONDS, rule)
            back = f"{hosts.round(CUT_SITE)} and {hosts.round(0)}"
            hosts.await_round(KILLED_SITE, KILLED_ROUND)
            hosts.restart(KILLED_SITE)
        results = hosts.results()
    models = len({result["model"] for result in results})
    accuracy, nines = (min(result[name] for result in results) for name in ("accuracy", "nines"))
    print(f"| {folder.name} | {models} | {accuracy:.3f} | {nines:.2f} | {back} |", flush=True)
    return models, accuracy


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--keep", type=Path, help="an empty folder in which the sites' files stay")
    parser.add_argument("--runs", nargs="+", choices=list(CUTS), default=list(CUTS), help="only these runs")
    options = parser.parse_args()
    for name in (
        "torch._dynamo",
        "p2pfl.script.course_backend.site.entry",
        "p2pfl.algorithms.gossip.dpsgd",
    ):  # for all sites
        importlib.import_module(name)
    print("| run | final models | accuracy | nines found | rounds of the small site and a neighbour after the cut |")
    print("|---|---|---|---|---|", flush=True)
    with tempfile.TemporaryDirectory() as name:
        folder = (options.keep or Path(name)).resolve()
        found = {run: measured(folder / run, CUTS[run]) for run in options.runs}
    _, calm = found.get("undisturbed", (1, 0.0))
    return int(any(models > 1 or accuracy < calm - 0.02 for models, accuracy in found.values()))


if __name__ == "__main__":
    sys.exit(main())
