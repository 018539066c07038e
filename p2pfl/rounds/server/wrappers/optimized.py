"""The server's optimizer: it takes the algorithm's step as a gradient. algorithms/server/fedopt.py cites the papers."""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace

import torch
from torch import Tensor

from p2pfl.errors import require
from p2pfl.learn.memory import duplicate, empty
from p2pfl.rounds.algorithm import RoleState, SeatContext, as_tensor, below, prefixed
from p2pfl.rounds.server.optimizer_settings import OptimizerSpec
from p2pfl.rounds.server.strategy import Averaging, Seatwise, Strategy, WrappedAveraging

__all__ = ["Optimizer", "ServerDescent", "adagrad", "adam", "momentum_sgd", "optimized", "optimizer_of", "yogi"]

_PREFIX = "optimizer."
Memory = Mapping[str, Tensor]
"""The state of an optimizer, by name. It is empty before the first step."""
Optimizer = Callable[[Tensor, Memory], tuple[Tensor, Memory]]
"""Computes the direction to descend along and the next state, from a gradient and the state. It does not write
to them.
"""
_CHUNK = 1 << 16  # entries whose temporaries stay in the cache; a multiple of every vector register's length


@dataclass(frozen=True, slots=True)
class _Entrywise:
    """An optimizer that treats each entry on its own, so that a long vector can be given in chunks."""

    step: Optimizer

    def __call__(self, gradient: Tensor, memory: Memory) -> tuple[Tensor, Memory]:
        return self.step(gradient, memory)


def momentum_sgd(momentum: float, *, nesterov: bool = False) -> Optimizer:
    """Gradient descent with momentum: v <- momentum v + g.

    Moves along v, or along momentum v + g with Nesterov's rule, as torch.
    """

    def step(gradient: Tensor, memory: Memory) -> tuple[Tensor, Memory]:
        if not momentum:
            return gradient, {}
        velocity = torch.add(gradient, memory["v"], alpha=momentum) if memory else gradient
        direction = torch.add(gradient, velocity, alpha=momentum) if nesterov else velocity
        return direction, {"v": velocity}

    return _Entrywise(step)


def adagrad(momentum: float, tau: float) -> Optimizer:
    """v <- v + g^2; see _adaptive."""
    return _adaptive(momentum, tau, torch.add)


def adam(momentum: float, beta2: float, tau: float) -> Optimizer:
    """v <- beta2 v + (1 - beta2) g^2; see _adaptive."""
    return _adaptive(momentum, tau, lambda v, squares: torch.lerp(v, squares, 1 - beta2))


def yogi(momentum: float, beta2: float, tau: float) -> Optimizer:
    """v <- v - (1 - beta2) g^2 sign(v - g^2); see _adaptive."""
    return _adaptive(momentum, tau, lambda v, squares: v - (1 - beta2) * squares * torch.sign(v - squares))


def _adaptive(momentum: float, tau: float, grown: Callable[[Tensor, Tensor], Tensor]) -> Optimizer:
    """An adaptive optimizer: m <- momentum m + (1 - momentum) g.

    Moves along m / (sqrt(v) + tau). `grown`: computes v from g^2.
    """

    def step(gradient: Tensor, memory: Memory) -> tuple[Tensor, Memory]:
        if not memory:
            memory = {"m": torch.zeros_like(gradient), "v": torch.full_like(gradient, tau**2)}
        m = torch.lerp(memory["m"], gradient, 1 - momentum)
        v = grown(memory["v"], gradient.square())
        return m / (v.sqrt() + tau), {"m": m, "v": v}

    return _Entrywise(step)


def _in_turns(optimizer: Optimizer) -> Optimizer:
    """The optimizer for entries that have a gradient. The others stay, and so does their state."""

    def step(gradient: Tensor, memory: Memory) -> tuple[Tensor, Memory]:
        is_due = gradient != 0
        direction, after = optimizer(gradient, memory)
        return direction * is_due, {name: new.where(is_due, memory.get(name, new)) for name, new in after.items()}

    return _Entrywise(step) if isinstance(optimizer, _Entrywise) else step


def optimizer_of(spec: OptimizerSpec) -> Optimizer:
    """The optimizer that the settings name."""
    return {
        "sgd": momentum_sgd(spec.momentum, nesterov=spec.server_nesterov),
        "adagrad": adagrad(spec.momentum, spec.server_tau),
        "adam": adam(spec.momentum, spec.server_beta2, spec.server_tau),
        "yogi": yogi(spec.momentum, spec.server_beta2, spec.server_tau),
    }[spec.server_optimizer]


