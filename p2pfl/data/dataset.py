"""Data sets and the clients' parts of them: tensors and indices, so that nothing is copied for each client."""

from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass, field, replace
from typing import Any, NamedTuple, Protocol

import numpy as np
import numpy.typing as npt
import torch
from torch import Tensor

from p2pfl.data.changes import DataRecord
from p2pfl.data.conversions import Conversions
from p2pfl.data.dealing import largest_remainder
from p2pfl.data.described import ColumnRead
from p2pfl.data.given_edges import GivenEdges
from p2pfl.data.held_out import RowUnits, held_out
from p2pfl.data.ids import Vocabulary
from p2pfl.data.input_columns import ExpressionInputs
from p2pfl.data.on_disk import changed
from p2pfl.data.row_history import RowHistory
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import FieldKind
from p2pfl.data.shift import Shift
from p2pfl.data.transforms import ColumnChange
from p2pfl.errors import ConfigError
from p2pfl.modules.pytrees import tree_map

__all__ = ["Batch", "Border", "Dataset", "Origin", "Shard", "Store", "widened"]


@dataclass(slots=True, eq=False)
class Batch:
    """Some examples, in the form in which a model and its loss take them."""

    inputs: Any  # a tensor, a tuple, or a dict by the names of the fields
    targets: Tensor
    weight: float  # the number of examples
    _: KW_ONLY
    places: Tensor | None = None  # the rows of the model's outputs that the targets belong to; None: all
    optional: frozenset[str] = frozenset()  # inputs that a model need not take, such as masks
    graph: bool = False  # whether the inputs are those of a `Data` of PyG

    def to(self, device: torch.device) -> Batch:
        """The same batch with its tensors on a device."""
        inputs, targets, places = tree_map(
            lambda part: part.to(device) if hasattr(part, "to") else part, (self.inputs, self.targets, self.places)
        )
        return replace(self, inputs=inputs, targets=targets, places=places)


@dataclass(frozen=True, slots=True, eq=False)
class Border:
    """The place of a site's graph in a larger one: the ids of its nodes, and the edges that leave it."""

    ids: Tensor  # (nodes,) the id of each own node
    rows: Tensor  # (crossing,) the own end of each edge that leaves the site
    others: Tensor  # (crossing,) the id of its other end


class Origin(NamedTuple):
    """The records of a source, from which a reader has left out some, or cut some into several rows."""

    places: Tensor  # (rows,) the number of each row's record
    records: int
    train: int  # so many of the first are for training, the others for testing


class Store(Protocol):
    """Holds examples that are not rows of one tensor. `x` of their data set has the number of each in the store."""

    @property
    def fields(self) -> tuple[FieldKind, ...]:
        """The tensors of an example. A single tensor has the name `x`."""
        ...

    def batch(self, shard: Shard, rows: Tensor, seed: int | None) -> Batch:
        """The batch of some rows of `shard.dataset`, as far as the holder of the shard knows them.

        `seed` differs with course, round, seat and step; it is None in an evaluation. Equal arguments give equal bytes.
        """
        ...


def widened(values: Tensor) -> Tensor:
    """Floats as they are, and all integers as int64, which torch's layers need."""
    return values if values.is_floating_point() else values.long()


