"""The optimizers of torch.optim by name, with their state as one flat vector.

Clients keep this vector between two trainings, and can send it to another process. State that exists for every weight,
such as Adam's moments, takes a part as long as the model. State that exists for every parameter, such as its count of
steps, takes one number for each parameter. torch makes no state for a parameter before its first gradient: such a
parameter has -0.0 in all its places, and starts afresh when it gets one.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch
from torch import Tensor

from p2pfl.errors import ConfigError, unknown
from p2pfl.learn.memory import empty
from p2pfl.learn.params import Layout
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.transfers import copy_on

if TYPE_CHECKING:
    from torch.optim import Optimizer

__all__ = [
    "Slots",
    "check_optimizer",
    "climb",
    "is_mindful",
    "memory_numel",
    "norm",
    "optimizer_of",
    "restore",
    "slots_of",
    "take_step",
]

_ETA = 0.01  # of ASAM: lets weights move that are zero
_TINY = 1e-12
_COUNTERS = ("step", "mu_product")  # state that torch usually keeps in host memory
# In each step they ask for the stream of the first GPU, which starts CUDA there, also for weights on the CPU.
_CAPTURE_CHECKS = ("_accelerator_graph_capture_health_check", "_cuda_graph_capture_health_check")


def is_mindful(spec: TrainSpec) -> bool:
    """Whether the optimizer keeps a state from step to step. Plain SGD does not, unless `train.follow` moves the point
    that it is pulled towards."""
    return spec.optimizer != "sgd" or spec.momentum > 0 or spec.follow > 0


def memory_numel(layout: Layout, spec: TrainSpec) -> int:
    """The length of the optimizer's state. Raises ConfigError if it cannot be stored as a vector."""
    if spec.optimizer != "sgd":
        return slots_of(spec).numel(layout)
    return layout.numel if is_mindful(spec) else 0


def check_optimizer(spec: TrainSpec) -> None:
    """Raise ConfigError as `optimizer_of` does, without a model."""
    if spec.optimizer != "sgd":
        optimizer_of(spec, [torch.zeros(1, 1, device="cpu")], spec.lr)


def optimizer_of(spec: TrainSpec, weights: Sequence[Tensor], lr: float) -> Optimizer:
    """The optimizer that `spec` names. Raises ConfigError for an unknown one, or for parameters that do not fit."""
    from torch import optim  # noqa: PLC0415 - its classes import torch._dynamo at first use, which takes a second

    kind = getattr(optim, spec.optimizer, None)
    known = [name for name in optim.__all__ if name != "Optimizer"] if hasattr(optim, "__all__") else []
    if not (isinstance(kind, type) and issubclass(kind, optim.Optimizer)):
        raise unknown("train.optimizer", spec.optimizer, ["sgd", *known])
    keywords: dict[str, Any] = {"lr": lr, **spec.optimizer_parameters}
    if spec.weight_decay:
        keywords["weight_decay"] = spec.weight_decay
    if "capturable" in keywords and weights[0].device.type in ("cpu", "mps"):
        keywords["capturable"] = False  # torch refuses it there, and each host of a course chooses its own device
    try:
        optimizer: Optimizer = kind(weights, **keywords)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"train.optimizer {spec.optimizer} does not accept its parameters: {error}") from error
    if weights[0].is_cpu:
        vars(optimizer).update(dict.fromkeys(_CAPTURE_CHECKS, lambda: None))
    return optimizer


def take_step(optimizer: Optimizer, gradients: Sequence[Tensor | None]) -> None:
    """Update the optimizer's weights as after `loss.backward()`. A weight whose gradient is None stays as it is."""
    (group,) = optimizer.param_groups
    weights, fused = group["params"], group.get("fused")
    if fused or not weights[0].is_cpu or (group.get("foreach") and group.get("nesterov")):
        gradients = _as_accumulated(weights, gradients)
    pairs = [*zip(weights, gradients, strict=True)]
    turns = [pairs]
    if fused and group.get("momentum"):  # fused SGD cannot mix weights that have a momentum with those that have none
        turns = [[pair for pair in pairs if bool(optimizer.state.get(pair[0])) is known] for known in (True, False)]
    for turn in filter(None, turns):
        for weight, gradient in turn:
            weight.grad = gradient
        optimizer.step()
        optimizer.zero_grad(set_to_none=True)


def _as_accumulated(weights: Sequence[Tensor], gradients: Sequence[Tensor | None]) -> list[Tensor | None]:
    """Gradients with the strides of their weights, and each in its own memory, which `autograd.grad` does not ensure.

    Fused kernels ignore strides. The foreach kernels, which accelerators use by default, are slow if strides differ,
    and write to the gradients for Nesterov's momentum.
    """
    found: list[Tensor | None] = []
    taken: set[torch.UntypedStorage] = set()
    for weight, gradient in zip(weights, gradients, strict=True):
        if gradient is None or gradient.is_sparse:
            found.append(gradient)
            continue
        memory = gradient.untyped_storage()
        fits = gradient.stride() == weight.stride() and memory not in taken
        found.append(gradient if fits else torch.empty_like(weight).copy_(gradient))
        taken.add(memory)
    return found


