"""Examines the final models of a run, and replaces broken ones by the last that were sound.

Each host judges by its own trainings and its own rows. Nothing leaves it.
"""

import logging
import math
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import Any, NamedTuple

import torch
from torch import Tensor

from p2pfl.compute.around import Watched
from p2pfl.compute.job import Compute, EvaluateJob, FitJob, Job
from p2pfl.course.build import Setup
from p2pfl.course.runs.divergence import LOSSES, LossHistory, TrainingWatch, explosion, failure_sentence
from p2pfl.data.dataset import Shard
from p2pfl.errors import NoUpdates
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.training.train import FitResult
from p2pfl.node.events import RoundEnded
from p2pfl.system.offload import offload

__all__ = ["Divergence", "Models", "Soundness"]

log = logging.getLogger("p2pfl.app")

_PROBED = 1024  # the last weights, which are compared first
_BATCHES = 4  # a model is broken if it fails on so many, so that one extreme row does not condemn it
_MAX_ROWS = 32  # of a batch
_MAX_MODELS = 100  # of seats that are run on rows; of further ones, only the numbers are examined

Models = Mapping[int | None, Tensor]
"""The models of single seats, by seat. The key None has the common model or, on a host, the only one."""


class Divergence(NamedTuple):
    """The failure of a run, and the models that it ends with."""

    sentence: str
    models: Models


