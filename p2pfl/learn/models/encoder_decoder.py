"""A small transformer with an encoder and a decoder, for classes, spans and sequences. It is trained from scratch.

The architecture is that of A. Vaswani et al.: "Attention Is All You Need", NeurIPS 2017,
https://arxiv.org/abs/1706.03762, with learned positions, normalisation before each block, and no dropout.
"""

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.errors import require

__all__ = ["EncoderDecoder"]

_NEVER = -1e4  # the logit of a place that is padding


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