class ServerDescent(Averaging):
    """The server's half: descends along the pseudo-gradient.

    This is the server's model minus the mean of the clients' models.
    """

    def __init__(self, trainable: int, optimizer: Optimizer, rate: Callable[[int], float]) -> None:
        """`trainable`: the number of parameters with gradients, which come first; `rate`: the learning rate by round
        (from 0).
        """
        self._trainable = trainable
        self._optimizer = optimizer
        self._rate = rate
        self._memory: Memory = {}

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        if self._fits_chunks(params):
            return self._absorb_chunks(params, mean, self._rate(round))
        after = duplicate(mean)
        self._memory = self._descend(params, mean, self._memory, self._rate(round), slice(self._trainable), after)
        return after

    def _descend(self, params: Tensor, mean: Tensor, memory: Memory, rate: float, part: slice, after: Tensor) -> Memory:
        """Write a part of the next model into `after`. `memory` and the result: the optimizer's state for this part."""
        before = params[..., part]
        direction, memory = self._optimizer(before - mean[..., part], memory)
        torch.add(before, direction, alpha=-rate, out=after[..., part])
        return memory

    def _fits_chunks(self, params: Tensor) -> bool:
        is_long = self._trainable > _CHUNK and params.dim() == 1 and params.is_cpu and params.dtype == torch.float32
        is_aligned = all(each.shape == (self._trainable,) for each in self._memory.values())
        return is_long and is_aligned and isinstance(self._optimizer, _Entrywise)

    def _absorb_chunks(self, params: Tensor, mean: Tensor, rate: float) -> Tensor:
        """The same step, with no memory but that of its results."""
        after = empty(len(mean))
        after[self._trainable :] = mean[self._trainable :]
        kept: dict[str, Tensor] = {}
        for start in range(0, self._trainable, _CHUNK):
            part = slice(start, min(start + _CHUNK, self._trainable))
            memory = {name: each[part] for name, each in self._memory.items()}
            for name, chunk in self._descend(params, mean, memory, rate, part, after).items():
                if name not in kept:
                    kept[name] = empty(self._trainable)
                kept[name][part] = chunk
        self._memory = kept
        return after

    def take_turns(self) -> None:
        self._optimizer = _in_turns(self._optimizer)

    def state(self) -> RoleState:
        return dict(self._memory)

    def resume(self, state: RoleState) -> None:
        self._memory = {name: as_tensor(value) for name, value in state.items()}


class _Optimizing(WrappedAveraging):
    """Wraps a server's half, and descends towards its next model."""

    def __init__(self, inner: Averaging, trainable: int, spec: OptimizerSpec) -> None:
        super().__init__(inner)
        self._descent = ServerDescent(trainable, optimizer_of(spec), spec.rate)

    def absorb(self, params: Tensor, mean: Tensor, share: float, round: int) -> Tensor:
        if self._inner.broadcasts_mean:
            sent = self._inner.broadcast(params, round).view(-1, len(params))
            moved = self._descent.absorb(sent, mean.view_as(sent), share, round)
            return self._inner.absorb(params, moved.flatten(), share, round)
        return self._descent.absorb(params, self._inner.absorb(params, mean, share, round), share, round)

    def take_turns(self) -> None:
        self._inner.take_turns()
        self._descent.take_turns()

    def state(self) -> RoleState:
        return {**self._inner.state(), **prefixed(_PREFIX, self._descent.state())}

    def resume(self, state: RoleState) -> None:
        self._descent.resume(below(_PREFIX, state))
        self._inner.resume({name: value for name, value in state.items() if not name.startswith(_PREFIX)})


def optimized(strategy: Strategy, context: SeatContext) -> Strategy:
    """Wrap a strategy in course.server_optimizer, if any. Raises ConfigError if its steps would reach no client."""
    spec, model = context.settings.optimizer_layer(), context.learner.model
    if spec is None:
        return strategy
    if not context.seat:
        half = strategy.central()
        sends_model = not torch.equal(half.broadcast(model.initial, 0), half.broadcast(model.initial + 1, 0))
        require(
            not isinstance(half, Seatwise) and (sends_model or half.broadcasts_mean),
            f"course.server_optimizer is {spec.server_optimizer!r}, but the server of {context.settings.name} makes no "
            "global model from a mean of all updates; leave out course.server_optimizer",
        )
    return replace(strategy, central=lambda: _Optimizing(strategy.central(), model.layout.trainable_numel, spec))
