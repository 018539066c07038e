"""Runs a stack at three sites on 127.0.0.1, with a process for each rank."""

import json
import os
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

from safetensors.torch import load_file

from tests.end_to_end.process import free_port

ROOT = Path(__file__).parents[2]
TIMEOUT = 400  # seconds; it only ends what hangs


@dataclass(frozen=True)
class Outcome:
    has_finished: bool
    weights: list[dict]
    """Those of each rank, if all have finished."""
    messages: list[list[str]]
    """The warnings and errors of p2pfl at each site."""
    updates: set[str]
    """The kinds of updates that have left the sites."""


def start_rank(arguments, folder, rank, ranks, port):
    """Set the variables that torchrun would, which saves a process for each site."""
    variables = {"RANK": rank, "LOCAL_RANK": rank, "WORLD_SIZE": ranks, "LOCAL_WORLD_SIZE": ranks}
    variables |= {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": port, "PYTHONPATH": ROOT}
    environment = os.environ | {name: str(value) for name, value in variables.items()}
    command = [sys.executable, "-m", "tests.stacks.rank", json.dumps(arguments)]
    with (folder / f"{rank}.log").open("w") as log:
        return subprocess.Popen(command, cwd=folder, env=environment, stdout=log, stderr=log)


def all_succeed(processes):
    """Wait for all, or for the first that fails, since the others would wait for its return."""
    deadline = time.monotonic() + TIMEOUT
    while True:
        codes = [each.poll() for each in processes]
        if any(codes) or None not in codes:
            return not any(codes)
        assert time.monotonic() < deadline, f"the sites have not ended within {TIMEOUT} seconds"
        time.sleep(0.1)


def messages_in(folder):
    return [line for file in sorted(folder.glob("*.messages")) for line in file.read_text("utf-8").splitlines()]


def sent_updates(folder):
    lines = [line for file in folder.glob("*/state/sent.jsonl") for line in file.read_text("utf-8").splitlines()]
    kinds = {json.loads(line)["what"] for line in lines}
    return {kind for kind in kinds if kind.startswith("model update")}


def run_sites(stack, options, folder):
    ports = [free_port() for _ in range(2 * len(stack.ranks))]
    hosts = [f"127.0.0.1:{ports.pop()}" for _ in stack.ranks]
    folders = [folder / f"site-{site}" for site in range(len(hosts))]
    processes = []
    try:
        for site, ranks in enumerate(stack.ranks):
            folders[site].mkdir(parents=True)
            arguments = {"script": stack.script, "options": options, "site": site, "hosts": hosts}
            for rank in range(ranks):
                processes.append(start_rank(arguments, folders[site], rank, ranks, ports[site]))
        has_finished = all_succeed(processes)
        messages = [messages_in(each) for each in folders]
    finally:
        for process in processes:
            process.kill()
            process.wait()
    files = sorted(folder.glob("site-*/*.safetensors")) if has_finished else []
    return Outcome(has_finished, [load_file(file) for file in files], messages, sent_updates(folder))
