"""Finds the scores among the outputs of a model that returns a tuple, a dict or an object; see `model.scores`."""

from collections.abc import Mapping
from typing import Any

from torch import Tensor

from p2pfl.errors import ConfigError

__all__ = ["refuse_without_scores", "scores_of"]


def scores_of(outputs: Any, place: int | str) -> Any:
    """The part of the outputs that `place` names, or the outputs as they are if there is none.

    Without a place, it is the part named `logits`, or the only one that can be scores. Widths decide nothing: features
    may be as wide as the scores, and a host may know only some of the classes.
    """
    if isinstance(outputs, Tensor):
        return outputs
    parts = _parts(outputs)
    if place == "":
        return next(iter(parts.values())) if len(parts) == 1 else parts.get("logits", outputs)
    name = str(place)
    if isinstance(outputs, tuple | list) and name.removeprefix("-").isdecimal():
        parts = _parts(dict(enumerate(outputs)) | dict(enumerate(outputs, -len(outputs))))
    return parts.get(name, outputs)


def refuse_without_scores(outputs: Any, place: int | str, classes: int) -> None:
    """Raise ConfigError if the outputs have no scores at `place`. It suggests a part with an entry for each class."""
    if isinstance(scores_of(outputs, place), Tensor):
        return
    parts = _parts(outputs)
    returned = f"the model returns a {type(outputs).__name__}"
    if not parts:
        raise ConfigError(f"model.name: {returned} with no tensor of scores; return one, alone or in a tuple or dict")
    fitting = [name for name, part in parts.items() if part.shape[1:2] == (classes,)]
    shapes = ", ".join(f"{name}: {tuple(part.shape[1:])}" for name, part in parts.items())
    likely = (fitting or list(parts))[-1]
    raise ConfigError(
        f"model.scores is {'not set' if place == '' else repr(place)}, but {returned} with the shapes {shapes}; "
        f"name the part that has the scores, as in model.scores = {likely if likely.isdecimal() else repr(likely)}"
    )


def _parts(outputs: Any) -> dict[str, Tensor]:
    """The parts that can be scores, by name or position, as in `0.1` if nested. A single number, as a loss, cannot."""
    if isinstance(outputs, tuple | list):
        outputs = dict(zip(getattr(outputs, "_fields", range(len(outputs))), outputs, strict=True))
    elif not isinstance(outputs, Mapping):
        outputs = {name: getattr(outputs, name, None) for name in dir(outputs) if not name.startswith("_")}
    found: dict[str, Tensor] = {}
    for name, part in outputs.items():
        if isinstance(part, tuple | list | Mapping):
            found |= {f"{name}.{inner}": tensor for inner, tensor in _parts(part).items()}
        elif isinstance(part, Tensor) and part.is_floating_point() and part.dim() > 0:
            found[str(name)] = part
    return found
