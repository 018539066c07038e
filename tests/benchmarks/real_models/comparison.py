"""Trains one workload masked, unmasked and pooled, and says which bounds are missed."""

import io
import random
import tomllib
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import redirect_stdout
from copy import deepcopy
from dataclasses import dataclass, replace
from itertools import accumulate, count, islice, pairwise
from pathlib import Path
from statistics import fmean
from typing import Any

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.cli.init import init_command
from p2pfl.compute.around import Watched
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import FitJob, Job
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, with_settings, with_topology
from p2pfl.learn.training.train import FitResult
from p2pfl.simulator import simulate
from tests.benchmarks.real_models.workloads import Workload

MOST_ERROR = 1e-4
"""Of a round's mean update, relative to its length."""
MOST_ERROR_WITH_BITS = 1e-2
"""The same, if the course sets `course.secagg.bits` above 8."""
MOST_NARROW_ERROR = {8: 0.15, 7: 0.15, 6: 0.5, 5: 0.9, 4: 1.6}
"""The same for narrow words, by their bits. It is about twice the usual error among three sites."""
LEAST_ACCURACY_GAIN = 0.3
MOST_LOSS_LEFT = 0.5
"""As a share of the untrained loss."""

Progress = Callable[[str], None]


@dataclass(frozen=True)
class Comparison:
    """The metric of four models on the test examples, and the largest error of a round's mean in both courses."""

    metric: str
    untrained: float
    pooled: float
    unmasked: float
    masked: float
    unmasked_error: float
    masked_error: float
    bits: int = 0
    """`course.secagg.bits` of the masked course."""

    def misses(self) -> Iterator[str]:
        """A sentence for each bound that this seed misses. NaN misses every bound."""
        # Without this, masked training could pass by keeping up with a run that learns nothing.
        for name, score in (("pooled", self.pooled), ("unmasked", self.unmasked)):
            if not self._has_learnt(score):
                yield f"the {name} run has not clearly learnt: {self.metric} {self.untrained:.3f}, then {score:.3f}"
        if not self.masked_error <= self._most_error():
            yield f"a masked mean is off by {self.masked_error:.1e} of its length"

    def _most_error(self) -> float:
        if not self.bits:
            return MOST_ERROR
        return MOST_NARROW_ERROR.get(self.bits, MOST_ERROR_WITH_BITS)

    def _has_learnt(self, score: float) -> bool:
        if self.metric == "loss":
            return score <= MOST_LOSS_LEFT * self.untrained
        return score >= self.untrained + LEAST_ACCURACY_GAIN


def over_seeds(found: Sequence[Comparison]) -> Comparison:
    """The mean metrics of several seeds, with the largest errors."""
    means = {
        name: fmean(getattr(each, name) for each in found) for name in ("untrained", "pooled", "unmasked", "masked")
    }
    errors = {name: _largest([getattr(each, name) for each in found]) for name in ("unmasked_error", "masked_error")}
    return replace(found[0], **means, **errors)


class MeanCheck:
    """Compares the result of each round with the float64 weighted mean of what the sites have trained in it."""

    def __init__(self, setup: Setup, progress: Progress) -> None:
        self.errors: list[float] = []
        """Of each round, relative to the length of the mean update."""
        self.steps = 0
        """Of all sites in all rounds."""
        self._setup = setup
        self._progress = progress
        self._before = setup.model.initial.double()
        self._trained: defaultdict[int, list[tuple[int, Tensor]]] = defaultdict(list)

    async def computed(self, jobs: Sequence[tuple[Job[Any], Any]]) -> None:
        for job, result in jobs:
            if isinstance(job, FitJob) and isinstance(result, FitResult):
                self._trained[job.round + 1].append((len(job.shard), result.params.clone()))
                self.steps += result.steps

    def learned(self, round: int, params: Tensor) -> None:
        trained = self._trained.pop(round)
        assert len(trained) == len(self._setup.shards), "each site trains once in a round"
        examples = sum(rows for rows, _ in trained)
        mean = torch.zeros_like(self._before)
        for rows, own in trained:
            mean.add_(own, alpha=rows / examples)
        after = params.double()
        self.errors.append(float(after.dist(mean) / mean.dist(self._before)))
        self._before = after
        self._progress(f"round {round} of {self._setup.config.course.rounds}, error {self.errors[-1]:.1e}")


