"""The model of a script with `p2pfl.join`: its first weights, and the hooks on its optimizer. It needs no torch."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator, Mapping, MutableMapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any

import numpy as np

from p2pfl.compute.array_functions import Correction
from p2pfl.errors import require
from p2pfl.learn.arrays import ArrayLayout, Floats
from p2pfl.learn.first_model import FirstModel, check_layout
from p2pfl.learn.own_weights import OwnArrays, OwnWeights

if TYPE_CHECKING:
    from torch import Tensor, nn

    from p2pfl.learn.own_module import OwnModule
    from p2pfl.learn.training.corrected import CorrectedSteps

__all__ = ["OwnModel"]


class OwnModel:
    """A torch module, or a dict of numpy arrays."""

    def __init__(self, model: nn.Module | MutableMapping[str, Any]) -> None:
        """Raises ConfigError if no course can train it."""
        self.given = model
        self.module: OwnModule | None = None
        self.weights: OwnWeights
        self._read: Callable[[], FirstModel]
        if isinstance(model, MutableMapping):
            self.weights = OwnArrays(model)
            self._read = partial(_first_of, model)
        else:
            from p2pfl.learn.own_module import OwnModule  # noqa: PLC0415 - a dict of arrays does not need torch

            self.weights = self.module = OwnModule(model)
            self._read = self.module.first
        self._first: FirstModel | None = None
        self._is_changed = False
        self._changing = threading.Lock()
        self._steps: CorrectedSteps | None = None

    @property
    def hooks(self) -> bool:
        """Whether its gradients can be corrected."""
        return self.module is not None

    @property
    def is_sharded(self) -> bool:
        """Whether it is a sharded module."""
        return self.module is not None and self.module.is_sharded

    def gathering(self, whole: Callable[[str, Tensor], Tensor]) -> AbstractContextManager[None]:
        """See `OwnModule.gathering`."""
        return nullcontext() if self.module is None else self.module.gathering(whole)

    def first(self) -> FirstModel:
        """The weights that the script has begun with. Raises ConfigError if rounds have replaced them.

        Those of later rounds have been trained on the site's data, and must not leave without the course's protection.
        """
        with self._changing:
            if self._first is None:
                sentence = "the hub asks for the first weights of your model, but it has trained since"
                require(not self._is_changed, f"{sentence}; start the script again")
                self._first = self._read()
                check_layout(self._first.layout, self._first.trainable)
            return self._first

    def other_buffers(self, weights: Mapping[str, Floats]) -> list[str]:
        """The names of the buffers that the script has filled with other values than these."""
        return [] if self.module is None or self._is_changed else self.module.other_buffers(weights)

    def load(self, weights: Mapping[str, Floats]) -> None:
        """Copy these weights into the model."""
        with self._changing:
            self._is_changed = True
        self.weights.load(weights)

    @contextmanager
    def keeping_mode(self) -> Iterator[None]:
        """Undo `model.eval()` after the block, for a loop that does not call `model.train()` in each round."""
        layers = [] if self.module is None else list(self.module.module.modules())
        modes = [layer.training for layer in layers]
        try:
            yield
        finally:
            for layer, is_training in zip(layers, modes, strict=True):
                layer.training = is_training

    def begin_training(self, correction: Correction | None) -> None:
        """Correct the optimizer's steps from now on, if the algorithm asks for it."""
        self.unhook()
        if correction is not None:
            from p2pfl.learn.training.corrected import CorrectedSteps  # noqa: PLC0415 - needs torch

            assert self.module is not None, "only a module is given corrections"
            self._steps = CorrectedSteps(self.module.tensors, *correction)

    def check_training(self, num_examples: int) -> None:
        """Raise ConfigError if the training has passed the hooks by, or has changed what the course does not send."""
        if self._steps is not None and num_examples:
            self._steps.require_steps()
        if self.module is not None:
            self.module.check_unsent()

    def end_training(self) -> int | None:
        """The number of steps, if they were counted."""
        if self._steps is None:
            return None
        self._steps.remove()
        return self._steps.steps

    def unhook(self) -> None:
        """Leave the optimizer alone."""
        if self._steps is not None:
            self._steps.remove()
        self._steps = None


def _first_of(arrays: Mapping[str, Any]) -> FirstModel:
    layout = ArrayLayout.of({name: array.shape for name, array in arrays.items()})
    layout.write(params := np.empty(layout.numel, np.float32), arrays)
    return FirstModel(layout.entries, len(layout.entries), "", params)
