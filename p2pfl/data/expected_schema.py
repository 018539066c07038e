"""Makes data from several sources compatible: the same features, classes, scale, and values for missing cells."""

from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from typing import TYPE_CHECKING

from p2pfl.data.changes import DataChange, as_other, is_mostly_other
from p2pfl.data.classes import are_class_numbers, named, united_classes
from p2pfl.data.ids import Vocabulary
from p2pfl.data.input_columns import InputColumn
from p2pfl.data.input_comparison import check_inputs, difference_notes
from p2pfl.data.names import (
    as_setting,
    coded_differently,
    columns_of,
    is_number,
    lacking,
    listed,
    matches,
    misplaced,
    places_of,
)
from p2pfl.data.schema import EDGE_VALUES, DataSchema, FieldKind, is_withheld, level_of
from p2pfl.data.withheld import matched
from p2pfl.errors import ConfigError, require

if TYPE_CHECKING:
    from torch import Tensor

    from p2pfl.data.dataset import Dataset

__all__ = ["ExpectedSchema", "kind_of", "outline_of", "with_labels"]

_OFTEN = 10  # rows


@dataclass(frozen=True, slots=True)
class ExpectedSchema:
    """The kind of data that all nodes of a course must share."""

    kind: DataSchema
    whose: str
    """The node whose data define it, for error messages."""
    outline: bool = False
    """Whether the sites have yet to prepare their data together. Then only the columns are known, if anything."""
    only_classes: bool = field(default=False, kw_only=True)
    """Whether the sites complete this outline by their classes alone, without a sum."""
    further_classes: tuple[str, ...] = field(default=(), kw_only=True)
    """Classes that other sites are known to have. An advised `data.labels` includes them."""
    ids: Vocabulary = field(default_factory=dict, kw_only=True)
    """The users and items of a model that is in training, and cannot gain rows."""

    @classmethod
    def of(cls, dataset: Dataset, whose: str) -> ExpectedSchema:
        """The schema that other data must have."""
        return cls(kind_of(dataset), whose)

    @classmethod
    def unknown(cls) -> ExpectedSchema:
        """The schema for the host whose own data give the outline."""
        return cls(DataSchema(), "this host", outline=True)

    def check(self, dataset: Dataset, whose: str) -> None:
        """Raise ConfigError with a line for each difference that keeps these data out."""
        if found := list(self._differences(dataset, whose)):
            raise ConfigError("\n".join(found))
        check_inputs(self._inputs(dataset))

    def _inputs(self, dataset: Dataset) -> list[tuple[InputColumn, ...]]:
        """The columns that expressions read, at both sites; none if the other site has told nothing of them."""
        own = dataset.expression_inputs
        return [self.kind.inputs, own.described(_OFTEN)] if self.kind.inputs and own is not None else []

    def fit(self, dataset: Dataset, whose: str, *, is_site: bool = False) -> Dataset:
        """The same examples with the features, classes and scale of this kind. Raises ConfigError; see `check`.

        A category that the kind does not have counts as "other": all features of its column are 0.
        `is_site`: whether these are the data of one of several sites that each have their own.
        """
        kind, notes = matched(self.kind, dataset)
        replace(self, kind=kind).check(dataset, whose)
        notes += difference_notes(self._inputs(dataset))
        own = set(places_of(dataset.classes, kind.classes))
        others = [name for place, name in enumerate(kind.classes) if place not in own]
        may_be_misspelt = kind.features or not are_class_numbers(kind.classes)
        if others and may_be_misspelt and (kind.rows or is_site):
            notes.append(f"only other sites have the classes {listed(others)}; write classes that mean the same alike")
        dataset = replace(
            dataset, notes=(*dataset.notes, *notes), pooled_rows=kind.rows, fills=kind.fills, dates=kind.dates
        )
        if kind.features and dataset.features and (dataset.features != kind.features or (kind.fills and dataset.gaps)):
            dataset = _with_features(dataset, kind)
        if kind.classes:
            dataset = with_labels(dataset, kind.classes)
        return dataset.scaled(kind.scaling).with_label_scale(kind.label_scale)

    def _differences(self, dataset: Dataset, whose: str) -> Iterator[str]:
        kind, awaits_sum = self.kind, self.outline and not self.only_classes
        if dataset.edges is not None and level_of(kind.fields):  # its nodes are still rows of a table
            own = () if dataset.given_edges is None else dataset.given_edges.fields
            theirs = tuple(each for each in kind.fields if each.name in EDGE_VALUES)
            if own != theirs:
                said = (", ".join(map(str, each)) or "no values" for each in (own, theirs))
                yield f"{whose} has edges with {next(said)}, but {self.whose} with {next(said)}; give all the same"
            kind = replace(kind, fields=(), shape=kind.shape if kind.fields[0].holds == "numbers" else (0,))
        elif kind.shape or kind.fields:
            yield from self._other_fields(dataset, whose)
        if kind.features and dataset.features:
            yield from self._other_columns(dataset, whose)
            yield from self._other_codes(dataset, whose)
            yield from self._other_labels(dataset, whose)
            yield from self._other_units(dataset, whose) if kind.rows and kind.fills else ()
        elif kind.shape and not kind.fields and (len(kind.shape) == 1 or kind.scaling is not None or awaits_sum):
            are_images = len(kind.shape) == len(dataset.input_shape) == 3
            axes = 1 if are_images and kind.image_scale != "pixel" else None  # the model may accept any size
            if dataset.input_shape[:axes] != kind.shape[:axes]:
                shapes = f"{whose} has examples of shape {dataset.input_shape}, but {self.whose} has {kind.shape}"
                yield f"{shapes}; give all hosts the same features"
            else:
                yield from self._other_order(dataset, whose)
        if self.outline and not kind.features:
            yield from self._other_coding(dataset, whose)
        elif kind.classes and not self.outline:
            yield from self._other_classes(dataset, whose)

    def _other_order(self, dataset: Dataset, whose: str) -> Iterator[str]:
        """A column at another place, in data that are matched by position. Sites may name a column differently."""
        own = dataset.features or dataset.column_order.splitlines()
        theirs = self.kind.features or self.kind.column_order.splitlines()
        if name := misplaced(own, theirs):
            differ = f"data.source: {whose} has the columns {listed(own)}, but {self.whose} has {listed(theirs)}"
            first = f"the first at another place is {name!r}"
            yield f"{differ}, and {first}; give all the same order, with select_columns of `datasets`"

    def _other_classes(self, dataset: Dataset, whose: str) -> Iterator[str]:
        """The classes for which the model has no output."""
        places = places_of(dataset.classes, self.kind.classes)
        if odd := [name for name, place in zip(dataset.classes, places, strict=True) if place < 0]:
            differ = f"{whose} has the classes {listed(odd)}, but {self.whose} has only {listed(self.kind.classes)}"
            yield f"{differ}; write them alike, or begin a new run with {self._all_labels(dataset)}"

    def _other_coding(self, dataset: Dataset, whose: str) -> Iterator[str]:
        """The classes of data that are no table, if they seem to be those of the outline under other names."""
        own, others = dataset.classes, named(self.kind.classes)
        are_numbers = [{*map(is_number, each)} for each in (own, others)]
        has_codes_and_names = are_numbers in ([{True}, {False}], [{False}, {True}])
        is_other_flag = are_numbers != [{True}, {True}] and coded_differently(own, self.kind.classes)
        if has_codes_and_names or (is_other_flag and len(others) == len(self.kind.classes)):
            differ = f"{whose} has the classes {listed(own)}, but {self.whose} has {listed(others)}"
            yield f"{differ}; name them alike, or if they mean different things, set {self._all_labels(dataset)}"

    def _all_labels(self, dataset: Dataset) -> str:
        """The setting that lists every class that this host knows of."""
        known = replace(self.kind, classes=tuple(named(self.kind.classes)) or dataset.classes)
        known = replace(known, class_values=dataset.conversions.class_values)
        setting = as_setting(("data", "labels"), united_classes(known, [self.further_classes, dataset.classes]))
        if any(map(is_withheld, self.kind.classes)):
            return f"{setting}, to which other sites add the classes that they withhold"
        return setting

    def _other_fields(self, dataset: Dataset, whose: str) -> Iterator[str]:
        own, theirs = kind_of(dataset), self.kind
        if own.task != theirs.task:
            tasks = (each.task or "one label for each row" for each in (own, theirs))
            yield f"{whose} has labels for {next(tasks)}, but {self.whose} for {next(tasks)}; set data.task"
        elif own.task == "multilabel" and theirs.targets and own.targets != theirs.targets:
            differ = f"{whose} has {own.targets[0]} labels for each row, but {self.whose} has {theirs.targets[0]}"
            yield f"{differ}; give y the same columns at all sites"
        if own.node_hash != theirs.node_hash:
            mend = "put the same nodes.txt beside the triples, and use the same release of p2pfl"
            yield f"{whose} has other nodes than {self.whose}; {mend}"
        mine, others = (sorted(each.fields, key=lambda field: field.name) for each in (own, theirs))
        if len(mine) != len(others) or not all(map(FieldKind.suits, mine, others, strict=True)):
            said = (f"the fields {', '.join(map(str, each))}" if each else "one tensor" for each in (mine, others))
            yield f"{whose} has examples of {next(said)}, but {self.whose} of {next(said)}; give all hosts the same"

    def _other_columns(self, dataset: Dataset, whose: str) -> Iterator[str]:
        own, theirs = _columns(dataset), columns_of(self.kind.features, _columns(dataset))
        found, filled = matches(theirs, own), {column.name for column in dataset.columns if column.values}
        if missing := [name for name in theirs if name not in found]:
            unused = [column.name for column in dataset.columns if column.kind == "dropped"]
            yield lacking(whose, missing, [*unused, *(name for name in own if name not in found.values())])
        for name, mine in found.items():
            if (values := own[mine]) is not None and not theirs[name]:
                mend = "write numbers there, or list such texts in data.missing_values"
                texts = f"{whose} has texts in column {name!r}, such as {listed(values[:3])}"
                yield f"{texts}, but {self.whose} has numbers; {mend}"
            elif values is None and theirs[name]:
                mend = "write them alike, or list the column in data.categories"
                yield f"{whose} has numbers in column {name!r}, but {self.whose} has {listed(theirs[name])}; {mend}"
            elif values is None and mine in filled and (mine in dataset.dates) != (name in self.kind.dates):
                here, there = ("dates", "numbers") if mine in dataset.dates else ("numbers", "dates")
                yield f"{whose} has {here} in column {name!r}, but {self.whose} has {there}; write {there} in both"

    def _other_codes(self, dataset: Dataset, whose: str) -> Iterator[str]:
        """The outcome and the flags that these data write in another way."""
        own, theirs = _columns(dataset), columns_of(self.kind.features, _columns(dataset))
        pairs = [("the label", dataset.classes, self.kind.classes, "data.labels")] * self.outline
        for name, mine in matches(theirs, own).items():
            pairs.append((f"column {name!r}", own[mine] or (), tuple(theirs[name]), "data.categories"))
            numbers = own[mine] is None and not theirs[name]
            if self.kind.rows and numbers and (codes := _shifted_flag(dataset, mine, self.kind, name)):
                differ = f"{whose} has only {codes} in column {name!r}, but the other sites seem to count differently"
                yield f"{differ}; code it alike, or list all values in data.categories if they mean different things"
        for where, values, others, setting in pairs:
            if not any(map(is_withheld, others)) and coded_differently(values, others):
                differ = f"{whose} has {listed(values)} in {where}, but {self.whose} has {listed(others)}"
                yield f"{differ}; code it alike, or list all values in {setting} if they mean different things"

    def _other_units(self, dataset: Dataset, whose: str) -> Iterator[str]:
        """The columns whose scale at this site is far from the pooled one."""
        kind = self.kind
        deviations = kind.scaling.divisors if kind.scaling else [0.0] * len(kind.fills)
        pooled = dict(zip(kind.features, zip(kind.fills, deviations, strict=True), strict=True))
        for column in dataset.columns:
            name = matches([column.name], pooled).get(column.name, "")
            if (own := column.scale) and (found := kind.label_scale if column.kind == "label" else pooled.get(name)):
                mean, deviation = found
                # Without a scaling, sites get no deviations. The distance from the pooled mean then stands in.
                if own.is_far_from(mean, deviation or abs(mean) - own.size):
                    yield f"{own.doubt} for {whose}"

    def _other_labels(self, dataset: Dataset, whose: str) -> Iterator[str]:
        """The label, if its codes mean something else in these data, or if only one side has codes for classes."""
        label = next((column for column in dataset.columns if column.kind == "label"), None)
        if label is None:
            return
        if label.codebook and self.kind.codebook not in ("", label.codebook):
            differ = f"the model learns the codes of column {label.name!r}, but {whose} has other value labels for them"
            yield f"{differ} than {self.whose}; give it the same codes and labels at all sites"
        others = [name for name in self.kind.classes if not is_withheld(name)]
        are_numbers = [{*map(is_number, each)} for each in (dataset.classes, others)]
        if self.outline and are_numbers in ([{True}, {False}], [{False}, {True}]):
            here = f"{whose} has {listed(dataset.classes)} in label {label.name!r}"
            mend = "write codes or names at all sites, or list all classes in data.labels"
            yield f"{here}, but {self.whose} has {listed(others)}; {mend}"

    def blank(self) -> Dataset:
        """Two examples of zeros, to build the model of a host without data.

        Raises ConfigError if the shape is unknown.
        """
        from p2pfl.data.stores.blank import blank_of  # noqa: PLC0415 - loads torch

        return blank_of(self.kind)


