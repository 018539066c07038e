"""Stops a `train.function` that takes the flat vector to be in torch's order, though convolutions are channels-last.

The checks compare values, not addresses. So they also find a copy of the vector, and leave alone the vectors that a
function flattens for its own use.
"""

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from p2pfl.errors import ConfigError
from p2pfl.learn.params import Entry, Layout
from p2pfl.learn.training.train import Fit

__all__ = ["check_returned", "checked_cuts"]

_SHAPING = frozenset(("view", "view_as", "reshape", "reshape_as", "unflatten"))
_CUT = 1e-6  # a piece that was cut from a vector differs from it only by a factor and by rounding
_TRAINED = 0.3  # a training moves the weights, but never this close to a permutation of those that it began with
_FEWEST = 64  # weights; fewer could come that close by chance


def checked_cuts(work: Fit, names: Sequence[str]) -> AbstractContextManager[object]:
    """Within its block, a piece of `params` or `drift` cannot be put into the shape of a convolution's weights."""
    vectors = {name: getattr(work, name) for name in ("params", "drift") if name in names}
    vectors = {name: vector for name, vector in vectors.items() if vector is not None}
    entries = _reordered(work.model.layout) if vectors else []
    return _Cuts(work.spec.function, entries, vectors) if entries else nullcontext()


def check_returned(work: Fit, returned: Tensor) -> None:
    """Raise ConfigError if the trained vector has its convolutions in torch's order."""
    entry = next((each for each in _reordered(work.model.layout) if each.numel >= _FEWEST), None)
    if entry is None:
        return
    if _is_like(_stored(returned, entry), _as_in_torch(work.params, entry), _stored(work.params, entry), _TRAINED):
        raise _refusal(work.spec.function, "returns a vector")


class _Cuts(TorchFunctionMode):
    def __init__(self, path: str, entries: Sequence[Entry], vectors: Mapping[str, Tensor]) -> None:
        super().__init__()
        self._path, self._entries, self._vectors = path, entries, vectors

    def __torch_function__(
        self,
        func: Callable[..., Any],
        types: Sequence[type],
        args: Sequence[Any] = (),
        kwargs: Mapping[str, Any] | None = None,
    ) -> Any:
        found = func(*args, **(kwargs or {}))
        if getattr(func, "__name__", "") in _SHAPING and args and args[0].dim() == 1:
            for entry in self._entries:
                if found.shape == entry.shape:
                    self._check(args[0], entry)
        return found

    def _check(self, piece: Tensor, entry: Entry) -> None:
        for name, vector in self._vectors.items():
            covers = entry.offset + entry.numel <= len(vector)  # a drift may lack the averaged tensors
            if covers and _is_like(piece, _stored(vector, entry), _as_in_torch(vector, entry), _CUT):
                raise _refusal(self._path, f"reads {name}")


def _reordered(layout: Layout) -> list[Entry]:
    """The entries whose order in the vector is not torch's. With one channel or a kernel of 1 x 1, both are alike."""
    convolutions = (entry for entry in layout.entries if len(entry.shape) == 4 and entry.stride[1] == 1)
    return [entry for entry in convolutions if entry.shape[1] > 1 and entry.shape[2:] != (1, 1)]


def _stored(vector: Tensor, entry: Entry) -> Tensor:
    return vector[entry.offset : entry.offset + entry.numel]


def _as_in_torch(vector: Tensor, entry: Entry) -> Tensor:
    return _stored(vector, entry).as_strided(entry.shape, entry.stride).flatten()


def _is_like(values: Tensor, wrong: Tensor, right: Tensor, share: float) -> bool:
    """Whether the angle of `values` to `wrong` is small beside that to `right`, by 1 - |cosine|. Scale is ignored."""
    ours = values.detach().cpu().double()
    to_wrong, to_right = (1 - torch.cosine_similarity(ours, each.cpu().double(), 0).abs() for each in (wrong, right))
    return bool(to_right > _CUT and to_wrong < share * to_right)  # equal weights look alike in any order


def _refusal(path: str, action: str) -> ConfigError:
    return ConfigError(
        f"train.function {path!r} {action} in torch's order, but the flat vector stores convolutions channels-last; "
        "take the parameter `module` and train that in place, or read and write a vector through "
        "`model.layout.views(vector)`"
    )
