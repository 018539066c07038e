"""Measures simulated open courses of degree 6: accuracy under turnover, and the cost per node as they grow.

python -m tests.benchmarks.open_course turnover    # 1,000 nodes, beside a fixed regular graph
python -m tests.benchmarks.open_course growth      # 1,000 and 10,000 nodes

`turnover` runs 50 rounds, and also splits the network for five of them. The open course sends twice as many messages as
the fixed graph, and mixes more slowly in its first rounds. The nodes have a logistic model.

tests/networks/test_open_course.py has real processes, which join one after the other. It compares their agreed model
with a simulated closed course that has as much training, on only 359 digits.
"""

import argparse
import multiprocessing
import resource
from concurrent.futures import ProcessPoolExecutor

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.learn.arithmetic import make_reproducible


def tables(n, rounds, *, fixed=False, **more):
    return {
        "course": {"name": "dpsgd", "rounds": rounds, "evaluate_every": rounds},
        "topology": {"n": n, **({"family": "regular", "parameters": {"degree": 6}} if fixed else {"open": True})},
        "partition": {"scheme": "bootstrap", "examples_per_client": 8},
        "model": {"name": "logistic"},
        "train": {"lr": 0.5},
        **more,
    }


def peak_kib():
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss


def measured(course):
    """One row of the table. A tiny run comes first, so that imports and first calls do not count as memory."""
    make_reproducible()
    simulate(prepare(from_mapping(tables(8, 2))))
    setup, before = prepare(from_mapping(course)), peak_kib()
    outcome = simulate(setup)
    n, last = setup.topology.n, outcome.rounds[-1].metrics
    gap = f"{last['spectral_gap']:.2f}" if "spectral_gap" in last else ""
    cost = f"{outcome.packets / n / len(outcome.rounds):.1f} | {(peak_kib() - before) / n:.0f}"
    return f"{n:,} | {len(outcome.rounds)} | {last['accuracy']:.3f} | {last['accuracy_min']:.3f} | {gap} | {cost}"


STUDIES = {
    "turnover": {
        "fixed regular graph": tables(1000, 50, fixed=True),
        "open, half replaced, split for 5 rounds": tables(1000, 50, availability={"replaced": 0.5, "split": 0.1}),
    },
    "growth": {"open, small": tables(1000, 16), "open, large": tables(10_000, 16)},
}


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("study", choices=list(STUDIES))
    study = STUDIES[parser.parse_args().study]
    print("| course | nodes | rounds | accuracy | worst node | `spectral_gap` | messages | KiB |")
    for name, course in study.items():
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
            print(f"| {name} | {pool.submit(measured, course).result()} |", flush=True)


if __name__ == "__main__":
    main()
