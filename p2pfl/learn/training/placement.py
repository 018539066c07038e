"""Trains clients on an accelerator: their vectors, models and examples go there, and the results come back.

Vectors are float32 in host memory before and after a training, so nothing else depends on the device. The exception is
a result that a simulation only adds up; see `staying_rows`.
"""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

from torch import Tensor

from p2pfl.data.dataset import Shard
from p2pfl.learn.evaluation.evaluate import Evaluation, evaluate
from p2pfl.learn.model import Model
from p2pfl.learn.training.accelerator import Accelerator, is_out_of_memory
from p2pfl.learn.training.train import Fetch, Fit, FitResult, fit_plainly
from p2pfl.learn.training.transfers import deferred, upload
from p2pfl.learn.training.user_function import takes_arrays
from p2pfl.modules.mover import copy_into, to_host

__all__ = ["evaluate_there", "fit_cohort_there", "fit_there", "staying_rows"]

_EVALUATED = 512  # examples in a batch
_MAX_CLIENTS = 1024  # in a group: with several groups, the host prepares one while the device trains another
_GROUP_SHARE = 0.25  # of the free memory: two groups are on the device at once, and their size is an estimate


def _placed(fits: Sequence[Fit], accelerator: Accelerator) -> list[Fit]:
    """Trainings of a cohort, with their tensors on the accelerator."""
    model, device = accelerator.model(fits[0].model), accelerator.device
    return [
        replace(
            work,
            params=accelerator.params(work.params, work.round),
            model=model,
            shard=accelerator.shard(work.shard),
            drift=None if work.drift is None else upload(work.drift, device),
            memory=None if work.memory is None else upload(work.memory, device),
            place=None,
        )
        for work in fits
    ]


def _placed_alone(work: Fit, accelerator: Accelerator) -> Fit:
    """The training of one client, in the vector of the model on the accelerator.

    The first weights and the optimizer's state stay in host memory. The training copies them to where it needs them.
    """
    work.model.layout.views(work.params)  # refuses the vector of another model
    model = accelerator.model(work.model)
    drift = None if work.drift is None else upload(work.drift, accelerator.device)
    if work.spec.function:  # it may read `model.initial`, and so gets another vector to train
        copy_into(model.initial, work.model.initial)
    shard = work.shard if work.spec.function else accelerator.shard(work.shard)  # see `user_function._offered`
    return replace(work, model=model, shard=shard, drift=drift, place=model.initial)


def fit_cohort_there(
    begin: Callable[[Sequence[Fit]], Fetch], fits: Sequence[Fit], accelerator: Accelerator, activations: int
) -> list[FitResult]:
    """Train clients together on an accelerator, in groups that fit into its memory.

    `activations`: an estimate of the numbers that one client's step holds, besides its vectors.
    """
    first, module = fits[0], fits[0].model.module
    vectors = 3 + 2 * sum((first.spec.momentum > 0, first.spec.proximal > 0, first.drift is not None))
    with accelerator.busy():
        fitting = _GROUP_SHARE * accelerator.free_bytes / (4 * (vectors * first.model.layout.numel + activations))
        most = max(1, int(min(len(fits), fitting, accelerator.cohorts.get(module, _MAX_CLIENTS))))
        while True:
            try:
                return _in_groups(begin, fits, accelerator, most)
            except RuntimeError as error:
                if most == 1 or not is_out_of_memory(error):
                    raise
            most = accelerator.cohorts[module] = most // 2
            accelerator.tidy()


def _in_groups(
    begin: Callable[[Sequence[Fit]], Fetch], fits: Sequence[Fit], accelerator: Accelerator, most: int
) -> list[FitResult]:
    """Train groups of equal size. The results of each come back while the next one trains."""
    if len(fits) == 1:
        return begin([_placed_alone(fits[0], accelerator)])()
    size = math.ceil(len(fits) / math.ceil(len(fits) / most))
    results: list[FitResult] = []
    previous: Fetch = list
    for at in range(0, len(fits), size):
        fetch = deferred(begin(_placed(fits[at : at + size], accelerator)), accelerator.device)
        results += previous()
        previous = fetch
    return results + previous()


