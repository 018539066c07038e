"""Two small transformers that are trained from scratch: a decoder alone, and an encoder with a decoder.

The first is that of A. Radford et al.: "Language Models are Unsupervised Multitask Learners", 2019, without biases and
dropout. The default sizes are those that nanoGPT suggests for a CPU, https://github.com/karpathy/nanoGPT.

The second is that of A. Vaswani et al.: "Attention Is All You Need", NeurIPS 2017, https://arxiv.org/abs/1706.03762,
with learned positions, normalisation before each block, and no dropout.
"""

from __future__ import annotations

import math
from collections.abc import Sequence

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.errors import require

__all__ = ["EncoderDecoder", "Transformer"]

_DEVIATION = 0.02  # of the initial weights
_NEVER = -1e4  # the logit of a place that is padding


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
        return states.add(self.perceptron(states))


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


class EncoderDecoder(nn.Module):
    """Has the parts `tokens`, `places`, `encoder`, `decoder` and `head`. Tokens count from 1; others are padding.

    Its methods besides `forward` are those that the algorithm `atc` needs. The token `vocabulary` hides a word.
    """

    def __init__(
        self,
        outputs: int,
        vocabulary: int = 0,
        *,
        width: int = 64,
        layers: int = 2,
        heads: int = 4,
        length: int = 512,
        per_token: bool = False,
    ) -> None:
        """`vocabulary`: above every token; `length`: of the longest text; `per_token`: outputs for each token."""
        super().__init__()
        needs = "model encoder-decoder needs the number of tokens"
        require(vocabulary > 1, f"{needs}; set model.parameters.vocabulary above the highest one")
        require(
            min(layers, heads, width, length) >= 1 and width % heads == 0,
            f"model.parameters has layers = {layers}, heads = {heads}, width = {width} and length = {length}; "
            "all must be at least 1, and width a multiple of heads",
        )
        self.vocabulary, self.width, self._per_token = vocabulary, width, per_token
        self.tokens, self.places = nn.Embedding(vocabulary + 1, width), nn.Embedding(length, width)
        for table in (self.tokens, self.places):
            nn.init.normal_(table.weight, std=width**-0.5)
        self.encoder, self.decoder = (
            nn.ModuleList(kind(width, heads, 4 * width, 0.0, batch_first=True, norm_first=True) for _ in range(layers))
            for kind in (nn.TransformerEncoderLayer, nn.TransformerDecoderLayer)
        )
        self.head = nn.Linear(width, outputs)

    def forward(self, tokens: Tensor, previous: Tensor | None = None) -> Tensor:
        """Logits for each place of `previous` if it is given, else for each token or for each text."""
        states, padding = self._encoded(tokens), (tokens <= 0)[..., None]
        if previous is not None:
            states = self._decoded(states, tokens, previous)
        elif not self._per_token:
            states = states.masked_fill(padding, 0).sum(1) / (~padding).sum(1)
        logits: Tensor = self.head(states)
        return logits.masked_fill(padding, _NEVER) if previous is None and self._per_token else logits

    def fill(self, tokens: Tensor) -> Tensor:
        """The encoder's logits (texts, places, vocabulary) for the word at each place."""
        return self._words(self._encoded(tokens))

    def restore(self, tokens: Tensor, previous: Tensor) -> Tensor:
        """The decoder's logits (texts, places, vocabulary) for the word after each of `previous`."""
        return self._words(self._decoded(self._encoded(tokens), tokens, previous))

    def summary(self, tokens: Tensor) -> Tensor:
        """The decoder's state (texts, width) before its first word."""
        return self._decoded(self._encoded(tokens), tokens, tokens.new_zeros(len(tokens), 1))[:, 0]

    def _words(self, states: Tensor) -> Tensor:
        return functional.linear(states, self.tokens.weight[:-1])

    def _embedded(self, tokens: Tensor) -> Tensor:
        states: Tensor = self.tokens(tokens.clamp(min=0)) + self.places(torch.arange(tokens.shape[1]).to(tokens))
        return states

    def _encoded(self, tokens: Tensor) -> Tensor:
        states = self._embedded(tokens)
        for layer in self.encoder:
            states = layer(states, src_key_padding_mask=tokens <= 0)
        return functional.layer_norm(states, (self.width,))

    def _decoded(self, encoded: Tensor, tokens: Tensor, previous: Tensor) -> Tensor:
        states = self._embedded(previous)
        later = torch.ones(previous.shape[1], previous.shape[1], dtype=torch.bool, device=previous.device).triu(1)
        for layer in self.decoder:
            states = layer(states, encoded, tgt_mask=later, memory_key_padding_mask=tokens <= 0)
        return functional.layer_norm(states, (self.width,))
