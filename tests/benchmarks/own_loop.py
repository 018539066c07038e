"""Measures what `p2pfl.sweep` costs beside a plain torch loop, for the table of docs/tutorials/paper.md.

Both run the page's training functions for FedAvg, MOON and FedDyn, and test the global model after each round. They
take turns for each method and seed, on one thread, and the cost is the CPU time of the process. The plain loop gets the
clients, their examples and seeds, and the first weights for free, from a simulation in which nobody trains.

First, 1,000 clients all train a LeNet with MOON, so that each keeps a `state_dict`, and the peak memory is read.
"""

import argparse
import copy
import logging
import re
import resource
import statistics
import sys
import time
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from torch.nn import functional

import p2pfl

PAGE = Path(__file__).parents[2] / "docs/tutorials/paper.md"
MINE: dict[str, Any] = {"__name__": "mine"}
exec(re.findall(r"```python\n(.*?)```", PAGE.read_text("utf-8"), re.DOTALL)[0], MINE)
ALPHA = 0.01  # of FedDyn, as by default
METHODS = {
    "fedavg": {"train.function": MINE["plain"]},
    "moon": {"train.function": MINE["moon"]},
    "feddyn": {"train.function": MINE["plain"], "course.name": "feddyn", "course.alpha": ALPHA},
}
Weights = dict[str, Tensor]


class LeNet(MINE["Net"]):
    """44,426 weights, for images of 28 x 28."""

    def __init__(self) -> None:
        super().__init__()
        first = nn.Conv2d(1, 6, 5), nn.ReLU(), nn.MaxPool2d(2)
        second = nn.Conv2d(6, 16, 5), nn.ReLU(), nn.MaxPool2d(2)
        dense = nn.Flatten(), nn.Linear(256, 120), nn.ReLU(), nn.Linear(120, 84), nn.ReLU()
        self.body = nn.Sequential(*first, *second, *dense)
        self.head = nn.Linear(84, 10)


def arguments_of(model: type[nn.Module], rounds: int, clients: int = 100, fraction: float = 0.1) -> dict[str, Any]:
    """The page's experiment, as arguments of `simulate` and `sweep`."""
    torch.manual_seed(0)
    x, y = MINE["load"]()
    if model is LeNet:
        x = functional.interpolate(x.view(-1, 1, 4, 8), size=(28, 28))
    course = {
        "course": {"name": "fedavg", "rounds": rounds, "fraction": fraction},
        "topology": {"n": clients + 1},
        "partition": {"scheme": "dirichlet", "alpha": 0.5},
        "data": {"standardise": False},
        "model": {"scores": 1},
    }
    return {"course": course, "model": model, "data": ((x[:8000], y[:8000]), (x[8000:], y[8000:]))}


class Turn(NamedTuple):
    client: int
    x: Tensor
    y: Tensor
    seed: int


@dataclass
class Plan:
    """The random draws of one seed."""

    first: Weights = field(default_factory=dict)
    cohorts: dict[int, list[Turn]] = field(default_factory=lambda: defaultdict(list))

    def backwards(self) -> Plan:
        """The same trainings, with each round's clients in reverse order. That changes only the rounding of a mean."""
        return Plan(self.first, {round: cohort[::-1] for round, cohort in self.cohorts.items()})


def planned(arguments: dict[str, Any], seed: int) -> Plan:
    plan = Plan()

    def record(module: nn.Module, x: Tensor, y: Tensor, shard: Any, seed: int, round: int) -> None:
        plan.first = plan.first or copy.deepcopy(module.state_dict())
        plan.cohorts[round].append(Turn(int(shard.indices[0]), x, y, seed))  # no two clients share an example

    p2pfl.simulate(**arguments, settings={"train.function": record, "seed": seed})
    return plan


def _regularise(received: Tensor, gradient: Tensor, weight: Tensor) -> None:
    weight.grad.add_(weight.detach() - received, alpha=ALPHA).sub_(gradient)


def _train_feddyn(module: nn.Module, turn: Turn, received: Weights, gradients: Weights) -> None:
    hooks = []
    for name, weight in module.named_parameters():
        if name not in gradients:
            gradients[name] = torch.zeros_like(weight)
        hooks.append(weight.register_post_accumulate_grad_hook(partial(_regularise, received[name], gradients[name])))
    MINE["plain"](module, turn.x, turn.y)
    for hook in hooks:
        hook.remove()
    for name, weight in module.named_parameters():
        gradients[name].sub_(weight.detach() - received[name], alpha=ALPHA)


