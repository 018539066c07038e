"""Finds the part of a pretrained model that reads text. Models that also take images or sound nest its settings."""

import math
from typing import Any

from torch import nn

__all__ = ["has_position_table", "longest_input", "text_body", "text_settings"]


def text_settings(model: Any) -> Any:
    """The configuration of the text part."""
    return model.config if hasattr(model.config, "vocab_size") else model.config.get_text_config()


def text_body(model: Any) -> Any:
    """The layers below the head that a text passes. For a model of images, all layers below the head."""
    settings = text_settings(model)
    if settings is not model.config:
        for module in model.base_model.modules():
            if getattr(module, "config", None) is settings:
                return module.base_model
    return model.base_model


def longest_input(model: Any) -> float:
    """The most tokens that a model was made for. RoBERTa and its like count places from above their padding token."""
    most: float = getattr(text_settings(model), "max_position_embeddings", math.inf)
    tables = (module for name, module in text_body(model).named_modules() if name.endswith("position_embeddings"))
    padding: int | None = getattr(next(tables, None), "padding_idx", None)
    return most if padding is None else most - padding - 1


def has_position_table(model: Any) -> bool:
    """Whether a language model has learned a vector for each place. Only the others can take longer inputs."""
    most, tokens = getattr(text_settings(model), "max_position_embeddings", math.inf), model.get_input_embeddings()
    tables = (each for each in text_body(model).modules() if isinstance(each, nn.Embedding) and each is not tokens)
    return any(most <= table.num_embeddings <= most + 2 for table in tables)  # those of OPT and BART have two more
