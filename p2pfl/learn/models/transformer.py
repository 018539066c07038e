"""A small decoder-only transformer, to be trained from scratch.

The architecture is that of A. Radford et al.: "Language Models are Unsupervised Multitask Learners", 2019, without
biases and dropout. The default sizes are those that nanoGPT suggests for a CPU, https://github.com/karpathy/nanoGPT.
"""

import math
from collections.abc import Sequence

from torch import Tensor, nn
from torch.nn import functional

from p2pfl.errors import require

__all__ = ["Transformer"]

_DEVIATION = 0.02  # of the initial weights


def _linear(inputs: int, outputs: int, deviation: float = _DEVIATION) -> nn.Linear:
    layer = nn.Linear(inputs, outputs, bias=False)
    nn.init.normal_(layer.weight, std=deviation)
    return layer


class _DecoderLayer(nn.Module):
    """Attention to earlier places, then a perceptron. Each adds its result to its input."""

    def __init__(self, width: int, heads: int, layers: int) -> None:
        super().__init__()
        small = _DEVIATION / math.sqrt(2 * layers)  # so that the sum over all layers does not grow with their number
        self._heads = heads
        self.project = nn.Sequential(nn.LayerNorm(width, bias=False), _linear(width, 3 * width))
        self.merge = _linear(width, width, small)
        self.perceptron = nn.Sequential(
            nn.LayerNorm(width, bias=False), _linear(width, 4 * width), nn.GELU(), _linear(4 * width, width, small)
        )

    def forward(self, states: Tensor) -> Tensor:
        parts = self.project(states).unflatten(2, (3, self._heads, -1)).unbind(2)
        queries, keys, values = (part.transpose(1, 2) for part in parts)
        attended = functional.scaled_dot_product_attention(queries, keys, values, is_causal=True)
        states = states + self.merge(attended.transpose(1, 2).flatten(2))
        following: Tensor = states.add(self.perceptron(states))
        return following


class Transformer(nn.Module):
    """Predicts the next token at each place of a row. The embedding is also the output layer."""

    def __init__(
        self, input_shape: Sequence[int], outputs: int, layers: int = 4, heads: int = 4, width: int = 128
    ) -> None:
        super().__init__()
        require(len(input_shape) == 1, "model transformer needs text; set data.task to 'language', or use mlp")
        require(
            min(layers, heads, width) >= 1 and width % heads == 0,
            f"model.parameters has layers = {layers}, heads = {heads} and width = {width}; "
            "all must be at least 1, and width a multiple of heads",
        )
        self.tokens, self.places = nn.Embedding(outputs, width), nn.Embedding(input_shape[0], width)
        for table in (self.tokens, self.places):
            nn.init.normal_(table.weight, std=_DEVIATION)
        self.layers = nn.Sequential(*(_DecoderLayer(width, heads, layers) for _ in range(layers)))
        self.norm = nn.LayerNorm(width, bias=False)

    def forward(self, tokens: Tensor) -> Tensor:
        """Logits (batch, vocabulary, places) for tokens (batch, places). Negative tokens are padding."""
        states = self.tokens(tokens.clamp(min=0)) + self.places.weight[: tokens.shape[1]]
        return functional.linear(self.norm(self.layers(states)), self.tokens.weight).transpose(1, 2)
