"""Applies `data.augment` to the inputs of a batch; see `Task.augmented`."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from torch import Tensor

from p2pfl.data.arrays.augmentations import AUGMENTATIONS, MOVING
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, require
from p2pfl.learn.import_path import failure_of, load_callable, loaded_once
from p2pfl.learn.seeded import seeded

__all__ = ["Augmentation"]

_OWN = "name a function of your own there, or augment in a torch Dataset with data.live"


@loaded_once  # run a file once, not for every batch
def _step(name: str) -> Callable[[Any], Any]:
    return AUGMENTATIONS[name] if name in AUGMENTATIONS else load_callable("data.augment", name)


@dataclass(frozen=True, slots=True)
class Augmentation:
    """Random changes of the inputs of a batch, one after the other."""

    names: tuple[str, ...]

    @classmethod
    def of(cls, names: Sequence[str], kind: DataSchema) -> Augmentation:
        """The changes that `data.augment` names. Raises ConfigError for one that does not suit the examples."""
        for name in names:
            _step(name)
            if name in AUGMENTATIONS:
                _check(name, kind)
        return cls(tuple(names))

    def __call__(self, inputs: Any, seed: int) -> Any:
        """The changed inputs. Raises ConfigError if a function of the user fails."""
        with seeded(seed):
            for name in self.names:
                inputs = _own(name, inputs) if name not in AUGMENTATIONS else _built_in(name, inputs)
        return inputs


def _check(name: str, kind: DataSchema) -> None:
    has = f"data.augment has {name!r}"
    numbers = not kind.codes and all(each.holds == "numbers" for each in kind.fields)
    require(numbers and kind.is_one_tensor, f"{has}, which needs examples that are one tensor of floats; {_OWN}")
    images = f"{has}, which needs images (channels, height, width), but the examples have the shape {kind.shape}"
    require(name == "noise" or len(kind.shape) == 3, f"{images}; use noise, or {_OWN}")
    require(name != "grey" or kind.shape[0] == 3, f"{has}, but the images do not have three channels; leave it out")
    moved = f"{has}, which moves the pixels but not their labels; change both in a torch Dataset, with data.live"
    require(name not in MOVING or len(kind.targets) < 2, moved)


def _built_in(name: str, inputs: Any) -> Any:
    step = AUGMENTATIONS[name]
    return step(inputs) if isinstance(inputs, Tensor) else {field: step(each) for field, each in inputs.items()}


def _own(path: str, inputs: Any) -> Any:
    try:
        changed = _step(path)(inputs)
    except Exception as error:  # the user's function may raise anything
        raise ConfigError(f"data.augment {path!r} failed: {failure_of(error)}") from error
    what = f"data.augment {path!r} returns a {type(changed).__name__}"
    require(isinstance(changed, type(inputs)), f"{what}; return the changed inputs, a {type(inputs).__name__}")
    return changed
