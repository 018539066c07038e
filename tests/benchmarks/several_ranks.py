"""Runs examples/several_gpus/finetune.py under torchrun, and exits with 1 unless it is as good as FedAvg by hand.

One site has two FSDP2 ranks, one has two DDP ranks, and the others one process. It downloads the model.

A run has 16 steps, with dropout. Matrix products are computed in `float32`, and rounded to `bfloat16`.
"""

import argparse
import copy
import os
import runpy
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from itertools import pairwise
from pathlib import Path

import torch
from transformers import AutoModelForCausalLM

from tests.end_to_end.process import free_port

SCRIPT = Path(__file__).parents[2] / "examples" / "several_gpus" / "finetune.py"
PRODUCTS = Path(__file__).with_name("bfloat16_products.py")
EXAMPLE = runpy.run_path(str(SCRIPT))
LAYOUTS = [(2, ["--shard"]), (2, []), (1, []), (1, [])]  # ranks and options
MOST_DIFFERENCE = 0.01  # of the losses
HELD_OUT = 64  # passages


class Sites:
    """Each site has a folder, with its text and its output."""

    def __init__(self, folder, texts, arguments, stack):
        self.folders = [folder / f"site{number}" for number in range(len(texts))]
        self.launchers = {}
        self._hosts = [f"127.0.0.1:{free_port()}" for _ in texts]
        self._arguments = arguments
        self._stack = stack
        for number, text in enumerate(texts):
            self.folders[number].mkdir()
            (self.folders[number] / "text").write_text(text, encoding="utf-8")
            self.start(number)

    def start(self, number):
        ranks, options = LAYOUTS[number]
        launch = ["torch.distributed.run", f"--master-port={free_port()}", f"--nproc-per-node={ranks}", PRODUCTS]
        place = ["--peers", *self._hosts, "--listen", self._hosts[number]]
        self.launchers[number] = launcher = subprocess.Popen(
            [sys.executable, "-m", *launch, SCRIPT, "text", *place, *options, *self._arguments],
            cwd=self.folders[number],
            env={**os.environ, "OMP_NUM_THREADS": "1", "PYTHONSAFEPATH": "1"},
            stdout=self._stack.enter_context((self.folders[number] / "log").open("a")),
            stderr=subprocess.STDOUT,
        )
        self._stack.enter_context(launcher)
        self._stack.callback(launcher.terminate)

    def output(self, number):
        return (self.folders[number] / "log").read_text()

    def wait_for(self, number, words, start=0):
        while words not in self.output(number)[start:]:
            if self.launchers[number].poll() is not None:
                raise RuntimeError(f"site {number} has ended before {words!r}:\n{self.output(number)}")
            time.sleep(0.1)

    def kill_a_rank(self, number):
        """The last one, which has no node. Returns once torchrun has ended the others."""
        launcher = self.launchers[number]
        ranks = Path(f"/proc/{launcher.pid}/task/{launcher.pid}/children").read_text().split()
        os.kill(int(ranks[-1]), signal.SIGKILL)
        launcher.wait()

    def models(self):
        """The saved model of each site, once all have ended."""
        while None in (codes := [launcher.poll() for launcher in self.launchers.values()]) and not any(codes):
            time.sleep(0.1)
        for number, code in enumerate(codes):
            if code:
                raise RuntimeError(f"site {number} has failed:\n{self.output(number)}")
        return [loaded(folder / "model") for folder in self.folders]


def loaded(name):
    return AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)


def by_hand(name, texts, rounds):
    """FedAvg in float32, in one process. Each site keeps its optimizer."""
    data = [EXAMPLE["passages"](text, name) for text in texts]
    common = loaded(name).train()
    models = [copy.deepcopy(common) for _ in texts]
    optimizers = [torch.optim.AdamW(model.parameters(), lr=EXAMPLE["RATE"]) for model in models]
    for number in range(rounds):
        for model, optimizer, own in zip(models, optimizers, data, strict=True):
            model.load_state_dict(common.state_dict())
            for batch in EXAMPLE["batches"](own, number):
                optimizer.zero_grad()
                model(batch, labels=batch).loss.backward()
                optimizer.step()
        for mean, *tensors in zip(common.parameters(), *(model.parameters() for model in models), strict=True):
            total = sum(len(own) * tensor.detach() for own, tensor in zip(data, tensors, strict=True))
            mean.detach().copy_(total / sum(map(len, data)))
    return common


def loss_of(model, held_out):
    with torch.no_grad():
        return sum(model.eval()(batch, labels=batch).loss.item() * len(batch) for batch in held_out.split(8)) / len(
            held_out
        )


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.several_ranks", description=__doc__)
    parser.add_argument("text", type=Path, help="a long text; the sites get unequal parts, and its end is kept back")
    parser.add_argument("--model", default="distilbert/distilgpt2")
    parser.add_argument("--rounds", type=int, default=4)
    parser.add_argument("--kill", action="store_true", help="add a fourth site, kill an FSDP2 rank, and start it again")
    options = parser.parse_args(arguments)
    text = options.text.read_text(encoding="utf-8")
    ends = [len(text) * tenths // 10 for tenths in (0, 4, 7, 8, 9)]
    texts = [text[start:stop] for start, stop in pairwise(ends)][: 3 + options.kill]
    held_out = EXAMPLE["passages"](text[ends[-1] :], options.model)[:HELD_OUT]
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        sites = Sites(Path(folder), texts, ["--model", options.model, "--rounds", str(options.rounds)], stack)
        if options.kill:
            sites.wait_for(0, "has 4 sites")
            sites.kill_a_rank(0)
            sites.wait_for(2, "has 3 sites", start=len(sites.output(2)))
            sites.start(0)
        first, *others = sites.models()
        counts = [int(line.split()[-2]) for line in sites.output(2).splitlines() if line.endswith(" sites")]
    found = loss_of(first, held_out)
    is_one = all(
        all(map(torch.equal, first.state_dict().values(), other.state_dict().values(), strict=True)) for other in others
    )
    before = loss_of(loaded(options.model), held_out)
    print(f"sites in each round: {counts}; all have one model: {is_one}; loss {before:.4f} before, {found:.4f} after")
    if options.kill:
        return int(not (is_one and 3 in counts[counts.index(4) :] and counts[-1] == 4))
    expected = loss_of(by_hand(options.model, texts, options.rounds), held_out)
    print(f"by hand, in float32: {expected:.4f}; difference {found / expected - 1:+.2%}")
    return int(not is_one or abs(found / expected - 1) > MOST_DIFFERENCE)


if __name__ == "__main__":
    sys.exit(main())