def restore(optimizer: Optimizer, weight: Tensor, name: str, value: object) -> None:
    """Set a state variable of a weight, on the device and with the strides that torch would have given it."""
    if isinstance(value, Tensor):
        (group,) = optimizer.param_groups
        beside = group.get("fused") or group.get("capturable") or isinstance(optimizer, torch.optim.ASGD)
        if name in _COUNTERS and not beside:
            value = value.cpu()
        elif value.shape == weight.shape and value.stride() != weight.stride():
            value = torch.empty_like(weight).copy_(value)
        else:
            value = value.to(weight.device)
    optimizer.state[weight][name] = value


class Slots(NamedTuple):
    """The names of an optimizer's state variables, as torch has them."""

    whole: tuple[str, ...]  # with a number for each weight
    single: tuple[str, ...]  # with a number for each parameter

    def numel(self, layout: Layout) -> int:
        """The length of the state vector for a model."""
        return len(self.whole) * layout.numel + len(self.single) * layout.trainable

    def recall(self, memory: Tensor, optimizer: Optimizer, weights: Sequence[Tensor], layout: Layout) -> None:
        """Load the state from `memory` into the optimizer. An empty vector loads nothing."""
        if not memory.numel():
            return
        states = self._views(copy_on(memory, weights[0].device), layout)
        marks = [state[(*self.single, *self.whole)[0]] for state in states]
        absent = torch.stack([((mark == 0) & mark.signbit()).all() for mark in marks]).cpu().tolist()
        for weight, state, fresh in zip(weights, states, absent, strict=True):
            if not fresh:
                for name, value in state.items():
                    restore(optimizer, weight, name, value)

    def noted(self, optimizer: Optimizer, weights: Sequence[Tensor], layout: Layout) -> Tensor:
        """The optimizer's state as a vector; empty before its first step."""
        if not optimizer.state:
            return empty(0)
        memory = empty(self.numel(layout)).zero_()  # in host memory
        for weight, views in zip(weights, self._views(memory, layout), strict=True):
            state = optimizer.state.get(weight)
            for name, view in views.items():
                if state:
                    view.copy_(state[name].to_dense())  # the momentum of sparse gradients is sparse
                else:
                    view.fill_(-0.0)
        return memory

    def _views(self, memory: Tensor, layout: Layout) -> list[dict[str, Tensor]]:
        """The parts of a state vector that belong to each parameter, by their names."""
        split = len(self.whole) * layout.numel
        wholes = [layout.views(part) for part in torch.split(memory[:split], layout.numel)]
        singles = memory[split:].reshape(len(self.single), layout.trainable)
        return [
            {name: views[at] for name, views in zip(self.whole, wholes, strict=True)}
            | {name: row[at] for name, row in zip(self.single, singles, strict=True)}
            for at in range(layout.trainable)
        ]


def slots_of(spec: TrainSpec) -> Slots:
    """The state variables of the spec's optimizer, found by one step on a small matrix.

    Raises ConfigError if a variable has another shape or type.
    """
    weight = torch.zeros(2, 3, requires_grad=True)
    optimizer = optimizer_of(spec, [weight], 0.0)
    weight.grad = torch.zeros_like(weight)
    optimizer.step()
    whole: list[str] = []
    single: list[str] = []
    for name, value in optimizer.state[weight].items():
        shape = value.shape if isinstance(value, Tensor) and value.dtype == torch.float32 else None
        if shape not in (weight.shape, ()):
            raise ConfigError(
                f"train.optimizer {spec.optimizer} keeps {name!r}, which cannot be stored between rounds; "
                "choose another, such as AdamW"
            )
        (whole if shape else single).append(name)
    return Slots(tuple(whole), tuple(single))


def climb(weights: Sequence[Tensor], gradients: Sequence[Tensor], rho: float, *, adaptive: bool) -> None:
    """Move weights to the point within radius `rho` where the loss is worst, to first order: w + rho T T g / |T g|.

    T is 1; with `adaptive` it is |w| + 0.01 for each weight.

    This is sharpness-aware minimisation: P. Foret, A. Kleiner, H. Mobahi, B. Neyshabur: "Sharpness-Aware Minimization
    for Efficiently Improving Generalization", ICLR 2021, https://arxiv.org/abs/2010.01412. With `adaptive`: J. Kwon,
    J. Kim, H. Park, I. K. Choi: "ASAM: Adaptive Sharpness-Aware Minimization for Scale-Invariant Learning of Deep
    Neural Networks", ICML 2021, https://arxiv.org/abs/2102.11600. Deviation: biases are scaled like all other weights.
    """

    def scaled(tensors: Iterable[Tensor]) -> Iterator[Tensor]:
        """T times each tensor. They are made one by one, since all would take the memory of a model."""
        for weight, tensor in zip(weights, tensors, strict=True):
            yield tensor * weight.abs().add_(_ETA) if adaptive else tensor

    with torch.no_grad():
        length = rho / (norm(scaled(gradients)) + _TINY)
        for weight, way in zip(weights, scaled(scaled(gradients)), strict=True):
            weight.add_(way * length)


def norm(tensors: Iterable[Tensor]) -> Tensor:
    """The L2 norm of all tensors together, a scalar."""
    dense = (tensor.coalesce().values() if tensor.is_sparse else tensor for tensor in tensors)
    length: Tensor = torch.linalg.vector_norm(torch.stack([torch.linalg.vector_norm(tensor) for tensor in dense]))
    return length