def _columns(dataset: Dataset) -> dict[str, tuple[str, ...] | None]:
    """The columns behind the features, each with its categories, or None if it has numbers."""
    if not dataset.columns:
        return {name: tuple(values) or None for name, values in columns_of(dataset.features).items()}
    used = (column for column in dataset.columns if column.kind in ("number", "categories"))
    return {column.name: None if column.kind == "number" else column.values for column in used}


def _shifted_flag(dataset: Dataset, own: str, kind: DataSchema, name: str) -> str:
    """The codes of a flag, "0 and 1" or "1 and 2", if the pooled statistics suggest a mix with the other coding."""
    place, pooled = dataset.features.index(own), kind.features.index(name)
    mean = kind.fills[pooled] if kind.fills else 0
    if not 0 < mean < 2 or (kind.scaling is not None and kind.scaling.divisors[pooled] > 1):
        return ""
    cells, low = dataset.x[:, place], int(mean < 1)
    if place in dataset.gaps:
        cells = cells[~dataset.gaps[place]]  # type: ignore[index]  # torch's stubs lack numpy's arrays
    counts = [int((cells == code).sum()) for code in (low, low + 1)]
    return f"{low} and {low + 1}" if sum(counts) == len(cells) and min(counts) >= _OFTEN else ""


def _with_features(dataset: Dataset, kind: DataSchema) -> Dataset:
    """The examples with the features of `kind`, and with its values in missing cells."""
    own, theirs = _columns(dataset), columns_of(kind.features, _columns(dataset))
    sources, targets = ({name: place for place, name in enumerate(each.features)} for each in (dataset, kind))
    moves, notes, found = {}, [], matches(theirs, own)
    why = "no site may name one of its values (see min_rows)"
    unused = [name for name in own if name not in found.values()]
    changes = [DataChange("column_dropped", name, None, why, "data.categories") for name in unused]
    for name, mine in found.items():
        if (values := own[mine]) is None:
            moves[sources[mine]] = targets[name]
            continue
        places = dict(zip(values, places_of(values, theirs[name]), strict=True))
        known = ((value, theirs[name][place]) for value, place in places.items() if place >= 0)
        moves |= {sources[f"{mine}={value}"]: targets[f"{name}={theirs}"] for value, theirs in known}
        if other := [value for value, place in places.items() if place < 0]:
            notes.append(f"column {name!r} has {listed(other)}, which counts as other")
            counts = [int((dataset.x[:, sources[f"{mine}={each}"]] > 0).sum()) for each in other]
            most = f'in {dataset.name}, most values of column {name!r} would count as "other", as they are rare'
            mend = "list those that should be features in data.categories, or the column in data.drop"
            rare = [count for count in counts if count < _OFTEN]  # a late site may have new, common values
            require(not is_mostly_other(rare, len(dataset.x)), f"{most}; {mend}")
            changes.append(as_other(name, sum(counts)))
    order, places_ = (dataset.train_indices.new_tensor(list(each)) for each in (moves, moves.values()))

    def moved(x: Tensor) -> Tensor:
        return x.new_zeros(len(x), len(kind.features)).index_add_(1, places_, x.index_select(1, order))

    gaps = {moves[place]: rows for place, rows in dataset.gaps.items() if place in moves}
    dataset = replace(dataset.with_inputs(moved), features=kind.features, gaps=gaps, notes=(*dataset.notes, *notes))
    dataset = replace(dataset, record=dataset.record.plus(changes))
    for place, rows in gaps.items() if kind.fills else ():
        dataset.x[rows, place] = kind.fills[place]  # type: ignore[index]  # torch's stubs lack numpy's arrays
    return dataset


