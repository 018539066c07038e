"""Offsite tuning: sites train the first and last layers of a transformer, around a frozen part of its middle.

G. Xiao, J. Lin, S. Han: "Offsite-Tuning: Transfer Learning without Full Model", 2023, https://arxiv.org/abs/2302.04870.
Deviation: the emulator only drops layers. It is not trained to imitate the whole middle.
"""

from typing import Any

from torch import nn

from p2pfl.errors import ConfigError, require
from p2pfl.learn.models.text_parts import text_body, text_settings

__all__ = ["emulator_of", "ends_of", "kept_layers", "train_ends"]

_ENDS = "emulator_ends"  # in the configuration of an emulator


def _layers(model: Any) -> nn.ModuleList:
    count = getattr(text_settings(model), "num_hidden_layers", 0)
    for module in text_body(model).modules():
        if isinstance(module, nn.ModuleList) and len(module) == count:
            return module
    raise ConfigError(f"{model.name_or_path} has no single stack of layers, so it has no ends; name another model")


def kept_layers(count: int, ends: int, keep: float) -> list[int]:
    """The places of an emulator's layers: both ends, and an evenly spaced share of the middle.

    >>> kept_layers(12, 2, 0.5)
    [0, 1, 2, 4, 7, 9, 10, 11]
    """
    middle = count - 2 * ends
    kept = max(1, round(keep * middle))
    spaced = (ends + round(at * (middle - 1) / max(1, kept - 1)) for at in range(kept))
    return [*range(ends), *spaced, *range(count - ends, count)]


def emulator_of(model: Any, ends: int, keep: float) -> list[int]:
    """Drop layers from the middle of a model of `transformers`, and return the places of those that stay."""
    layers, settings = _layers(model), text_settings(model)
    count = len(layers)
    require(0 < 2 * ends < count, f"--ends is {ends}, but the model has {count} layers; give 1 to {(count - 1) // 2}")
    require(0 < keep <= 1, f"--keep is {keep}; give a share above 0, up to 1")
    kept = kept_layers(count, ends, keep)
    for place in sorted({*range(count)} - {*kept}, reverse=True):
        del layers[place]
    for name, value in settings.to_dict().items():  # such as the kind of each layer's attention
        if "layer" in name and isinstance(value, list) and len(value) == count:
            setattr(settings, name, [value[place] for place in kept])
    settings.num_hidden_layers = len(kept)
    setattr(model.config, _ENDS, ends)
    return kept


def ends_of(model: Any) -> int:
    """The number of real layers at each end of an emulator; 0 for another model."""
    found = getattr(model.config, _ENDS, 0)
    return found if type(found) is int else 0


def train_ends(model: Any, ends: int) -> None:
    """Freeze all but so many layers at each end. 0: as many as the emulator has. Raises ConfigError."""
    layers, own, name = _layers(model), ends_of(model), model.name_or_path
    fix = "make one with p2pfl emulator, or set model.parameters.ends"
    require(ends > 0 or own > 0, f"model.parameters.method is ends, but {name} is no emulator; {fix}")
    given = f"model.parameters.ends is {ends or own}"
    require(not (own and ends and own != ends), f"{given}, but {name} has {own} real layers at each end; leave it out")
    ends = ends or own
    require(2 * ends <= len(layers), f"{given}, but {name} has only {len(layers)} layers; lower it")
    model.requires_grad_(False)
    for layer in (*layers[:ends], *layers[-ends:]):
        layer.requires_grad_()