class Soundness:
    """Watches the trainings of one host, or of a whole simulation, and examines their result."""

    def __init__(self, setup: Setup, seat: int | None = None) -> None:
        """`seat`: that of this host; None in a simulation."""
        self._setup = setup
        self._seat = seat
        self._shape = setup.config.shape
        self.watch = self._new_watch(seat)
        is_personal = self._shape.has_personal_models or self._shape.settings.has_only_personal_models
        self.is_personal = seat is None and (is_personal or setup.variants is not None)
        """Whether the result is a model for each seat."""
        self._personal: dict[int, TrainingWatch] = {}
        self._has_warned = False  # of an update that is zero
        self._has_stepped = False  # in any training
        self._idle_trainings = 0

    def on(self, seat: int, compute: Compute) -> Compute:
        """Wrap the compute of a seat, to watch its trainings. The site's own code reports to `watch` itself."""
        if self._setup.has_external_model or self._shape.attack:
            return compute
        return Watched(compute, partial(self._note, seat))

    def note_round(self, ended: RoundEnded, params: Tensor) -> None:
        """Judge the model after a round by its losses, at a server that does not train."""
        losses = (ended.metrics[name] for name in LOSSES if name in ended.metrics)
        self.watch.offer(ended.round, params.numpy(), next(losses, None))

    async def examine(self, models: Models, losses: LossHistory, compute: Compute) -> Divergence | None:
        """The failure of a run that has ended with these models; None if there is none."""
        if self._shape.attack:  # the damage is the result of such an experiment
            return None
        owners: Sequence[int | None] = [*models]
        if self.is_personal:  # the common model may be trained only in part
            owners = [owner for owner in owners if owner is not None]
        evidence = ""
        for number, owner in enumerate(owners):
            if flaw := await self._flaw(owner, models[owner], compute, on_rows=number < _MAX_MODELS):
                evidence = flaw if owner is None else f"at seat {owner}, {flaw}"
                break
        is_tested = any(map(self._batches, owners[:_MAX_MODELS]))
        evidence = losses.overflow or evidence or self.watch.broken_loss()
        evidence = evidence or losses.growth(self._shape, reported=not is_tested)
        if evidence:
            return await self._rolled_back(evidence, models, compute)
        if evidence := self.watch.spoiled():
            return Divergence(self._sentence(evidence), models)
        if self._seat not in self._setup.shards and (sentence := losses.rejection(self._shape)):
            return Divergence(sentence, models)
        return None

    @contextmanager
    def explaining(self) -> Iterator[None]:
        """Name the cause of a NoUpdates from the block, if the trainings have diverged from the start."""
        try:
            yield
        except NoUpdates as error:
            if evidence := self.watch.spoiled():
                raise NoUpdates(f"no round has brought an update, as {self._sentence(evidence)}") from error
            raise

    def _sentence(self, evidence: str, rounds: int | None = None) -> str:
        has_own_rate = self._setup.has_external_model or bool(self._setup.config.train.function)
        return failure_sentence(evidence, self._shape, rounds, own_code=has_own_rate)

    def _new_watch(self, seat: int | None) -> TrainingWatch:
        return TrainingWatch(ArrayLayout(self._setup.at(seat).model.layout.schema))

    async def _note(self, seat: int, done: Sequence[tuple[Job[Any], Any]]) -> None:
        for job, result in done:
            if not (isinstance(job, FitJob) and isinstance(result, FitResult)):
                continue
            if not result.steps:
                self._warn_if_idle(job)
                continue
            self._has_stepped = True
            has_stayed = not result.params.is_cpu  # It is then finite, and has changed; see `staying_rows`.
            is_finite = has_stayed or await offload(job.params.numel(), job.model.is_sound, result.params)
            self.watch.count(seat, job.round, is_finite=is_finite)
            if is_finite:
                self._offer(seat, job, result.loss)
            if is_finite and not has_stayed:
                await self._warn_if_unchanged(seat, job, result)

    def _warn_if_idle(self, job: FitJob) -> None:
        """Warn once if the user's function has made no step in a whole round. One small client is no fault."""
        self._idle_trainings += 1
        is_whole_round = job.round > 0 or self._idle_trainings >= self._setup.config.topology.n - 1
        if job.spec.function and is_whole_round and not (self._has_stepped or self._has_warned):
            self._has_warned = True
            log.warning(
                "train.function has made no step so far, so each update is exactly zero; check that it trains `module` "
                "in place, and that drop_last leaves it a batch"
            )

    async def _warn_if_unchanged(self, seat: int, job: FitJob, result: FitResult) -> None:
        """Warn once of a training that has changed no weight. In a masked sum, nobody else can notice it."""
        if self._has_warned:
            return
        count = job.model.layout.trainable_numel
        probed = min(count, _PROBED)
        if not result.params[count - probed : count].equal(job.params[count - probed : count]):
            return
        is_unchanged = await offload(count, result.params[:count].equal, job.params[:count])
        if is_unchanged and not self._has_warned:
            self._has_warned = True
            cure = (
                f"check that the learning rate ({job.spec.rate(job.round):g}) is large enough, and that the model "
                "computes with its own parameters, not with copies of them"
            )
            if job.spec.function:  # it may have a rate of its own
                cure = "check that train.function trains `module` in place, and not a copy, with a rate above 0"
            log.warning("the update of seat %d in round %d is exactly zero; %s", seat, job.round + 1, cure)

    def _offer(self, seat: int, job: FitJob, loss: float) -> None:
        """Offer the model from which a training has started to the watches that it fits."""
        watches = [self.watch]
        if self.is_personal:
            if seat not in self._personal:
                self._personal[seat] = self._new_watch(seat)
            watches.append(self._personal[seat])
        for watch in watches:
            if job.params.numel() == watch.numel:  # an algorithm may train other modules, too
                watch.offer(job.round, job.params.numpy(), loss)

    def _watch_of(self, owner: int | None) -> TrainingWatch:
        if owner is None or not self.is_personal:
            return self.watch
        return self._personal.get(owner) or self._new_watch(owner)

    async def _rolled_back(self, evidence: str, models: Models, compute: Compute) -> Divergence:
        """Replace each model by the last sound one, or else by the first. Without personal models, all get one."""
        if self._setup.parts:  # the parts of a vertical model only fit together if they are of one round
            return Divergence(self._sentence(evidence), models)
        kept: dict[int | None, Tensor] = {}
        rounds = []
        owners: Sequence[int | None] = [None]
        if self.is_personal:
            owners = [*models]
        for owner in owners:
            sound = self._watch_of(owner).sound
            params = None if sound is None else torch.from_numpy(sound.params)
            if sound is None or params is None or await self._flaw(owner, params, compute):
                kept[owner] = self._setup.at(self._seat_of(owner)).model.initial
            else:
                kept[owner] = params
                rounds.append(sound.rounds)
        return Divergence(self._sentence(evidence, max(rounds, default=0)), kept)

    def _seat_of(self, owner: int | None) -> int | None:
        return self._seat if owner is None else owner

    async def _flaw(self, owner: int | None, params: Tensor, compute: Compute, *, on_rows: bool = True) -> str:
        """Words for what is wrong with a model; empty if it works on some rows."""
        if self._setup.parts:
            return "" if bool(params.isfinite().all()) else "the model has NaN or infinite numbers"
        if flaw := await offload(len(params), self._watch_of(owner).flaw, params.numpy()):
            return flaw
        if not on_rows:
            return ""
        flaw = ""
        for rows in self._batches(owner):
            flaw = await self._flaw_on(rows, owner, params, compute)
            if not flaw:
                break
        return flaw

    async def _flaw_on(self, rows: Shard, owner: int | None, params: Tensor, compute: Compute) -> str:
        model = self._setup.at(self._seat_of(owner)).model
        with suppress(Exception):  # the user's module may work only in its own training function
            loss = (await compute.run(EvaluateJob(params, model, rows))).loss
            is_noisy = self._shape.noise_mode != "plain"  # noise may raise a loss to any finite value
            if math.isfinite(loss) and (is_noisy or not explosion(0.0, loss)):
                return ""
            first = (await compute.run(EvaluateJob(model.initial, model, rows))).loss
            if not math.isfinite(first):  # the loss is not defined for these rows, as for rows without labels
                return ""
            if not math.isfinite(loss):
                return "the model gives no finite output"
            if explosion(first, loss):
                return f"the model's loss on training rows went from {first:.3g} to {loss:.3g}"
        return ""

    def _batches(self, owner: int | None) -> list[Shard]:
        """Batches from all over the rows that a model is trained on; none if this host has no rows."""
        setup, seat = self._setup, self._seat_of(owner)
        if setup.has_external_model or setup.parts:
            return []
        rows = setup.shards.get(next(iter(setup.shards), 0) if seat is None else seat) or setup.dataset.test
        size = min(_MAX_ROWS, setup.config.train.batch_size)
        sample = rows.indices[:: 1 + len(rows) // (_BATCHES * size + 1)]
        count = math.ceil(len(sample) / size)
        return [replace(rows, indices=sample[first::count]) for first in range(count)]
