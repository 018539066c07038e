"""Notices a variance that momentum or rounding has made negative, whatever its name. This file does not need torch."""

import re
from collections.abc import Iterable
from typing import Any

import numpy.typing as npt

__all__ = ["NamedValues", "VarianceWatch", "is_named_variance"]

NamedValues = Iterable[tuple[str, npt.NDArray[Any]]]

_TRAINED = re.compile(r"(weight|bias|kernel|gamma|beta)$")  # a layer's scales begin at 1, and may well pass 0
_VARIANCE = re.compile(r"(?<![a-z])(?<!log_)(var|variance)s?_?$")  # its logarithm may well be negative
_FEWEST_BY_SIGN = 16  # entries; fewer weights are all positive by chance


class VarianceWatch:
    """Follows the tensors that have never had a negative entry, neither as loaded nor as this site has trained them."""

    def __init__(self, first: NamedValues) -> None:
        self.names = {name for name, values in first if _may_be_variance(name, values)}
        """The other methods need only these tensors."""
        self._positive: set[str] = set()  # a site that never trains a tensor of zeros knows nothing of its signs

    def note_trained(self, own: NamedValues) -> None:
        for name, values in own:
            if name in self.names and values.min() < 0:
                self.names.remove(name)
            elif name in self.names and values.any():
                self._positive.add(name)

    def made_negative(self, loaded: NamedValues) -> list[str]:
        """The tensors that have their first negative entries in these weights."""
        negative = [name for name, values in loaded if name in self.names and values.min() < 0]
        self.names.difference_update(negative)
        return [name for name in negative if name in self._positive]


def is_named_variance(name: str) -> bool:
    return _VARIANCE.search(name) is not None


def _may_be_variance(name: str, values: npt.NDArray[Any]) -> bool:
    if not values.size or _TRAINED.search(name) or values.min() < 0:
        return False
    return "var" in name or bool(values.any() if values.size >= _FEWEST_BY_SIGN else (values == 1).all())
