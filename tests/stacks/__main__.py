"""Compares real training stacks among three sites with hand-written FedAvg: `make test-stacks [STACK=NAME]`."""

import importlib
import os
import re
import shutil
import sys
import time
from functools import partial

import torch

from tests.stacks.catalogue import STACKS
from tests.stacks.fedavg import distance, fedavg
from tests.stacks.sites import ROOT, run_sites

MARGIN = 5  # training apart must miss the tolerance by this factor, or a match would show little
ENVIRONMENT = {
    "CUDA_VISIBLE_DEVICES": "",
    "DS_ACCELERATOR": "cpu",
    "HF_HUB_DISABLE_PROGRESS_BARS": "1",
    "HF_HUB_OFFLINE": "1",
    "KERAS_BACKEND": "torch",
    "OMP_NUM_THREADS": "1",
    "YOLO_CONFIG_DIR": str(ROOT / "build"),
    "YOLO_OFFLINE": "1",
    "YOLO_VERBOSE": "false",
}


def check_message(stack, folder):
    outcome = run_sites(stack, stack.options, folder)
    stops = [[line for line in site if "holds its value back" not in line] for site in outcome.messages]  # of others
    lines = [line for site in stops for line in site]
    assert all(re.search(stack.message, line) for line in lines), f"other messages than expected: {lines}"
    assert not outcome.has_finished, "the sites have trained on"
    assert all(len(site) == 1 for site in stops), f"not one stop at each site: {outcome.messages}"
    return lines[0]


def check_match(stack, folder):
    options = stack.options | stack.cure
    outcome = run_sites(stack, options, folder)
    assert not any(outcome.messages), f"unexpected messages: {outcome.messages}"
    assert outcome.has_finished, "a site has failed"
    assert len(outcome.weights) == sum(stack.ranks), "a rank has left no weights"
    assert outcome.updates == {"model update, masked"}, f"the sites have sent {outcome.updates}"
    weights, *others = outcome.weights
    for other in others:
        torch.testing.assert_close(other, weights, rtol=0, atol=0)

    make_site = partial(importlib.import_module(f"tests.stacks.{stack.script}").by_hand, **options)
    first, final = fedavg(make_site)
    _, trained_apart = fedavg(make_site, apart=True)
    measured = distance(weights, first, final)
    apart = distance(trained_apart, first, final)
    result = f"{measured:.1e} from FedAvg; the tolerance is {stack.tolerance}, and training apart gives {apart:.2f}"
    assert measured < stack.tolerance < apart / MARGIN, result
    return result


def passes(name):
    stack = STACKS[name]
    folder = ROOT / "build/stack-runs" / name
    shutil.rmtree(folder, ignore_errors=True)
    began = time.monotonic()
    try:
        if stack.message:
            print(f"{name}: is told: {check_message(stack, folder / 'message')}", flush=True)
        result = check_match(stack, folder / "match")
    except AssertionError as error:
        print(f"{name}: FAILED: {error}; the logs are in {folder}", flush=True)
        return False
    print(f"{name}: {result} ({time.monotonic() - began:.0f} s)", flush=True)
    return True


def main(names):
    if unknown := [name for name in names if name not in STACKS]:
        sys.exit(f"there is no stack {unknown[0]}; choose from {', '.join(STACKS)}")
    os.environ.update(ENVIRONMENT)
    torch.set_num_threads(1)
    names = names or [name for name, stack in STACKS.items() if not stack.has_own_environment]
    if failed := [name for name in names if not passes(name)]:
        sys.exit(f"failed: {', '.join(failed)}")


if __name__ == "__main__":
    main(sys.argv[1:])
