"""Compares all algorithms, each with its defaults alone: `python -m tests.benchmarks.by_name [NAMES]`.

All learn the digits, dealt by Dirichlet(0.1), with their default topology and settings. Fair means here: the same
model, the same table [train], and 30 rounds in which every node trains once. Where a round is less than that, as with
fedasync, there are as many rounds as it takes to train on as many examples. Algorithms that train several models do
more in a round; the column `work` says how much, in floating-point operations over those of the baseline. Differences
are medians over the seeds of the difference to the baseline with the same seed.

One common model is judged on the test part, at the server or at the nodes. Personalised algorithms are judged by the
accuracy of each client's own model on its share of the test part, which has its own proportions of classes; so is their
baseline. Vertical ones learn the columns of other data, against the same model where all columns are in one place.

What has been played is kept in runs/by_name.jsonl, and is not played again unless the code changes. A run has one core.

Some algorithms are behind because they are made for something else. `entropysgd` and `fedswa` help once training has
settled, `fednova` if clients take different numbers of steps, and `fedasync` if their data are similar. `qfedavg`
trades accuracy for fairness. `powergossip` matches `dpsgd` with `course.rank = 4`, and `gossip-learning` does so with
equal traffic.
"""

import argparse
import hashlib
import json
import os
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ProcessPoolExecutor, as_completed
from dataclasses import asdict, dataclass, field
from multiprocessing import get_context
from pathlib import Path
from statistics import median
from typing import Any

import torch

from p2pfl.course.build import prepare
from p2pfl.course.catalogue import ALGORITHMS as KNOWN
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import P2pflError

ROOT = Path(__file__).parents[2]
KEPT = ROOT / "runs/by_name.jsonl"

# Those that train a classifier; tests/benchmarks/contrastive.py measures fedgc.
ALGORITHMS = {name: each for name, each in KNOWN.items() if each.has_model and name not in ("fedgc", "fedsage")}
Tables = Mapping[str, Mapping[str, Any]]

SKEWED: Tables = {"partition": {"scheme": "dirichlet", "alpha": 0.1}}
AMONG_PEERS: Tables = {
    **SKEWED,
    "course": {"coordinator": "elect", "server_trains": True, "privacy": "secagg+consistency"},
    "topology": {"n": 8},  # as many as a server has clients
}
ALSO_AMONG_PEERS = ("fedopt", "fedavgm")
OWN_TESTS: Tables = {"partition": {"scheme": "dirichlet", "alpha": 0.1, "consistent": True}}
NORMALISED: Tables = {
    "partition": {"scheme": "dirichlet", "alpha": 0.1, "consistent": True, "min_examples": 2},
    "model": {"name": f"{ROOT / 'examples/compare/normalised.py'}:Normalised"},
    "train": {"drop_last": True},
}
TUMOURS: Tables = {"data": {"source": "breast-cancer", "standardise": True}, "model": {"name": "logistic"}}
COLUMNS: Tables = {
    "data": {"source": "breast-cancer", "standardise": True},
    "partition": {"scheme": "columns"},
    "course": {"key_bits": 512, "insecure_keys": True},  # which changes no model, and takes minutes less
}


@dataclass(frozen=True, slots=True)
class Group:
    """Algorithms with one baseline. `metric`: of the last round."""

    title: str
    baseline: str
    metric: str
    tables: Tables
    as_baseline: Tables = field(default_factory=dict)
    """The tables of the baseline, if they are others."""


GROUPS = {
    "server": Group("One model, with a server", "fedavg", "accuracy", SKEWED),
    "peers": Group("One model, among masked peers", "fedavg", "accuracy", AMONG_PEERS),
    "gossip": Group("One model, in gossip", "dpsgd", "accuracy", SKEWED),
    "personal": Group(
        "A model for each client",
        "fedavg",
        "client_accuracy",
        OWN_TESTS,
        {**OWN_TESTS, "course": {"evaluate": "clients"}},
    ),
    "normalised": Group(
        "The same, with batch normalisation",
        "fedavg",
        "client_accuracy",
        NORMALISED,
        {**NORMALISED, "course": {"evaluate": "clients"}},
    ),
    "neighbours": Group(
        "A model for each node, in gossip",
        "dpsgd",
        "client_accuracy",
        {**OWN_TESTS, "course": {"evaluate": "clients"}},
    ),
    "vertical": Group("Parties with other columns of the same people", "pooled", "accuracy", COLUMNS, TUMOURS),
}

ROUNDS = {"fedasync": 240, "fedbuff": 80, "plexus": 68, "teleportation": 68, "pens": 30}
"""So many in place of the default, for as much training as the baseline has."""


@dataclass(frozen=True, slots=True)
class Played:
    """The result of a run. `failed`: the reason why there is none; then the figures mean nothing."""

    score: float = 0.0
    node_bytes: float = 0.0
    flops: float = 0.0
    failed: str = ""


@dataclass(frozen=True, order=True, slots=True)
class Run:
    group: str
    name: str
    seed: int

    @property
    def tables(self) -> dict[str, Any]:
        """The course file."""
        group = GROUPS[self.group]
        given = group.as_baseline if self.name == group.baseline and group.as_baseline else group.tables
        course = {"name": self.name, **given.get("course", {})}
        if self.name in ROUNDS:
            course["rounds"] = ROUNDS[self.name]
        if self.name in ("feddf", "fedmd"):  # their clients have this much less to train on
            given = {**given, "data": {"public": 0.1}}
        return {**given, "seed": self.seed, "course": course}

    def play(self) -> Played:
        torch.set_num_threads(1)
        try:
            setup = prepare(from_mapping(self.tables))
            outcome = simulate(setup)
        except P2pflError as error:
            return Played(failed=str(error))
        score = outcome.rounds[-1].metrics[GROUPS[self.group].metric]
        return Played(score, outcome.bytes / setup.topology.n, outcome.train_flops or 0.0)


