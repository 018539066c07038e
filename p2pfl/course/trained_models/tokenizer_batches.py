"""Lets a trained model take batches as its tokenizer pads them. In training, PADDING fills the ends of the rows."""

import logging
from collections.abc import Mapping
from functools import cached_property
from typing import Any

from torch import Tensor, nn

from p2pfl.data.specs import DataSpec
from p2pfl.data.tokens import PADDING, auto_tokenizer
from p2pfl.errors import UserError, require
from p2pfl.learn.models.pretrained import LanguageModel
from p2pfl.system.declarations import signature_of

__all__ = ["TokenizerBatches", "with_tokenizer_padding"]

log = logging.getLogger("p2pfl.app")


def with_tokenizer_padding(module: nn.Module, spec: DataSpec) -> nn.Module:
    """Add the hook `TokenizerBatches` if the examples are rows of tokens, unless the module takes a mask itself."""
    if spec.tokenizer and "attention_mask" not in signature_of(module.forward).parameters:
        hook = TokenizerBatches(spec.tokenizer, has_output_per_token=spec.task == "language")
        module.register_forward_pre_hook(hook, with_kwargs=True)
    return module


class TokenizerBatches:
    """A hook that turns `model(**batch)`, `model(batch)` and `model(batch["input_ids"])` into rows as in training."""

    def __init__(self, tokenizer: str, *, has_output_per_token: bool) -> None:
        self._tokenizer = tokenizer
        self._has_output_per_token = has_output_per_token

    def __call__(
        self, module: nn.Module, given: tuple[Any, ...], named: dict[str, Any]
    ) -> tuple[tuple[Any, ...], dict[str, Any]] | None:
        if given and isinstance(given[0], Mapping):
            given, named = given[1:], {**given[0], **named}
        if not given and "input_ids" not in named:
            return None
        named = dict(named)
        tokens, *more = given or (named.pop("input_ids"),)
        is_batch = isinstance(tokens, Tensor) and tokens.dim() == 2
        require(is_batch, 'input_ids is no tensor with a row for each text; give the tokenizer return_tensors="pt"')
        types = named.pop("token_type_ids", None)
        is_single = types is None or not types.any()
        require(is_single, "token_type_ids marks pairs of texts, but the course trained on single ones; join each pair")
        mask = named.pop("attention_mask", None)
        is_text = self._is_text(tokens) if mask is None else mask.bool()
        return (self._rows(module, tokens, is_text), *more), named

    def _is_text(self, tokens: Tensor) -> Tensor:
        """The mask of a batch that comes without one. A text may name the padding token between two others."""
        if (tokens < 0).any() or self._pad_token is None:
            return tokens >= 0
        is_other = tokens != self._pad_token
        has_begun = is_other.cumsum(1) > 0
        goes_on = is_other.flip(1).cumsum(1).flip(1) > 0
        return has_begun & goes_on

    def _rows(self, module: nn.Module, tokens: Tensor, is_text: Tensor) -> Tensor:
        rows = tokens.where(is_text, PADDING)
        if is_text[:, 0].all() or isinstance(module, LanguageModel):  # it counts places from the first token
            return rows
        mend = 'give the tokenizer padding_side="right"'
        require(
            not self._has_output_per_token, f"input_ids is padded on the left, which this model cannot take; {mend}"
        )
        return rows.gather(1, (~is_text).long().argsort(dim=1, stable=True))

    @cached_property
    def _pad_token(self) -> int | None:
        """None if there is none, or if it also begins or ends texts. Only a mask can then tell the padding."""
        try:
            tokenizer = auto_tokenizer(self._tokenizer, "a batch without an attention_mask")
        except UserError as error:
            log.warning("the padding token is not known, so give attention_mask with padded batches: %s", error)
            return None
        token: int | None = tokenizer.pad_token_id
        return None if token in (tokenizer.bos_token_id, tokenizer.eos_token_id) else token
