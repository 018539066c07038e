"""Makes data from several sources compatible: the same columns in one order, and the same number for each class."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from p2pfl.data.dataset import Dataset
from p2pfl.data.schema import DataKind, is_withheld
from p2pfl.data.withheld import matched
from p2pfl.errors import ConfigError, require

__all__ = ["Likeness", "kind_of", "with_labels"]

_SHOWN = 8  # names in an error


@dataclass(frozen=True, slots=True)
class Likeness:
    """The kind of data that all nodes of a course must share."""

    kind: DataKind
    whose: str
    """The node whose data define it, for error messages."""

    @classmethod
    def of(cls, dataset: Dataset, whose: str) -> Likeness:
        """The likeness that other data must have."""
        return cls(kind_of(dataset), whose)

    def fit(self, dataset: Dataset, whose: str) -> Dataset:
        """The same examples, with columns and classes matched by name, and with the same scaling of features.

        Raises ConfigError, with both lists, for other columns and for unknown classes.
        """
        kind, notes = matched(self.kind, dataset)
        return replace(self, kind=kind)._fit(replace(dataset, notes=(*dataset.notes, *notes)), whose)

    def _fit(self, dataset: Dataset, whose: str) -> Dataset:
        features, classes, shape = self.kind.features, self.kind.classes, self.kind.shape
        if features and dataset.features and dataset.features != features:
            dataset = self._with_columns(dataset, whose)
        if classes and dataset.classes and dataset.classes != classes:
            unlike = f"{whose} has the classes {_listed(dataset.classes)}, but {self.whose} has {_listed(classes)}"
            mend = f"write them alike, or give all hosts the same data.labels, such as {_setting(classes, dataset)}"
            require(set(dataset.classes) <= set(classes), f"{unlike}; {mend}")
            dataset = with_labels(dataset, classes)
        if len(shape) == 1 or self.kind.scaling is not None:  # images may have any size that the model accepts
            width = f"{whose} has examples of shape {dataset.input_shape}, but {self.whose} has {shape}"
            require(dataset.input_shape == shape, f"{width}; give all hosts the same features")
        return dataset.scaled(self.kind.scaling)

    def blank(self) -> Dataset:
        """Two examples of zeros, to build the model of a host without data.

        Raises ConfigError if the shape is unknown.
        """
        kind = self.kind
        kind.check()
        x = torch.zeros(2, *kind.shape, dtype=torch.int64 if kind.codes else torch.float32)
        named = bool(kind.classes or kind.vocabulary)
        y = torch.full((2, *kind.targets), kind.level, dtype=torch.int64 if named else torch.float32)
        rows = torch.arange(2)
        return Dataset(
            "no data",
            x,
            y,
            kind.classes,
            rows,
            rows[:0],
            vocabulary=kind.vocabulary,
            features=kind.features,
            sizes=kind.sizes,
            scaling=kind.scaling,
        )

    def _with_columns(self, dataset: Dataset, whose: str) -> Dataset:
        places = {name: place for place, name in enumerate(dataset.features)}
        absent = {name for name in self.kind.features if is_withheld(name) and name not in places}  # always 0 here
        odd = sorted(places.keys() ^ (set(self.kind.features) - absent))
        if odd or len(places) < len(dataset.features):
            name = odd[0] if odd else next(name for name in dataset.features if dataset.features.count(name) > 1)
            one, other = (whose, self.whose) if name in places else (self.whose, whose)
            lists = f"{whose} has {_listed(dataset.features)}; {self.whose} has {_listed(self.kind.features)}"
            mend = "leave the column out with data.drop, or list the same values in data.categories on all hosts"
            raise ConfigError(f"the column {name!r} is in the data of {one}, but not of {other}: {lists}; {mend}")
        order = torch.tensor([places.get(name, 0) for name in self.kind.features])
        zeros = torch.tensor([name in absent for name in self.kind.features])
        ordered = dataset.with_inputs(lambda x: x.index_select(1, order).masked_fill_(zeros, 0))
        return replace(ordered, features=self.kind.features)


def kind_of(dataset: Dataset) -> DataKind:
    """The description of a data set, for hosts that have other data or none."""
    level = dataset.y[dataset.train_indices].mean().item() if dataset.sizes else 0.0
    return DataKind(
        dataset.features,
        dataset.classes,
        dataset.input_shape,
        not dataset.x.is_floating_point(),
        tuple(dataset.y.shape[1:]),
        dataset.vocabulary,
        dataset.sizes,
        level,
        dataset.scaling,
    )


def with_labels(dataset: Dataset, labels: tuple[str, ...]) -> Dataset:
    """The same examples, with classes numbered by their places in `labels`. Raises ConfigError for other classes."""
    if dataset.classes == labels or not dataset.classes:
        return dataset
    odd = next((name for name in dataset.classes if name not in labels), None)
    sentence = f"data.labels is {_listed(labels)}, but {dataset.name} has the class {odd!r}"
    require(odd is None, f"{sentence}; add it there, or correct the data")
    numbers = torch.tensor([labels.index(name) for name in dataset.classes])
    return replace(dataset, y=numbers[dataset.y], classes=labels)


def _listed(names: Sequence[str]) -> str:
    more = f" and {len(names) - _SHOWN} more" if len(names) > _SHOWN else ""
    return ", ".join(names[:_SHOWN]) + more


def _setting(classes: Sequence[str], dataset: Dataset) -> str:
    names = dict.fromkeys((*classes, *dataset.classes))
    return str([*names][:_SHOWN]).replace("'", '"')
