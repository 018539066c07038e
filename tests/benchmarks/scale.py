"""Measures the bytes, the waiting, the memory and the signatures of masked means, and the linking of simulated nodes.

Linux only. `overlap` and `minilm` limit the links in network namespaces, which needs root, iproute2 and nftables.
"""

import argparse
import sys
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial

from tests.benchmarks import large_model, large_steps, plain_nodes
from tests.benchmarks.real_models.workloads import MINILM
from tests.benchmarks.round_cost import Cost, Load, Program, compare, overall, own_loop

Rows = Iterator[tuple[str, str]]


def _rounds(*options: object) -> Program:
    return partial(own_loop, "rounds", sys.executable, options=options)


def _costs(programs: dict[str, Program], load: Load, repeats: int) -> dict[str, Cost]:
    return {name: overall(peers) for name, peers in compare(programs, load, repeats).items()}


def words(options: argparse.Namespace) -> Rows:
    programs = {f"{bits} bits": _rounds("--bits", bits) for bits in (32, 8, 4)}
    if options.hivemind:
        programs["hivemind's 8 bits, without masks"] = partial(
            own_loop, "hivemind", options.hivemind, options=("--bits", 8)
        )
    costs = _costs(programs, Load(options.weights, layers=10), options.repeats)
    for name, cost in costs.items():
        yield f"bits sent for a weight, with {name}", f"{32 * cost.sent:.1f}"
    for name, cost in costs.items():
        yield f"CPU seconds of a round, with {name}", f"{cost.cpu:.2f}, or {cost.cpu / costs['32 bits'].cpu:.2f} times"


def overlap(options: argparse.Namespace) -> Rows:
    load = Load(options.weights // 10, layers=4, mbps=20)
    seconds = _costs({"mean": _rounds()}, load, 1)["mean"].wall
    programs = {"without": _rounds("--training", seconds), "with": _rounds("--training", seconds, "--overlap")}
    for name, cost in _costs(programs, replace(load, rounds=4), options.repeats).items():
        yield f"share of a round in training, {name} overlap", f"{seconds / cost.wall:.0%}"


def minilm(options: argparse.Namespace) -> Rows:
    from huggingface_hub import snapshot_download

    folder = snapshot_download(MINILM, allow_patterns=["config.json", "model.safetensors"])
    programs = {f"{bits} bits": _rounds("--bits", bits, "--pretrained", folder) for bits in (32, 8)}
    costs = _costs(programs, Load(22_713_216, rounds=1, mbps=20), 1)
    for name, cost in costs.items():
        yield f"seconds of a round of MiniLM at 20 Mbit/s, with {name}", f"{cost.wall:.1f}"
    yield "their ratio", f"{costs['32 bits'].wall / costs['8 bits'].wall:.2f}"


def memory(options: argparse.Namespace) -> Rows:
    weights = 10 * options.weights
    yield f"memory at {weights:,} weights, in models", f"{max(large_model.measure(weights).peaks):.2f}"


def signatures(options: argparse.Namespace) -> Rows:
    for members in (16, 32):
        _, step = large_steps.joining_and_step(members)
        yield f"signature checks in a step of {members} members", f"{step.signature_checks / members**2:.1f} n²"


def linking(options: argparse.Namespace) -> Rows:
    plain_nodes.linking_cost("star", 3)  # loads the modules
    for shape, links in (("star", 200), ("ring", 5000)):
        cost = plain_nodes.linking_cost(shape, links)
        yield f"CPU seconds to link a {shape} of {links:,} simulated nodes", f"{cost.cpu_seconds:.1f}"


PARTS: dict[str, Callable[[argparse.Namespace], Rows]] = {
    part.__name__: part for part in (words, overlap, minilm, memory, signatures, linking)
}


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(prog="python -m tests.benchmarks.scale", description=__doc__)
    parser.add_argument("--parts", nargs="+", choices=PARTS, default=list(PARTS))
    parser.add_argument("--weights", type=int, default=10_000_000, help="`overlap` has a tenth, `memory` ten times")
    parser.add_argument("--repeats", type=int, default=3, help="of `words` and `overlap`")
    parser.add_argument("--hivemind", metavar="PYTHON", help="also hivemind's averager, in a Python that has it")
    options = parser.parse_args(arguments)
    print("| four members, unless it says otherwise | |\n|---|---:|")
    for name in options.parts:
        for cells in PARTS[name](options):
            print(f"| {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main()