@dataclass(frozen=True, slots=True, eq=False)
class Dataset:
    """Examples, with the rows for training and the rows for testing.

    Rows in neither part are not used, such as windows of text that would cross from one speaker to the next.
    """

    name: str
    x: Tensor  # (rows, ...) float32, or integer codes; with a store, (rows,) int64 numbers of its examples
    y: Tensor  # (rows,) integer classes, or (rows,) or (rows, outputs) float32, or (rows, positions) tokens
    classes: tuple[str, ...]  # names of the classes; empty for regression, and for tokens
    train_indices: Tensor  # int64
    test_indices: Tensor  # int64
    groups: Tensor | None = None  # (rows,) the number of each row's natural id
    group_names: tuple[str, ...] = ()
    _: KW_ONLY
    vocabulary: int = 0  # number of tokens, if targets are tokens
    features: tuple[str, ...] = ()  # of a table: the meaning of each column of x, "age" or "sex=male"
    sizes: tuple[int, ...] = ()  # of ratings: the numbers of users and items; x holds their indices
    columns: tuple[ColumnRead, ...] = ()  # of a table: the way in which each column was read
    notes: tuple[str, ...] = ()  # guesses of the reader, for the user to check
    edges: Tensor | None = None  # (2, links) linked rows, each link once, if examples are nodes of a graph
    scaling: Scaling | None = None  # applied to features that were far from 1
    standardised: Scaling | None = None  # applied by data.standardise = true: for each feature, or each channel
    on_disk: bool = False  # whether x is in a temporary file, and may be larger than memory
    pooled_rows: int = 0  # the training rows of all sites together, if each has its own and they know the sum; else 0
    label_scale: tuple[float, float] | None = None  # (mean, divisor), if y is (label - mean) / divisor
    gaps: Mapping[int, npt.NDArray[np.bool_]] = field(default_factory=dict)  # by feature: the rows that were filled
    fills: tuple[float, ...] = ()  # by feature: the number in them before scaling, if all hosts use the same
    dates: tuple[str, ...] = ()  # the features that are dates, as days since 1970
    border: Border | None = None  # with `edges`: the ids of the nodes, and the edges to those of other sites
    given_edges: GivenEdges | None = None  # with `edges`: the source's `edge_index`, for a model that takes it as it is
    scaffolds: Tensor | None = None  # (rows,) of molecules: the number of each one's Murcko scaffold
    store: Store | None = None  # makes the inputs of a batch, if they are not rows of x
    task: str = ""  # the name of a built-in task, if it does not follow from classes, vocabulary and sizes
    changes: Mapping[str, ColumnChange] = field(default_factory=dict)  # by feature: applied by data.transform
    persons: Tensor | None = None  # (rows,) with data.person: the key of each row's person
    row_units: RowUnits | None = None  # the rows that are held out together, unless these are persons
    split: str = "the test part of the source"  # a few words for the rows that are held out
    origin: Origin | None = None  # set by a reader, until the parts are chosen
    record: DataRecord = field(default_factory=DataRecord)  # of a table: what was changed as it was read
    expression_inputs: ExpressionInputs | None = field(default=None, kw_only=True)  # of a table
    stated: int = 0  # the training records before any was left out for its content; 0: not counted
    has_deep_images: bool = False  # whether images have more than 8 bits, of which they may use few
    history: RowHistory | None = None  # on a host that reads data of its own
    conversions: Conversions = field(default_factory=Conversions)  # of arrays: what the reader has made of them
    ids: Vocabulary = field(default_factory=dict)  # the ids behind the numbers of rows, users, items or nodes
    noise: tuple[tuple[float, float], ...] = ()  # of a vertical party that resumes: as in `ModelInputs`
    items: tuple[str, ...] | None = None  # of ratings: see `DataSchema.items`
    drawn_rows: int = 0  # of ratings: the number of last rows that data.negatives has added
    column_order: str = ""  # of data of `datasets`: see `DataSchema.column_order`

    def require_plain(self, needs: str, mend: str = "leave it out") -> None:
        """Raise ConfigError if the examples are in a store. `needs`: the setting or command that needs rows of x."""
        if self.store is not None:
            names = ", ".join(each.name for each in self.store.fields)
            raise ConfigError(
                f"{needs} needs examples that are rows of one tensor, but those of {self.name} are put together for "
                f"each batch, from {names}; {mend}"
            )

    def with_inputs(self, change: Callable[[Tensor], Tensor]) -> Dataset:
        """The same examples with x changed. `change` must treat each row by itself."""
        self.require_plain("scaling the features")
        return replace(self, x=changed(self.x, change) if self.on_disk else change(self.x))

    def scaled(self, scaling: Scaling | None) -> Dataset:
        """The same examples with scaled features; this data set itself if `scaling` is None."""
        return self if scaling is None else replace(self.with_inputs(scaling.apply), scaling=scaling)

    def with_label_scale(self, scale: tuple[float, float] | None) -> Dataset:
        """The same examples with labels scaled by a mean and a divisor; this data set itself if `scale` is None."""
        if scale is None:
            return self
        return replace(self, y=((self.y.double() - scale[0]) / scale[1]).to(self.y.dtype), label_scale=scale)

    def in_label_units(self, values: Tensor) -> Tensor:
        """Convert targets, or a model's predictions of them, to the units in which the label was read."""
        if self.label_scale is None:
            return values
        mean, divisor = self.label_scale
        return values.double() * divisor + mean

    @property
    def input_shape(self) -> tuple[int, ...]:
        """Shape of one example. In a store, that of the field `x`, or else of the first; 0 is an uneven length."""
        if self.store is None:
            return tuple(self.x.shape[1:])
        fields = self.store.fields
        return next((each for each in fields if each.name == "x"), fields[0]).shape

    @property
    def own_users(self) -> tuple[str, ...]:
        """Of a site with its own ratings: the users whose numbers mean others at other sites."""
        return self.ids["user"].private if self.items is not None and "user" in self.ids else ()

    @property
    def row_classes(self) -> int:
        """The number of classes if each row has one; else 0."""
        return len(self.classes) if self.y.dim() == 1 else 0

    @property
    def train(self) -> Shard:
        """The whole training part."""
        return Shard(self, self.train_indices)

    @property
    def test(self) -> Shard:
        """The whole test part."""
        return Shard(self, self.test_indices)

    def batch(self, rows: Tensor) -> tuple[Tensor, Tensor]:
        """Inputs and targets of some rows; see `widened`. Raises ConfigError for a store: see `Shard.batch`."""
        self.require_plain("this algorithm or command", "choose another")
        return widened(self.x.index_select(0, rows)), widened(self.y.index_select(0, rows))

    def __repr__(self) -> str:
        parts = f"{len(self.train_indices)} + {len(self.test_indices)}"
        groups = f", {len(self.group_names)} groups" if self.groups is not None else ""
        named = f"{self.vocabulary} tokens" if self.vocabulary else f"{len(self.classes)} classes"
        return f"<Dataset {self.name}: {parts} x {self.input_shape}, {named}{groups}>"


