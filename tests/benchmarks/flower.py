"""The time of a round of one small Flower app, under Flower's own simulation and under `p2pfl flower simulate`.

    python -m tests.benchmarks.flower [--nodes 10] [--rounds 30]

The app is a logistic regression on the digits, with Flower's FedAvg: all clients train and evaluate in each round. Each
engine runs in a process of its own, and the ServerApp measures the rounds. Both must end with the same model.

The gain is in the overhead, so it shrinks with longer training.
"""

import argparse
import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROJECT = """
[project]
name = "digits"
[tool.flwr.app.components]
serverapp = "tests.benchmarks.flower_app:server"
clientapp = "tests.benchmarks.flower_app:client"
"""
_WITH_RAY = """
import sys
from flwr.simulation import run_simulation
from tests.benchmarks.flower_app import client, server
backend = {
    "client_resources": {"num_cpus": 1, "num_gpus": 0},
    "init_args": dict(
        num_cpus=2, num_gpus=0, include_dashboard=False, log_to_driver=False, object_store_memory=200 * 2**20
    ),
}
run_simulation(server, client, num_supernodes=int(sys.argv[1]), backend_config=backend)
"""


def offline_environment(home: Path) -> dict[str, str]:
    """Prepare `home`, and return the variables with which Flower and Ray contact no other host."""
    # Without this file, Ray asks the metadata services of clouds where it runs, even if it reports no usage.
    (home / "ray_bootstrap_config.yaml").write_text("{}")
    return os.environ | {
        "HOME": str(home),
        "RAY_USAGE_STATS_ENABLED": "0",
        "FLWR_TELEMETRY_ENABLED": "0",
        "FLWR_DISABLE_UPDATE_CHECK": "1",
        "OMP_NUM_THREADS": "1",
        "PYTHONPATH": os.pathsep.join(filter(None, (str(ROOT), os.environ.get("PYTHONPATH")))),
    }


def measure(arguments: list[str], nodes: int, rounds: int) -> tuple[float, float, list[float]]:
    """The median seconds of a round, the seconds of the whole process, and the final model."""
    with tempfile.TemporaryDirectory() as folder:
        home = Path(folder)
        (home / "pyproject.toml").write_text(PROJECT)
        environment = offline_environment(home) | {"BENCHMARK": json.dumps({"nodes": nodes, "rounds": rounds})}
        began = time.perf_counter()
        ended = subprocess.run(
            [sys.executable, *arguments], cwd=home, env=environment, capture_output=True, text=True, check=False
        )
        whole = time.perf_counter() - began
        if ended.returncode:
            sys.exit(ended.stderr)
        found = json.loads((home / "result.json").read_text())
    return statistics.median(found["seconds"][1:]), whole, found["model"]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--nodes", type=int, default=10)
    parser.add_argument("--rounds", type=int, default=30)
    options = parser.parse_args()
    nodes, rounds = options.nodes, options.rounds
    theirs = measure(["-c", _WITH_RAY, str(nodes)], nodes, rounds)
    ours = measure(["-m", "p2pfl", "flower", "simulate", ".", "--nodes", str(nodes)], nodes, rounds)
    print("| engine | a round | the whole command |\n|---|---:|---:|")
    for name, (round, whole, _) in (("Flower, with Ray", theirs), ("`p2pfl flower simulate`", ours)):
        print(f"| {name} | {1000 * round:.0f} ms | {whole:.1f} s |")
    difference = max(abs(one - other) for one, other in zip(ours[2], theirs[2], strict=True))
    print(f"\nA round takes {ours[0] / theirs[0]:.3f} of Flower's time. Weights differ by at most {difference:.1g}.")
    if difference > 1e-9:
        sys.exit("the two engines have not trained the same model")


if __name__ == "__main__":
    main()
