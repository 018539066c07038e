"""Attacking clients. Each one is a Learner, so it works with any algorithm, and algorithms do not know about attacks.

An attacker trains as it is asked to, on true or on poisoned examples, but sends another model. If it needs other
clients' updates, it computes them by training on their examples: an update depends only on seat, round and model.
Control variates and optimizer states are known only to their owners, so the attacker does without them.
"""

import asyncio
import math
from collections.abc import Callable, Coroutine, Iterable, Sequence
from dataclasses import dataclass, fields, replace
from functools import cache
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.attacks.poison import poisoned, triggered
from p2pfl.attacks.spec import AttackSpec
from p2pfl.attacks.updates import alie, fang_krum, fang_trim, gaussian, ipm, mimic, min_max, min_sum
from p2pfl.compute.job import Compute
from p2pfl.data.dataset import Batch, Shard
from p2pfl.learn.evaluation.evaluate import Evaluation
from p2pfl.learn.model import Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.tasks.task import Task, WrappedTask
from p2pfl.learn.training.train import FitResult
from p2pfl.modules.paths import tensor_paths
from p2pfl.rounds.learner import LARGE, Learner, seed_of

__all__ = ["Adversary", "Attacker", "BackdoorProbe"]

_INSIDE = 0.999  # of attack.radius, so that rounding to float32 does not cross it


class Adversary:
    """Coordinates all attackers of a course: their common knowledge, and the update that they make of it."""

    def __init__(
        self, spec: AttackSpec, seed: int, holders: Sequence[int], honest: Callable[[int, Compute], Learner]
    ) -> None:
        """`holders`: the seats with examples; `honest`: makes the honest Learner of a seat, with the given Compute."""
        self.watched = spec.watched(holders)
        """Seats whose updates all attackers must know."""
        self.spec = spec
        self._seed = seed
        self._honest = honest
        self._poison = cache(lambda dataset: poisoned(spec, dataset, seed))  # one copy for all that hold a part of it
        self._trigger = cache(lambda dataset: triggered(dataset, spec))
        self._plans: dict[str, tuple[asyncio.Lock, list[FitResult]]] = {}  # in the order of their creation

    def enlist(self, learner: Learner) -> Learner:
        """The Learner for a seat.

        Only attackers, and seats that measure the success of a backdoor, get a special one.
        """
        if learner.seat in self.spec.seats:
            shard = replace(learner.training_shard, dataset=self._poison(learner.training_shard.dataset))
            clean_test = learner.measured if learner.validation is None else learner.own_test
            values: dict[str, Any] = _values(learner) | {"shard": shard, "own_test": clean_test}
            return Attacker(**values, adversary=self, clean=learner.training_shard)
        if self.spec.name == "backdoor" and learner.test is not None:
            return BackdoorProbe(**_values(learner), triggered=self._trigger(learner.test.dataset))
        return learner

    async def plan(self, attacker: Learner, params: Tensor, round: int, train: TrainSpec | None, use: str) -> FitResult:
        """The model that all attackers send if they train from this model. Computed once in each process."""
        key = f"{use}/{round}/{train}/{await attacker.digest(params)}"
        lock, found = self._plans.setdefault(key, (asyncio.Lock(), []))
        if len(self._plans) > len(self.spec.seats):
            del self._plans[next(iter(self._plans))]
        async with lock:
            if not found:
                known = (replace(self._honest(seat, attacker.compute), model=attacker.model) for seat in self.watched)
                fits = await _together(each.fit(params, round, train=train, use=use) for each in known)
                found.append(await self.make(attacker, params, round, fits))
        return found[0]

    async def make(self, attacker: Learner, params: Tensor, round: int, fits: Sequence[FitResult]) -> FitResult:
        """The first result, with weights that the attack makes of all.

        Buffers stay as they are: variances must be positive.
        """
        size = attacker.model.layout.trainable_numel
        draw = torch.Generator().manual_seed(seed_of(self._seed, "attack", round, attacker.seat))

        def made() -> Tensor:
            start, model = params[:size].double(), fits[0].params.clone()
            updates = torch.stack([fit.params[:size] for fit in fits]).double() - start
            harmful = _harmful(self.spec, updates, draw)
            if self.spec.radius:
                harmful *= (_INSIDE * self.spec.radius / harmful.norm()).clamp(max=1)
            model[:size] = start + harmful
            return model

        return replace(fits[0], params=made() if size < LARGE else await asyncio.to_thread(made))


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class Attacker(Learner):
    """The Learner of a seat that sends another model than it has learned."""

    adversary: Adversary
    clean: Shard  # its examples without poison

    async def fit(
        self,
        params: Tensor,
        round: int,
        *,
        drift: Tensor | None = None,
        train: TrainSpec | None = None,
        use: str = "fit",
        memory: Tensor | None = None,
        task: Task | None = None,
    ) -> FitResult:
        """The result of an honest seat, with other weights."""
        spec = self.adversary.spec
        if not spec.strikes(round):
            honest = replace(self, shard=self.clean)
            return await Learner.fit(honest, params, round, drift=drift, train=train, use=use, memory=memory, task=task)
        if spec.radius:
            task = _Projected(task or self.model.task, self.model, params, spec.radius / spec.force)
        # Not by super(): it does not find a class with slots, which dataclass creates a second time.
        training = Learner.fit(self, params, round, drift=drift, train=train, use=use, memory=memory, task=task)
        if not self.adversary.watched:
            own = await training
            return await self.adversary.make(self, params, round, [own])
        own, planned = await _together((training, self.adversary.plan(self, params, round, train, use)))
        return replace(own, params=planned.params)


