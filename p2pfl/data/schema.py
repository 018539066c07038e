"""The kind of a data set's examples, as plain values: hosts of a course share it, and models are built for it.

This module does not import torch.
"""

import math
import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Literal

import msgspec

from p2pfl.data.input_columns import InputColumn
from p2pfl.data.scaling import Scaling
from p2pfl.errors import ConfigError, require

__all__ = [
    "EDGES", "EDGE_VALUES", "NO_LINK", "PAIRS", "DataSchema", "FieldKind", "ImageScale", "is_withheld", "level_of",
    "placeholder",
]  # fmt: skip

_MAX_WEIGHTS = 1 << 28  # of a single layer from the inputs to the classes: 1 GiB
_MAX_TOKENS = 1 << 22
_MAX_FIELDS = 256
_PLACEHOLDER = re.compile(r"(?:^|=)\(withheld \d+\)\Z")
_MAX_RATED = 1 << 26  # users and items together

ImageScale = Literal["", "channel", "pixel"]
"""The part of an image that has a mean and a divisor of its own, if images are scaled for their depth."""


def placeholder(number: int) -> str:
    """The name that a description has for a class or a category whose value stays at its site."""
    return f"(withheld {number})"


def is_withheld(name: str) -> bool:
    """Whether the name of a class, a category or its feature is a placeholder."""
    return _PLACEHOLDER.search(name) is not None


@dataclass(frozen=True, slots=True)
class FieldKind:
    """A description of one of the tensors that an example consists of."""

    name: str
    holds: Literal["numbers", "codes", "flags"]
    """Floats, integers or booleans."""
    shape: tuple[int, ...]
    """For one example. An axis whose length differs between examples has 0."""

    def suits(self, other: FieldKind) -> bool:
        """Whether one model can take both fields. Sequences may have any length, and images any size."""
        if (self.name, self.holds, len(self.shape)) != (other.name, other.holds, len(other.shape)):
            return False
        if len(self.shape) == 3 and self.holds == "numbers":
            return self.shape[0] == other.shape[0]
        return all(one == another or 0 in (one, another) for one, another in zip(self.shape, other.shape, strict=True))

    def __str__(self) -> str:
        return f"{self.name} ({self.holds}, {' x '.join(str(size or 'any') for size in self.shape) or 'one'})"