def group_of(name: str) -> str:
    """The group in which an algorithm is compared, by its kind and by where it evaluates."""
    if name in ("fedbn", "pens"):
        return {"fedbn": "normalised", "pens": "neighbours"}[name]
    course = ALGORITHMS[name]
    if course.party_model is not None:
        return "vertical"
    return {"clients": "personal", "both": "personal", "server": "server"}.get(course.settings().evaluate, "gossip")


def runs(names: Iterable[str], seeds: Sequence[int]) -> list[Run]:
    """All that it takes to compare these algorithms, baselines first."""
    wanted = [(group_of(name), name) for name in names]
    wanted += [("peers", name) for _, name in wanted if name in ALSO_AMONG_PEERS]
    pairs = dict.fromkeys((group, GROUPS[group].baseline) for group, _ in wanted) | dict.fromkeys(wanted)
    return [Run(group, name, seed) for group, name in pairs for seed in seeds]


def played(wanted: Sequence[Run], workers: int, kept: Path) -> Iterator[tuple[Run, Played]]:
    """The result of each run, in any order; those in `kept` are not played again, and the others are added to it."""
    code, left = _code(), set(wanted)
    for line in kept.read_text().splitlines() if kept.exists() else ():
        found = json.loads(line)
        run = Run(**found["run"])
        if found["code"] == code and found["tables"] == json.loads(json.dumps(run.tables)) and run in left:
            left.remove(run)
            yield run, Played(**found["played"])
    kept.parent.mkdir(exist_ok=True)
    with kept.open("a") as file:
        for run, result in _fresh([run for run in wanted if run in left], workers):
            line = {"code": code, "run": asdict(run), "tables": run.tables, "played": asdict(result)}
            print(json.dumps(line), file=file, flush=True)
            yield run, result


def _fresh(wanted: Sequence[Run], workers: int) -> Iterator[tuple[Run, Played]]:
    if min(workers, len(wanted)) < 2:
        yield from ((run, run.play()) for run in wanted)
        return
    with ProcessPoolExecutor(workers, get_context("forkserver")) as pool:
        waiting = {pool.submit(run.play): run for run in wanted}
        try:
            for done in as_completed(waiting):
                yield waiting[done], done.result()
        finally:
            pool.shutdown(cancel_futures=True)


def _code() -> str:
    """A digest of the product's source: with another one, there may be other results."""
    digest = hashlib.blake2b(digest_size=8)
    for path in sorted((ROOT / "p2pfl").rglob("*.py")):
        digest.update(path.read_bytes())
    return digest.hexdigest()


def table(group: str, results: Mapping[Run, Played]) -> Iterator[str]:
    """Lines of Markdown: the baseline, and then who is ahead of it most."""
    by_name: dict[str, dict[int, Played]] = {}
    for run, result in sorted(results.items()):
        if run.group == group:
            by_name.setdefault(run.name, {})[run.seed] = result
    first = by_name.pop(GROUPS[group].baseline)
    yield f"| {GROUPS[group].title} | accuracy | from | to | difference | MB sent per node | work |"
    yield "|---|---:|---:|---:|---:|---:|---:|"
    yield _row(f"**{GROUPS[group].baseline}**", first, first)
    for name in sorted(by_name, key=lambda name: -_ahead(by_name[name], first)):
        yield _row(f"`{name}`", by_name[name], first)


def _ahead(found: Mapping[int, Played], first: Mapping[int, Played]) -> float:
    return median(result.score - first[seed].score for seed, result in found.items())


def _row(name: str, found: Mapping[int, Played], first: Mapping[int, Played]) -> str:
    if failed := next((result.failed for result in found.values() if result.failed), ""):
        return f"| {name} | {failed} | | | | | |"
    scores = [result.score for result in found.values()]
    least = sum(result.flops for result in first.values())
    done = sum(result.flops for result in found.values())
    work = f"{done / least:.1f}" if done and least else ""
    sent = median(result.node_bytes for result in found.values()) / 1e6
    figures = (f"{median(scores):.3f}", f"{min(scores):.3f}", f"{max(scores):.3f}", f"{_ahead(found, first):+.3f}")
    return f"| {name} | {' | '.join(figures)} | {sent:.2f} | {work} |"


def main(arguments: list[str] | None = None) -> None:
    parser = argparse.ArgumentParser(
        "python -m tests.benchmarks.by_name", description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("names", nargs="*", default=list(ALGORITHMS), help="algorithms; default all")
    parser.add_argument("--seeds", type=int, nargs="+", default=[1, 2, 3, 4, 5])
    parser.add_argument(
        "--workers", type=int, default=len(os.sched_getaffinity(0)), help="processes; default all cores"
    )
    parser.add_argument("--kept", type=Path, default=KEPT, help="the file of earlier results")
    options = parser.parse_args(arguments)
    if unknown := set(options.names) - set(ALGORITHMS):
        parser.error(f"there is no algorithm {', '.join(sorted(unknown))}; choose from {', '.join(ALGORITHMS)}")
    results = dict(played(runs(options.names, options.seeds), options.workers, options.kept))
    for group in GROUPS:
        if any(run.group == group for run in results):
            print("", *table(group, results), sep="\n", flush=True)


if __name__ == "__main__":
    main()