@dataclass(frozen=True, slots=True, eq=False, kw_only=True)
class BackdoorProbe(Learner):
    """The Learner of an honest seat that also measures the success of a backdoor on the test part."""

    triggered: Shard

    async def evaluate(self, params: Tensor, shard: Shard, *, own: bool = True) -> Evaluation:
        """The usual metrics.

        The test part also gets `attack_success`, the share of triggered images taken for the target.
        """
        found = await Learner.evaluate(self, params, shard, own=own)
        if shard is not self.test:
            return found
        taken = await Learner.evaluate(self, params, self.triggered, own=False)
        if taken.accuracy is None:  # all test examples belong to the target class
            return found
        return replace(found, own={**found.own, "attack_success": taken.accuracy})


class _Projected(WrappedTask):
    """Moves the weights back into a ball around `start` before each step; the last one is left to `Adversary.make`.

    Z. Sun, P. Kairouz, A. T. Suresh, H. B. McMahan: "Can You Really Backdoor Federated Learning?", 2019,
    https://arxiv.org/abs/1911.07963, the attack with a bounded norm.
    """

    def __init__(self, inner: Task, model: Model, start: Tensor, radius: float) -> None:
        super().__init__(inner)
        trained = model.layout.entries[: model.layout.trainable]
        paths = tensor_paths(model.module)
        self._start = {paths[entry.name]: view for entry, view in zip(trained, model.layout.views(start), strict=False)}
        self._radius = radius

    def outputs(self, module: nn.Module, batch: Batch) -> Any:
        pairs = [(module.get_parameter(name).detach(), start) for name, start in self._start.items()]
        length = math.hypot(*(float(weight.dist(start)) for weight, start in pairs))
        if length > self._radius:
            for weight, start in pairs:
                weight.lerp_(start, 1 - self._radius / length)
        return self.inner.outputs(module, batch)


def _values(learner: Learner) -> dict[str, Any]:
    """The arguments from which a learner was made."""
    return {each.name: getattr(learner, each.name) for each in fields(learner) if each.init}


def _harmful(spec: AttackSpec, updates: Tensor, draw: torch.Generator) -> Tensor:
    """The harmful update (numbers,) that an attack makes from updates (clients, numbers)."""
    attacks: dict[str, Callable[[], Tensor]] = {
        "sign-flip": lambda: ipm(updates, spec.force),  # it differs only in the updates that it starts from
        "ipm": lambda: ipm(updates, spec.force),
        "gaussian": lambda: gaussian(updates, spec.force, draw),
        "nan": lambda: torch.full_like(updates[0], math.nan),
        "alie": lambda: alie(updates, spec.force),
        "min-max": lambda: min_max(updates),
        "min-sum": lambda: min_sum(updates),
        "fang-krum": lambda: fang_krum(updates, len(spec.seats)),
        "fang-trim": lambda: fang_trim(updates, spec.force),
        "mimic": lambda: mimic(updates),
    }
    # The others are scale; zero, with strength 0; and the attacks by poisoned examples.
    return attacks[spec.name]() if spec.name in attacks else updates.mean(0) * spec.force


async def _together(fits: Iterable[Coroutine[Any, Any, FitResult]]) -> list[FitResult]:
    """Run all at the same time. Raises the first error."""
    try:
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(fit) for fit in fits]
    except ExceptionGroup as failed:
        raise failed.exceptions[0] from failed
    return [task.result() for task in tasks]
