"""Trains many clients at once, for small models of any kind, by torch.func and vmap.

torch.func differentiates the loss of one client, and vmap extends it to all. For many clients this is several times as
fast as one by one. But a single client takes several times as long, the first use imports torch._dynamo, and the last
bits of a client's result may depend on which clients train with it. So it runs only if `train.tier` asks for it.
"""

from collections.abc import Sequence
from contextlib import nullcontext

import torch
from torch import Tensor

from p2pfl.learn.gradients import uses_of
from p2pfl.learn.training.batched import cohort_parts, cohort_results, stacked
from p2pfl.learn.training.batches import batches, repeated
from p2pfl.learn.training.placement import fit_cohort_there
from p2pfl.learn.training.sgd_step import StepCoefficients
from p2pfl.learn.training.train import Fetch, Fit, FitResult, mean_loss, training_task
from p2pfl.learn.training.transfers import upload
from p2pfl.modules.names import bare
from p2pfl.modules.paths import tensor_paths

__all__ = ["fit_functional"]

_MAX_CLIENTS = 50  # more clients at once are hardly faster on a CPU, and take memory for activations
_GROWTH = 100  # activations for each number of the input: a first guess, as for a small convolutional network


def fit_functional(fits: Sequence[Fit]) -> list[FitResult]:
    """Train clients with the same model, learning rate, and numbers of examples and steps; all or none has a drift."""
    first = fits[0]
    if first.accelerator is not None:
        inputs = min(first.spec.batch_size, len(first.shard)) * first.shard.dataset.x[0].numel()
        return fit_cohort_there(_train, fits, first.accelerator, _GROWTH * inputs)
    groups = (fits[at : at + _MAX_CLIENTS] for at in range(0, len(fits), _MAX_CLIENTS))
    return [result for group in groups for result in _train(group)()]


def _train(fits: Sequence[Fit]) -> Fetch:
    from torch.func import functional_call, grad_and_value, vmap  # noqa: PLC0415 - its first use takes a second

    model, spec = fits[0].model, fits[0].spec  # the other specs ask for the same steps, perhaps in other words
    layout, objective = model.layout, training_task(model.task, spec).compared
    device = fits[0].device
    weights = stacked([fit.params for fit in fits], device)
    starts = stacked([fit.start for fit in fits], device)
    parts = cohort_parts(layout.rows, fits, weights, starts if spec.proximal else None)
    module = bare(model.module)  # torch.func refuses DataParallel
    paths = tensor_paths(module)
    names = [paths[entry.name] for entry in layout.entries]

    def loss_of(parameters: dict[str, Tensor], x: Tensor, y: Tensor) -> Tensor:
        with nullcontext() if spec.precision == "float32" else torch.autocast(weights.device.type, torch.bfloat16):
            loss = objective(functional_call(module, parameters, (x,)), y)
        uses = uses_of(loss)
        reached[:] = [name for name, weight in parameters.items() if uses[id(weight)]]
        return loss

    reached: list[str] = []  # parameters that this step's loss depends on: without a correction, only these change
    differentiate = vmap(grad_and_value(loss_of))
    descent = StepCoefficients.of(fits[0])
    losses: list[Tensor] = []
    sizes: list[int] = []
    with model.using(upload(fits[0].params, device), training=True):  # for the mode; the weights are passed separately
        drawn = (batches(fit.shard, fit.spec, fit.seed, model.least) for fit in fits)
        for step in repeated(zip(*drawn, strict=True), spec.repeat):
            x, y = (torch.stack(column) for column in zip(*step, strict=True))
            parameters = {name: part.weight for name, part in zip(names, parts, strict=True)}
            gradients, values = differentiate(parameters, x, y)
            for name, part in zip(names, parts, strict=True):
                if name in reached or fits[0].is_corrected:
                    descent.by_gradient(part, gradients[name])
            losses.append(values)
            sizes.append(y.shape[1])
            if spec.follow and len(sizes) % spec.repeat == 0:
                starts.lerp_(weights, spec.follow)
    table, steps = torch.stack(losses, 1), [len(sizes)] * len(fits)  # a row of losses for each client
    return cohort_results(fits, weights, starts, lambda: [mean_loss(row.unbind(), sizes) for row in table.cpu()], steps)
