"""Keeps apart the examples that share a row of tokens, with padding between them.

`transformers` masks attention wherever `position_ids` do not go on by one. But recurrent and convolutional layers have
no mask, and some models ignore these ids. No setting tells which, so each model is tried.
"""

from collections.abc import Callable

import torch
from torch import Tensor

from p2pfl.data.tokens import PADDING

__all__ = ["PackingProbe", "in_own_rows", "is_packed", "places_of"]

Logits = Callable[..., Tensor]
"""Computes logits (rows, places, vocabulary) from tokens (rows, places), and optionally `position_ids`."""

_SAME = 1e-5  # share of the largest logit by which two results of the same operations may differ


def is_packed(tokens: Tensor) -> bool:
    """Whether a row has a token after padding."""
    return bool(((tokens[:, :-1] < 0) & (tokens[:, 1:] >= 0)).any())


def places_of(tokens: Tensor) -> Tensor:
    """The place of each token in its example, from 0.

    >>> places_of(torch.tensor([[7, 8, PADDING, 9, 9]])).tolist()
    [[0, 1, 0, 0, 1]]
    """
    every = torch.arange(tokens.shape[1], device=tokens.device).expand_as(tokens)
    begun = (every + 1).where(tokens < 0, 0).cummax(1).values  # the place after the last padding
    return (every - begun).clamp(min=0)


def in_own_rows(logits_of: Logits, tokens: Tensor, device: torch.device, *, by_length: bool) -> Tensor:
    """The logits of packed rows in host memory, for which each example is computed in a row of its own on `device`.

    `by_length`: compute examples of similar lengths together, so that at most half of each batch is padding.
    """
    present, places = tokens.flatten() >= 0, places_of(tokens).flatten()
    owner = ((present & (places == 0)).cumsum(0) - 1).clamp(min=0)  # padding counts to the example before it
    lengths = owner[present].bincount()
    alone = tokens.new_zeros(len(lengths), int(lengths.max()))
    alone[owner[present], places[present]] = tokens.flatten()[present]
    groups = lengths.log2().ceil() if by_length else torch.zeros(len(lengths))
    parts = []
    for group in sorted({*groups.tolist()}):
        chosen = groups == group
        logits = logits_of(alone[chosen, : int(lengths[chosen].max())].to(device))
        rows, within = chosen.cumsum(0) - 1, chosen[owner]
        parts.append(logits[rows[owner[within]], places[within]])
    found = parts[0] if len(parts) == 1 else torch.cat(parts)[groups[owner].argsort(stable=True).argsort()]
    return found.reshape(*tokens.shape, -1)


class PackingProbe:
    """Tries a language model on two short examples, in at most four forward passes.

    The two batches that it compares have the same shape and the same tokens, in other pairs. So rounding is the same in
    both, also with 16 bits or experts, and a small influence of one example on the other shows.
    """

    def __init__(self, logits_of: Logits, vocabulary: int, dtype: torch.dtype) -> None:
        """`dtype`: that in which the model computes."""
        examples = (torch.arange(1, 7) * vocabulary // 8).view(2, 3)  # special tokens are usually at either end
        gap = torch.full((2, 1), PADDING)
        self._batches = [torch.cat((examples, gap, second), 1) for second in (examples, examples.flip(0))]
        self._logits_of, self._rounding = logits_of, max(1e-3, 16 * torch.finfo(dtype).eps)
        self._alone = logits_of(self._batches[0])[:, :3]

    def is_causal(self) -> bool:
        """Whether the logits at a place do not depend on later tokens."""
        return _close(self._logits_of(self._batches[1])[:, :3], self._alone, self._rounding)

    def separates(self) -> bool:
        """Whether `position_ids` give an example the logits that it has alone, whatever comes before it."""
        try:
            one, other = (self._logits_of(each, position_ids=places_of(each))[:, 4:] for each in self._batches)
        except TypeError, ValueError, IndexError, RuntimeError:  # the model does not take these ids
            return False
        return _close(one, other.flip(0), _SAME) and _close(one, self._alone, self._rounding)


def _close(one: Tensor, other: Tensor, share: float) -> bool:
    """Some models rule out tokens by a huge negative logit, which says nothing about the size of the others."""
    possible = other > torch.finfo(torch.float16).min
    return not bool((one - other).where(possible, 0).abs().max() > share * other.where(possible, 0).abs().max())