@dataclass(frozen=True, slots=True, eq=False)
class Shard:
    """The examples of one client: row indices of a data set, and perhaps a shift of its features."""

    dataset: Dataset
    indices: Tensor  # int64 rows of the data set
    shift: Shift | None = None

    def at(self, round: int) -> Shard:
        """This shard in a round, counted from 0: its shift may begin gradually."""
        if self.shift is None or self.shift.onset == 0:
            return self
        return replace(self, shift=self.shift.at(round))

    @property
    def labels(self) -> Tensor:
        """(examples,) the targets, after this client's relabelling."""
        y = self.dataset.y[self.indices]
        return y if self.shift is None else self.shift.relabel(y)

    @property
    def persons(self) -> tuple[int, ...] | None:
        """The person of each example, if the data name them."""
        persons = self.dataset.persons
        return None if persons is None else tuple(persons[self.indices].tolist())

    @property
    def units(self) -> int:
        """The number of persons, or of examples if the data name none. DP-SGD protects each, and `min_rows` counts."""
        persons = self.persons
        return len(self) if persons is None else len(set(persons))

    @property
    def row_units(self) -> RowUnits:
        """The unit of each example: its time, its group of equal rows, its person, or else its row."""
        units, persons, rows = self.dataset.row_units, self.dataset.persons, self.indices.numpy()
        if units is not None:
            return units.take(rows)
        return RowUnits("rows", rows) if persons is None else RowUnits("persons", persons.numpy()[rows])

    @property
    def stated(self) -> int:
        """The number of examples that DP-SGD plans with and that others learn. It includes rows that were left out."""
        whole = self.dataset
        return max(1, len(self) * whole.stated // len(whole.train_indices)) if whole.stated else len(self)

    def __len__(self) -> int:
        return self.indices.numel()  # ten times as fast as len() of a tensor, and needed nine times for each job

    def batch(self, rows: Tensor, seed: int | None = None) -> Batch:
        """The batch of some rows of the data set, without the shift. `seed`: see `Store.batch`."""
        dataset = self.dataset
        if dataset.store is None:
            return Batch(*dataset.batch(rows), len(rows))
        batch = dataset.store.batch(self, rows, seed)
        return batch if dataset.y.is_cpu else batch.to(dataset.y.device)

    def shifted(self) -> Shard:
        """This shard with its shift applied, over a small data set of its own; the shard itself if it has no shift."""
        if self.shift is None:
            return self
        x, y = self.dataset.batch(self.indices)
        rows = torch.arange(len(self.indices))
        small = replace(
            self.dataset,
            x=self.shift.apply(x),
            y=self.shift.relabel(y),
            train_indices=rows,
            test_indices=rows[:0],
            groups=None,
            edges=None,
            persons=None if self.dataset.persons is None else self.dataset.persons[self.indices],
            row_units=self.dataset.row_units and self.row_units,
        )
        return Shard(small, rows)

    def split(self, share: float, seed: int, *, by_class: bool = False) -> tuple[Shard, Shard]:
        """Two shards, the second with `share` of the examples, drawn by seed: for a client's own validation part.

        `by_class`: with `share` of each class, up to one example. Rows that belong together stay so: see `held_out`.
        """
        units = self.row_units.unfixed
        classes = self.dataset.y[self.indices].numpy() if by_class and self.dataset.row_classes else None
        order = torch.randperm(len(self), generator=torch.Generator().manual_seed(seed)).numpy()
        if classes is not None and units.kind != "persons":
            order, classes = order[_spread(classes[order], round(share * len(self)))], None
        held = held_out(units, share, seed, strata=classes, order=order[::-1])
        return self.take(~held), self.take(held)

    def take(self, kept: npt.NDArray[np.bool_]) -> Shard:
        """The shard with only these of its examples."""
        return replace(self, indices=self.indices[torch.from_numpy(kept)])

    def __repr__(self) -> str:
        shift = f", {self.shift}" if self.shift is not None else ""
        return f"<Shard of {self.dataset.name}: {len(self)} examples{shift}>"


def _spread(labels: npt.NDArray[np.int64], last: int) -> npt.NDArray[np.int64]:
    """An order of places in which the last `last` ones have all labels in proportion."""
    _, numbers, counts = np.unique(labels, return_inverse=True, return_counts=True)
    wanted = largest_remainder(counts * np.float64(last / max(len(labels), 1)), last)
    order = np.argsort(numbers, kind="stable")
    place = np.arange(len(labels)) - np.repeat(np.cumsum(counts) - counts, counts)  # rank of each within its label
    later = place >= np.repeat(counts - wanted, counts)
    return np.concatenate([order[~later], order[later]])