@dataclass(frozen=True, slots=True)
class DataSchema:
    """A description of examples that contains none of them."""

    features: tuple[str, ...] = ()
    """The names of a table's encoded columns; empty if there are none."""
    classes: tuple[str, ...] = ()
    """The names of the classes, in the order of their numbers."""
    shape: tuple[int, ...] = ()
    """The shape of one example; empty if it is not known."""
    codes: bool = False
    """Whether examples are integer codes, such as tokens, and not measurements."""
    targets: tuple[int, ...] = ()
    """The shape of one target."""
    vocabulary: int = 0
    """The number of tokens, if targets are tokens."""
    sizes: tuple[int, ...] = ()
    """For ratings: the numbers of users and items."""
    level: float = 0.0
    """For ratings: their mean, which a model begins with."""
    scaling: Scaling | None = None
    """The scaling of features, if all hosts must use the same."""
    fills: tuple[float, ...] = ()
    """For each feature, the number that replaces a missing cell, if all hosts use the same."""
    label_scale: tuple[float, float] | None = None
    """The mean and the divisor of a numeric label, if the model is trained on scaled labels."""
    rows: int = 0
    """The training rows of all sites, if they have prepared their data together."""
    dates: tuple[str, ...] = ()
    """The features that are dates, as days since 1970."""
    fields: tuple[FieldKind, ...] = ()
    """The tensors of an example, if the examples are in a store."""
    task: str = ""
    """The name of a built-in task, if it does not follow from the other values."""
    inputs: tuple[InputColumn, ...] = field(default=(), kw_only=True)
    """The columns that data.derive and data.where read at the site that has described its data."""
    codebook: str = field(default="", kw_only=True)
    """A hash of the label's value labels, if the model learns their codes as a quantity."""
    node_hash: str = field(default="", repr=False, kw_only=True)
    """For triples: a hash of the names of the nodes, which all sites have, in the order of their rows."""
    class_values: bool = field(default=False, repr=False, kw_only=True)
    """Only in an outline: whether the classes are numbers in an array, and not names that may look like numbers."""
    image_scale: ImageScale = field(default="", repr=False, kw_only=True)
    """Only in an outline: the scale that the sum of all sites gives to images of more than 8 bits."""
    item_list: str = field(default="", repr=False, kw_only=True)
    """`items` as JSON. A message takes one long text, but no list with a large catalogue."""
    column_order: str = field(default="", repr=False, kw_only=True)
    """The columns of a data set of `datasets`. Unlike `features`, they are read as an array, and never moved.

    It has a line for each name, because a message takes no list as long as the columns may be."""

    @property
    def items(self) -> tuple[str, ...] | None:
        """For sites with their own ratings: the items that they have named, in the order of their rows.

        None: the sites agree on no ids, because they have the same file or lists of all. Raises ConfigError.
        """
        try:
            return msgspec.json.decode(self.item_list, type=tuple[str, ...]) if self.item_list else None
        except msgspec.DecodeError as error:
            raise ConfigError(f"the names of items cannot be read: {error}") from error

    def with_items(self, items: Sequence[str] | None) -> DataSchema:
        """The description with these `items`."""
        return replace(self, item_list="" if items is None else msgspec.json.encode(items).decode())

    @property
    def is_one_tensor(self) -> bool:
        """Whether the inputs of an example are a single tensor, of the same shape in all examples."""
        return len(self.fields) <= 1 and 0 not in self.shape

    @property
    def width(self) -> int:
        """The number of values that have a scale of their own: features, or the channels or pixels of images."""
        return self.shape[0] if len(self.shape) == 3 and self.image_scale != "pixel" else math.prod(self.shape)

    def check(self) -> None:
        """Raise ConfigError if the description is invalid, or would need a model above the size limits."""
        numbers = (*self.shape, *self.targets, *self.sizes)
        described = min(numbers, default=0) >= 0 if self.fields else bool(self.shape) and min(numbers) >= 1
        require(described, f"examples of shape {self.shape[:8]} cannot be described")
        self._check_fields()
        width, outputs = math.prod(self.shape), max(len(self.classes), math.prod(self.targets))
        small = width * outputs <= _MAX_WEIGHTS and 0 <= self.vocabulary <= _MAX_TOKENS
        large = f"examples of {width} numbers with {outputs} outputs are above the size limit"
        require(small and sum(self.sizes) <= _MAX_RATED, large)
        named = not self.features or (len(self.shape) == 1 and len(self.features) == self.shape[0])
        require(named, f"{len(self.features)} names of features do not fit the shape {self.shape[:8]}")
        require(len(set(self.classes)) == len(self.classes), "two classes have the same name")
        items = self.items or ()
        fit = self.items is None or (len(self.sizes) == 2 and len(set(items)) == len(items) <= self.sizes[1])
        require(fit, "the names of items do not fit the ratings")
        require(math.isfinite(self.level), "the mean of ratings is not a finite number")
        if (scaling := self.scaling) is not None:
            alike = len(scaling.means) == len(scaling.divisors) and len(scaling.means) in (self.width, width)
            sound = all(map(math.isfinite, (*scaling.means, *scaling.divisors))) and min(scaling.divisors) > 0
            require(alike and sound, "the means and divisors of features do not fit the examples")
        filled = len(self.fills) in (0, len(self.features)) and all(map(math.isfinite, self.fills))
        require(filled and self.rows >= 0, "the values for missing cells do not fit the examples")
        mean, divisor = self.label_scale or (0.0, 1.0)
        require(math.isfinite(mean) and 0 < divisor < math.inf, "the mean and the divisor of the label are invalid")

    def _check_fields(self) -> None:
        shapes = [self.targets, *(each.shape for each in self.fields)]
        sound = len(self.fields) <= _MAX_FIELDS and all(len(each) <= 8 and min((0, *each)) == 0 for each in shapes)
        require(sound and len({each.name for each in self.fields}) == len(self.fields), "the fields are invalid")
        numbers = sum(math.prod(size or 16 for size in shape) for shape in shapes)
        require(numbers <= _MAX_WEIGHTS, f"examples of {numbers} numbers are above the size limit")


EDGES, PAIRS = FieldKind("edge_index", "codes", (2, 0)), FieldKind("edge_label_index", "codes", (2,))
EDGE_VALUES = ("edge_attr", "edge_type", "edge_weight")
"""The further fields that one graph may have, with a row for each edge."""
NO_LINK = "(no link)"
"""The name of the class of non-links. It is the first one."""


def level_of(fields: Sequence[FieldKind]) -> str:
    """`nodes` or `links` for the fields of a linked store; empty for any others."""
    if not fields or fields[0].name != "x" or len(fields[0].shape) != 1 or not fields[0].shape[0]:
        return ""
    others = tuple(each for each in fields[1:] if each.name not in EDGE_VALUES)
    return {(EDGES,): "nodes", (EDGES, PAIRS): "links"}.get(others, "")