class WorkloadRuns:
    """The runs of one workload with one seed, which deals the examples, and is the seed of the course."""

    def __init__(self, workload: Workload, folder: Path, progress: Progress, seed: int) -> None:
        """`folder` gets their files."""
        self._metric = workload.metric
        self._progress = progress
        *sites, test_source = _write_data(workload, folder, seed)
        self._course = with_settings(_course(workload, sites, folder), {"seed": seed})
        tests = self.prepared({"data.files": [], "data.source": test_source}).dataset
        self._tests = tests.batch(torch.cat([tests.train_indices, tests.test_indices]))

    def masked(self, bits: int) -> tuple[float, float]:
        """The metric after the course of `p2pfl init --peers`, and the largest error of a mean."""
        setup = self.prepared({"course.secagg.bits": bits})
        assert setup.config.shape.settings.has_secure_sums, "init --peers writes a masked course"
        module, check = _federated(setup, lambda line: self._progress(f"masked, {line}"))
        return self.score(module), _largest(check.errors)

    def without_masks(self) -> Comparison:
        """Run the same course without masks, and a plain loop. The masked results are NaN."""
        setup = self.prepared({"course.privacy": "plain"})
        untrained = deepcopy(setup.model.module)
        unmasked, check = _federated(setup, lambda line: self._progress(f"unmasked, {line}"))
        pooled = _pooled(deepcopy(untrained), setup, check.steps, lambda line: self._progress(f"pooled, {line}"))
        return Comparison(
            self._metric,
            untrained=self.score(untrained),
            pooled=self.score(pooled),
            unmasked=self.score(unmasked),
            masked=torch.nan,
            unmasked_error=_largest(check.errors),
            masked_error=torch.nan,
        )

    def prepared(self, changes: Mapping[str, Any]) -> Setup:
        return prepare(with_topology(from_mapping(with_settings(self._course, changes))))

    def score(self, module: nn.Module) -> float:
        x, y = self._tests
        with torch.no_grad():
            logits = torch.cat([module.eval()(rows) for rows in x.split(256)])
        if self._metric == "loss":
            return float(functional.cross_entropy(logits, y))
        return float(logits.argmax(1).eq(y).float().mean()) if logits.isfinite().all() else torch.nan


def compare(
    workload: Workload, folder: Path, progress: Progress = lambda line: None, bits: Sequence[int] = (0,), seed: int = 0
) -> Iterator[Comparison]:
    """A comparison for each value of `course.secagg.bits`. They share the runs without masks."""
    runs = WorkloadRuns(workload, folder, progress, seed)
    baseline = runs.without_masks()
    for each in bits:
        score, error = runs.masked(each)
        yield replace(baseline, masked=score, masked_error=error, bits=each)


def _write_data(workload: Workload, folder: Path, seed: int) -> list[str]:
    """The source of each site, and last that of the test examples."""
    sizes = (*workload.sites, workload.tests)
    examples = random.Random(seed).sample(workload.examples(), sum(sizes))
    parts = pairwise((0, *accumulate(sizes)))
    return [workload.write(folder / f"part{number}", examples[begin:end]) for number, (begin, end) in enumerate(parts)]


def _course(workload: Workload, sites: Sequence[str], folder: Path) -> dict[str, Any]:
    """The tables that `p2pfl init --peers` writes, with the user's data, model and optimizer."""
    options = ["--peers", "--nodes", str(len(sites))]
    if workload.encoder:
        options += ["--data.text", "text", "--data.tokenizer", workload.encoder, "--data.window", "32"]
        options += ["--data", *sites]
    with redirect_stdout(io.StringIO()):
        init_command([str(folder), *options])
    written = tomllib.loads((folder / "course.toml").read_text())
    data = {"data.source": sites[0], "data.files": list(sites), "partition.scheme": "own"}
    return with_settings(written, {**data, **workload.settings})


def _federated(setup: Setup, progress: Progress) -> tuple[nn.Module, MeanCheck]:
    """The model that a simulation delivers."""
    check = MeanCheck(setup, progress)
    outcome = simulate(setup, Watched(Inline(), check.computed), learned=check.learned)
    assert len(check.errors) == setup.config.course.rounds, "each round has a mean"
    return outcome.module(), check


def _pooled(module: nn.Module, setup: Setup, steps: int, progress: Progress) -> nn.Module:
    """Train in plain torch on the rows of all sites, with their optimizer and as many steps as they took together."""
    train = setup.config.train
    x, y = setup.dataset.batch(torch.cat([shard.indices for shard in setup.shards.values()]))
    module.train()
    weights = [weight for weight in module.parameters() if weight.requires_grad]
    optimizer = getattr(torch.optim, train.optimizer)(
        weights, lr=train.lr, weight_decay=train.weight_decay, **train.optimizer_parameters
    )
    torch.manual_seed(setup.config.seed)
    size = train.batch_size
    batches = (rows for _ in count() for rows in torch.randperm(len(x))[: len(x) // size * size].view(-1, size))
    for step, rows in enumerate(islice(batches, steps), 1):
        optimizer.zero_grad()
        functional.cross_entropy(module(x[rows]), y[rows]).backward()
        optimizer.step()
        if step % 100 == 0:
            progress(f"step {step} of {steps}")
    return module


def _largest(errors: Sequence[float]) -> float:
    """Unlike `max`, it gives NaN if any error is NaN."""
    return float(torch.tensor(errors).max())