def plain_loop(method: str, plan: Plan, arguments: dict[str, Any]) -> tuple[Weights, list[float]]:
    """The last weights and each round's accuracy, without p2pfl."""
    module, weights = arguments["model"](), plan.first
    clients = arguments["course"]["topology"]["n"] - 1
    test_x, test_y = arguments["data"][1]
    states: dict[int, dict[str, Any]] = defaultdict(dict)
    correction = {name: torch.zeros_like(each) for name, each in weights.items()}  # FedDyn's h, divided by -alpha
    accuracies = []
    for cohort in plan.cohorts.values():
        mean = {name: torch.zeros_like(each) for name, each in weights.items()}
        examples = sum(len(turn.y) for turn in cohort)
        for turn in cohort:
            module.load_state_dict(weights)
            torch.default_generator.manual_seed(turn.seed)
            state = states[turn.client]
            if method == "feddyn":
                _train_feddyn(module, turn, weights, state)
            elif method == "moon":
                MINE["moon"](module, turn.x, turn.y, state)
                state["previous"] = {name: each.clone() for name, each in state["previous"].items()}
            else:
                MINE["plain"](module, turn.x, turn.y)
            share = 1 / len(cohort) if method == "feddyn" else len(turn.y) / examples
            for name, each in module.state_dict().items():
                mean[name].add_(each, alpha=share)
        if method == "feddyn":
            for name, each in mean.items():
                correction[name].add_(each - weights[name], alpha=len(cohort) / clients)
                each.add_(correction[name])
        weights = mean
        module.load_state_dict(weights)
        with torch.no_grad():
            scores = torch.cat([module(batch)[1] for batch in test_x.split(256)])
        accuracies.append((scores.argmax(1) == test_y).float().mean().item())
    return weights, accuracies


def _largest_difference(found: Weights, expected: Weights) -> float:
    distances = torch.cat([(found[name] - each).flatten() for name, each in expected.items()])
    return distances.abs().nan_to_num(torch.inf).max().item()


def rounding(arguments: dict[str, Any], seeds: Iterable[int]) -> list[float]:
    """For each run, how far the plain loop ends from itself if it adds the updates in another order."""
    differences = []
    for seed in seeds:
        plan = planned(arguments, seed)
        for method in METHODS:
            expected, _ = plain_loop(method, plan, arguments)
            found, _ = plain_loop(method, plan.backwards(), arguments)
            differences.append(_largest_difference(found, expected))
    return differences


def _spread(differences: list[float]) -> str:
    return f"by {statistics.median(differences):.0e} in the median run, and at most by {max(differences):.0e}"


def compare(arguments: dict[str, Any], seeds: Iterable[int]) -> tuple[float, float, list[float]]:
    """The CPU seconds of the plain loop and of p2pfl, and each run's largest difference between their weights."""
    plain = swept = 0.0
    differences = []
    for seed in seeds:
        plan = planned(arguments, seed)
        for method, settings in METHODS.items():
            start = time.process_time()
            expected, _ = plain_loop(method, plan, arguments)
            middle = time.process_time()
            runs = p2pfl.sweep(**arguments, algorithms={method: settings}, seeds=[seed])
            swept += time.process_time() - middle
            plain += middle - start
            found = runs.outcomes[method][seed].module().state_dict()
            differences.append(_largest_difference(found, expected))
    return plain, swept, differences


def main() -> None:
    argparse.ArgumentParser("python -m tests.benchmarks.own_loop", description=__doc__).parse_args()
    logging.getLogger("p2pfl.app").setLevel("ERROR")
    torch.set_num_threads(1)
    p2pfl.simulate(**arguments_of(LeNet, 2, 1000, 1.0), settings=METHODS["moon"] | {"partition.alpha": 0.1})
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss * (1 if sys.platform == "darwin" else 1024)
    print(f"1,000 clients with state: {peak / 1e6:.0f} MB at the peak (target: below 1,000)", flush=True)
    for model, rounds, epochs in ((MINE["Net"], 20, 1), (LeNet, 10, 1), (LeNet, 3, 5)):
        MINE["EPOCHS"] = epochs
        arguments = arguments_of(model, rounds)
        plain, swept, differences = compare(arguments, range(3))
        print(f"{model.__name__}, {rounds} rounds, {epochs} local epochs:")
        print(f"  plain loop {plain:.1f} s, p2pfl {swept:.1f} s, {swept / plain:.2f} times (target: at most 1.1)")
        print(f"  weights differ {_spread(differences)}")
        print(f"  in another order, the plain loop's own differ {_spread(rounding(arguments, range(3)))}", flush=True)


if __name__ == "__main__":
    main()
