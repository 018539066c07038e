"""Activations and their manual gradients, for the batched tier.

Every formula gives an element the same bits, wherever it is in a tensor. Some of torch's functions do not: sigmoid,
silu, elu and gelu process the last elements of a tensor by other instructions than the rest. A client's result would
then depend on the other clients in the computation.
"""

import math
from collections.abc import Callable
from dataclasses import dataclass

import torch
from torch import Tensor

from p2pfl.modules.internals import call_internal

__all__ = ["Activation", "elu", "gelu", "leaky_relu", "log_softmax", "logistic", "relu", "sigmoid", "silu", "tanh"]

_aten = torch.ops.aten


@dataclass(frozen=True, slots=True)
class Activation:
    """A function of each element, or of each example's row."""

    name: str
    forward: Callable[[Tensor], Tensor]  # may overwrite its input where `backward` does not need it
    backward: Callable[[Tensor, Tensor, Tensor], Tensor]  # from the output's gradient, the input and the output


def relu() -> Activation:
    """max(z, 0)."""
    return Activation("relu", torch.relu_, lambda d, _, a: _aten.threshold_backward.default(d, a, 0))


def tanh() -> Activation:
    """The hyperbolic tangent."""
    return Activation("tanh", torch.tanh_, lambda d, _, a: _aten.tanh_backward.default(d, a))


def sigmoid() -> Activation:
    """The logistic function."""
    return Activation("sigmoid", logistic, lambda d, _, a: _aten.sigmoid_backward.default(d, a))


def silu() -> Activation:
    """z times the logistic function of z."""
    return Activation("silu", lambda z: z * logistic(z), _silu_backward)


def gelu() -> Activation:
    """z times the standard normal distribution function of z."""
    return Activation("gelu", lambda z: z * _normal(z), _gelu_backward)


def leaky_relu(negative_slope: float) -> Activation:
    """ReLU with a slope below zero."""
    return Activation(
        "leaky_relu",
        lambda z: torch.nn.functional.leaky_relu(z, negative_slope),
        lambda d, z, _: _aten.leaky_relu_backward.default(d, z, negative_slope, False),
    )


def elu(alpha: float) -> Activation:
    """The exponential linear unit."""
    return Activation(
        "elu",
        lambda z: torch.where(z > 0, z, z.expm1().mul_(alpha)),
        lambda d, _, a: _aten.elu_backward.default(d, alpha, 1.0, 1.0, True, a),
    )


def log_softmax() -> Activation:
    """The logarithm of the softmax of each row. torch computes every row separately, in both directions."""
    return Activation(
        "log_softmax",
        lambda z: torch.log_softmax(z, 2),
        lambda d, _, a: call_internal(_aten, "_log_softmax_backward_data.default", d, a, 2, a.dtype),
    )


def logistic(z: Tensor) -> Tensor:
    """1 / (1 + exp(-z))."""
    return z.neg().exp_().add_(1).reciprocal_()


def _silu_backward(d: Tensor, z: Tensor, _: Tensor) -> Tensor:
    s = logistic(z)
    return d * (s * (1 + z * (1 - s)))


def _normal(z: Tensor) -> Tensor:
    return z.mul(math.sqrt(0.5)).erf_().add_(1).mul_(0.5)


def _gelu_backward(d: Tensor, z: Tensor, _: Tensor) -> Tensor:
    density = z.square().mul_(-0.5).exp_().mul_(1 / math.sqrt(2 * math.pi))
    return d * density.mul_(z).add_(_normal(z))
