"""The model with which a course begins, as names, shapes and numbers. This module does not need torch."""

from dataclasses import dataclass, field

from p2pfl.errors import require
from p2pfl.learn.arrays import ArrayLayout, Floats, Laid
from p2pfl.learn.state_entries import StateEntry

__all__ = ["FirstModel", "check_layout"]

_MAX_NAME = 1000  # characters
_MAX_AXES = 32


@dataclass(frozen=True, slots=True, eq=False)
class FirstModel:
    """All that the roles of a course need to know about a model that only the sites' own code can run."""

    layout: Laid
    trainable: int  # number of entries, from the first, that are parameters; the rest are buffers
    frozen: str  # the digest of the parameters that are in no vector; see `frozen_hash`
    params: Floats
    state: tuple[StateEntry, ...] = ()  # for Flower clients; see `entries_of`
    meanings: dict[str, str] = field(default_factory=dict)  # see `meanings_of`
    normalising: tuple[str, ...] = ()  # see `normalisation_layers`


def check_layout(layout: Laid, trainable: int) -> None:
    """Raise ConfigError for a layout that no model can have."""
    names = [name for name, _, _ in layout]
    usable = all(name.isprintable() and 0 < len(name) <= _MAX_NAME and name != "__metadata__" for name in names)
    require(usable and len(set(names)) == len(names), "the model's tensors need different, printable names")
    sound = all(len(shape) <= _MAX_AXES and min(stride, default=0) >= 0 for _, shape, stride in layout)
    require(sound, f"the model has a tensor with negative strides, or with more than {_MAX_AXES} axes")
    require(
        0 < trainable <= len(layout) and ArrayLayout(layout).numel > 0,
        "the model has no trainable parameter; if it is frozen, call requires_grad_() on those to train",
    )
