"""Stores frozen linear layers in 8 or 4 bits, by the functions of the package `bitsandbytes`.

That package's own layers keep their scales outside of their parameters. Here all are plain frozen parameters, so
threads share them, they move to a device, and the digest of the frozen weights covers them.
"""

import sys
from contextlib import nullcontext
from importlib import import_module
from typing import Any

import torch
from torch import Tensor, nn

from p2pfl.errors import needs_package
from p2pfl.learn.models.adapters import linear_layers
from p2pfl.learn.models.hub_code import without_hub_code

__all__ = ["QUANTIZED", "quantize"]

QUANTIZED = ("int8", "nf4")
_BLOCK = 64  # weights that share a scale in nf4; in int8, a row does


def quantize(module: nn.Module, form: str) -> None:
    """Replace the frozen linear layers of a module. `form`: one of QUANTIZED. Raises MissingPackage."""
    for name in [*linear_layers(module)]:
        layer: Any = module.get_submodule(name)
        if type(layer.weight) is nn.Parameter and not layer.weight.requires_grad:  # other types are quantized already
            module.set_submodule(name, _QuantizedLinear(layer, form))


def _functions() -> Any:
    guarded = nullcontext() if "bitsandbytes" in sys.modules else without_hub_code()
    with needs_package("model.parameters.base in 8 or 4 bits", "bitsandbytes>=0.49"), guarded:
        return import_module("bitsandbytes").functional


class _QuantizedLinear(nn.Module):
    """A frozen linear layer that restores its matrix for each product."""

    def __init__(self, layer: Any, form: str) -> None:
        super().__init__()
        matrix = (layer.weight if isinstance(layer, nn.Linear) else layer.weight.T).float().contiguous()
        self.form, self.shape, self.bias = form, matrix.shape, layer.bias
        if form == "int8":
            codes, scales, _ = _functions().int8_vectorwise_quant(matrix)
        else:
            codes, state = _functions().quantize_4bit(matrix.view(1, -1), blocksize=_BLOCK, quant_type=form)
            scales = state.absmax
        self.weight, self.scales = (nn.Parameter(each, requires_grad=False) for each in (codes, scales))

    def matrix(self, dtype: torch.dtype) -> Tensor:
        """The weights (outputs, inputs) as numbers."""
        functions = _functions()
        if self.form == "int8":
            found: Tensor = functions.int8_vectorwise_dequant(self.weight, self.scales)
            return found.to(dtype)
        row = torch.Size((1, self.shape.numel()))  # a block may span two rows of the matrix
        state = functions.QuantState(self.scales, row, blocksize=_BLOCK, quant_type=self.form, dtype=dtype)
        found = functions.dequantize_4bit(self.weight, state)
        matrix: Tensor = found.view(self.shape)
        return matrix

    def forward(self, inputs: Tensor) -> Tensor:
        outputs: Tensor = _QuantizedProduct.apply(inputs, self)
        return outputs if self.bias is None else outputs + self.bias


class _QuantizedProduct(torch.autograd.Function):
    """Restores the matrix again in the backward pass. torch would keep those of all layers until then."""

    @staticmethod
    def forward(ctx: Any, inputs: Tensor, layer: _QuantizedLinear) -> Tensor:
        ctx.layer = layer
        return nn.functional.linear(inputs, layer.matrix(inputs.dtype))

    @staticmethod
    def backward(ctx: Any, gradient: Tensor) -> tuple[Tensor, None]:
        return gradient @ ctx.layer.matrix(gradient.dtype), None