def kind_of(dataset: Dataset) -> DataSchema:
    """The description of a data set, for hosts that have other data or none."""
    level = dataset.y[dataset.train_indices].mean().item() if dataset.sizes else 0.0
    uneven = getattr(dataset.store, "uneven_targets", False)
    return DataSchema(
        dataset.features,
        dataset.classes,
        dataset.input_shape,
        dataset.store is None and not dataset.x.is_floating_point(),
        (0,) if uneven else tuple(dataset.y.shape[1:]),
        dataset.vocabulary,
        dataset.sizes,
        level,
        dataset.scaling,
        dataset.fills,
        dataset.label_scale,
        dataset.pooled_rows,
        tuple(name for name in dataset.dates if name in dataset.features),
        () if dataset.store is None else dataset.store.fields,
        dataset.task,
        codebook=next((column.codebook for column in dataset.columns if column.codebook), ""),
        node_hash=getattr(dataset.store, "node_hash", ""),
        column_order=dataset.column_order,
    ).with_items(dataset.items)


def outline_of(dataset: Dataset) -> DataSchema:
    """The description of a data set, with what is needed to unite its classes with those of other sites."""
    return replace(kind_of(dataset), class_values=dataset.conversions.class_values)


def with_labels(dataset: Dataset, labels: tuple[str, ...]) -> Dataset:
    """The same examples, with classes numbered by their places in `labels`. Raises ConfigError for other classes."""
    if dataset.classes == labels or not dataset.classes:
        return dataset
    places = places_of(dataset.classes, labels)
    odd = [name for name, place in zip(dataset.classes, places, strict=True) if place < 0]
    sentence = f"data.labels is {listed(labels)}, but {dataset.name} has the class {listed(odd)}"
    if odd:
        raise ConfigError(f"{sentence}; correct the data, or set {as_setting(('data', 'labels'), (*labels, *odd))}")
    if dataset.y.dim() > 1 and places == list(range(len(places))):  # masks of bytes stay as small as they are
        return replace(dataset, classes=labels)
    y = dataset.y.long()
    return replace(dataset, y=y.new_tensor(places)[y.clamp(min=0)].where(y >= 0, y), classes=labels)  # y < 0: ignored