def fit_there(train: Callable[[Fit], FitResult], work: Fit) -> FitResult:
    """Train one client on its accelerator, or here if it has none.

    If a batch does not fit into the device's memory, it is divided, and the gradients of its parts are added up.
    """
    accelerator, spec = work.accelerator, work.spec
    if accelerator is None or (spec.function and takes_arrays(spec.function)):
        return train(work)
    module = work.model.module
    pieces = accelerator.pieces(module)
    while True:
        try:
            with accelerator.busy():
                return _attempt(train, work, accelerator, pieces)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            if spec.function:
                raise accelerator.full("lower train.batch_size, or set --compute.device to cpu") from error
            pieces = accelerator.split(module, min(spec.batch_size, len(work.shard)), error)
        accelerator.tidy()


def _attempt(train: Callable[[Fit], FitResult], work: Fit, accelerator: Accelerator, pieces: int) -> FitResult:
    """One try at a training. The vectors of the result are in host memory, unless the model may stay."""
    there = _placed_alone(work, accelerator)
    found = train(there) if pieces == 1 else fit_plainly(replace(there, pieces=pieces))
    if (staying := staying_rows([there], found.params.unsqueeze(0))) is not None:
        (params,) = staying()
    else:
        params = found.params if found.params.device.type == "cpu" else copy_into(work.room(), found.params)
    memory = found.memory if found.memory is None or found.memory.is_cpu else to_host([found.memory])[0]
    return replace(found, params=params, memory=memory)


def staying_rows(fits: Sequence[Fit], weights: Tensor) -> Callable[[], list[Tensor]] | None:
    """Begin to examine the trained models in the rows of `weights`. None: all must go to host memory.

    The result waits for the device once, and gives the models. One stays only if it is finite and has changed, so
    nobody has to ask the device again. Any other goes to host memory, where it is examined as usual.
    """
    first, accelerator = fits[0], fits[0].accelerator
    if accelerator is None or weights.is_cpu:
        return None
    if not any(fit.may_stay for fit in fits) or not accelerator.can_spare(weights.nbytes):
        return None
    layout, start = first.model.layout, first.params
    models = weights[:, : layout.numel]
    if first.place is not None:  # The next training computes in that memory.
        models = models.clone()
    if start.is_cpu:
        start = accelerator.params(start, first.round)
    trainable = layout.trainable_numel
    has_changed = (models[:, :trainable] != start[:trainable]).any(1)
    is_sound = models.sum(1).isfinite() & has_changed  # NaN and infinity stay visible in a sum.
    rows = models.unbind(0)

    def fetch() -> list[Tensor]:
        examined = zip(fits, rows, is_sound.tolist(), strict=True)
        return [row if sound and fit.may_stay else to_host([row])[0] for fit, row, sound in examined]

    return fetch


def evaluate_there(
    params: Tensor, model: Model, shard: Shard, own: Sequence[str], accelerator: Accelerator
) -> Evaluation:
    """Evaluate on an accelerator, in smaller batches if its memory is short."""
    model.layout.views(params)  # refuses the vector of another model
    batch_size = min(len(shard), accelerator.evaluated.get(model.module, _EVALUATED))
    while True:
        try:
            with accelerator.busy():
                there = accelerator.model(model)
                return evaluate(copy_into(there.initial, params), there, accelerator.shard(shard), batch_size, own)
        except RuntimeError as error:
            if not is_out_of_memory(error):
                raise
            if batch_size <= 1:
                raise accelerator.full("a single example needs more; set --compute.device to cpu") from error
        batch_size //= 2
        accelerator.evaluated[model.module] = batch_size
        accelerator.tidy()
