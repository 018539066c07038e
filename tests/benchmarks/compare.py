"""Whether algorithms deliver what their papers promise: `python -m tests.benchmarks.compare [drift ring ...]`.

The course files of a folder in examples/compare/ are simulated over seeds. What is told is the first round, or the
first virtual second, at which the test accuracy reached a target, or else how the last round ended. The files of a
folder differ in the algorithm, and in the learning rates that were found best for it on other seeds (11, 12, 13). The
tables are Markdown, as in the README there.
"""

import argparse
import math
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from statistics import median

import torch

from p2pfl.course.build import prepare
from p2pfl.course.config import load_config
from p2pfl.course.simulation.run import simulate
from p2pfl.sim.report import Round

FOLDER = Path(__file__).parents[2] / "examples/compare"


@dataclass(frozen=True, slots=True)
class Study:
    """Course files that are compared. The first, or as many as are `baselines`, are what the others are measured by."""

    courses: tuple[str, ...]
    targets: tuple[float, ...] = ()
    unit: str = "rounds"
    ends: tuple[str, ...] = ()
    """What is told of the last round: metrics, or MB, the bytes that all have sent."""
    baselines: int = 1
    folder: str = ""
    """Where the files are; empty: in a folder of the study's name."""


_OF_CLIENTS = ("client_accuracy_mean", "client_accuracy_bottom_decile")
_PERSONAL = (
    "ditto", "pfedme", "apfl", "fedrep", "finetune", "perfedavg", "fedbabu", "fedper", "lgfedavg", "fedproto",
)  # fmt: skip


STUDIES = {
    "drift": Study(("fedavg", "scaffold", "feddyn", "fedopt", "fednova"), (0.9, 0.93)),
    "unequal": Study(("fedavg", "fednova"), ends=("accuracy",)),
    "ring": Study(("dpsgd", "d2", "gradtrack", "qgm"), (0.8, 0.9)),
    "tree": Study(("dpsgd", "relaysgd"), (0.8, 0.85)),
    "stragglers": Study(("fedavg", "deadline", "timeup", "fedbuff"), (0.9, 0.93), "virtual seconds"),
    "alike": Study(("fedavg", "fedasync"), (0.9, 0.93), "virtual seconds"),
    "personal": Study(("fedavg", "local", *_PERSONAL), ends=_OF_CLIENTS, baselines=2),
    "heads": Study(("fedavg", "local", "fedrep"), ends=_OF_CLIENTS, baselines=2),
    "scaled": Study(("fedavg", "local", "fedbn"), ends=_OF_CLIENTS, baselines=2),
    "turned": Study(("fedavg", "local", "fedem", "ifca"), ends=_OF_CLIENTS, baselines=2),
    "frugal": Study(("dpsgd", "choco"), ends=("accuracy", "MB"), folder="ring"),
}


def played(study: str, course: str, seed: int, rounds: int = 0) -> list[Round]:
    """The rounds of a course with another seed; `rounds`: at most so many, in place of those that its file has."""
    config = load_config(FOLDER / (STUDIES[study].folder or study) / f"{course}.toml")
    if rounds:
        config = replace(config, course=replace(config.course, rounds=rounds))
    return simulate(prepare(replace(config, seed=seed))).rounds


def cost(rounds: Sequence[Round], target: float, unit: str) -> float:
    """What it took to reach an accuracy; infinity: it was not reached.

    >>> cost([Round(1, 3.0, 0, 1, {"accuracy": 0.6}), Round(2, 6.0, 0, 1, {"accuracy": 0.85})], 0.7, "virtual seconds")
    6.0
    """
    first = next((done for done in rounds if done.metrics.get("accuracy", 0.0) >= target), None)
    if first is None:
        return math.inf
    return float(first.round) if unit == "rounds" else first.virtual_seconds


def ended(rounds: Sequence[Round], metric: str) -> float:
    """What the last round told."""
    return rounds[-1].bytes / 1e6 if metric == "MB" else rounds[-1].metrics[metric]


def row(course: str, found: Sequence[float], least: float) -> str:
    """A line of a table: what each seed took, the median, and that as a share of the first course's."""
    middle = median(found)
    share = "" if math.isinf(least) or math.isinf(middle) else f"{middle / least:.2f}"
    return f"| {course} | {' | '.join(map(_shown, [*found, middle]))} | {share} |"


def standing(course: str, found: Sequence[float], best: float) -> str:
    """A line of a table: how it ended with each seed, the median, and how far that is above the best baseline's."""
    middle = median(found)
    return f"| {course} | {' | '.join(f'{value:.3f}' for value in [*found, middle])} | {middle - best:+.3f} |"


def _head(title: str, seeds: Sequence[int], last: str) -> str:
    heads = " | ".join(f"seed {seed}" for seed in seeds)
    return f"\n| {title} | {heads} | median | {last} |\n|---|{'---:|' * (len(seeds) + 2)}"


def _shown(value: float) -> str:
    return "never" if math.isinf(value) else f"{value:.4g}" if value.is_integer() else f"{value:.1f}"


def compare(name: str, seeds: Sequence[int]) -> None:
    """Print the tables of a study, one for each target or metric."""
    study = STUDIES[name]
    runs = {course: [played(name, course, seed) for seed in seeds] for course in study.courses}
    for target in study.targets:
        print(_head(f"{name}: {study.unit} to {target:.0%}", seeds, "share"))
        found = {course: [cost(rounds, target, study.unit) for rounds in runs[course]] for course in study.courses}
        for course, costs in found.items():
            print(row(course, costs, median(found[study.courses[0]])), flush=True)
    for metric in study.ends:
        print(_head(f"{name}: {metric}", seeds, "ahead"))
        found = {course: [ended(rounds, metric) for rounds in runs[course]] for course in study.courses}
        best = max(median(found[course]) for course in study.courses[: study.baselines])
        for course, values in found.items():
            print(standing(course, values, best), flush=True)


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser("python -m tests.benchmarks.compare", description=__doc__)
    parser.add_argument("studies", nargs="*", default=list(STUDIES), help=f"of {', '.join(STUDIES)}; default all")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4, 5, 6, 7, 8])
    options = parser.parse_args(arguments)
    torch.set_num_threads(1)
    for name in options.studies:
        compare(name, options.seeds)


if __name__ == "__main__":
    main()
