"""Measures how each column of each party is related to the labels, for statistics and for the selection of columns.

The active party encrypts its labels once. A passive party adds them up by the bins of each column, and weighted by the
column's values. The active party decrypts the sums. It learns the rows and the positive labels of each bin, the order
of the bins, and each column's correlation with the label. It learns no cuts, and no names of categories. An active
party that encrypts something else than labels can read single values.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from itertools import islice

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from p2pfl.crypto.ciphertexts import (
    Sealer,
    from_bytes,
    pack,
    product,
    room,
    to_bytes,
    unpack,
    weighted_products,
    weighted_sum,
)
from p2pfl.crypto.paillier import PublicKey
from p2pfl.data.dataset import Dataset
from p2pfl.errors import RemoteProtocolError
from p2pfl.learn.columns.block_logistic import Floats
from p2pfl.tables.variables.small_cells import is_small
from p2pfl.tables.vertical.columns import rows_apart
from p2pfl.tables.vertical.comparison import Integers, array_of, rows_of, tensor_of
from p2pfl.tables.vertical.matching import ColumnsSelected
from p2pfl.tables.vertical.relevance import BinEvidence, ColumnRelevance, evidence_of, joined_bins
from p2pfl.tables.vertical.settings import SelectSpec, SurveyPlan
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors

__all__ = [
    "Flags", "PartyColumns", "Survey", "SurveyLabels", "Surveyed", "category_places", "kept_features", "passes",
]  # fmt: skip

Flags = npt.NDArray[np.bool_]
_FRACTION_BITS = 20  # of a standardised value
_CONSTANT = 1e-12  # the largest deviation of a constant, as a share of its mean


@dataclass(frozen=True, slots=True)
class SurveyedColumn:
    """A column's name, if the course shows names; the rows in each of its bins; and its number of weighted sums."""

    name: str
    rows: tuple[int, ...]
    weighted: int
    is_coarse: bool = True
    """Whether it has so few values that its correlation tells the labels in its bins."""


class Surveyed(Message, reveals=Reveals.COLUMN_SUMS):
    """The encrypted and packed sums of the labels: for each column those of its bins, and then the weighted ones."""

    columns: tuple[SurveyedColumn, ...]
    sums: Tensors


class Survey(Request[Surveyed], reveals=Reveals.RESIDUALS):
    """Add up the encrypted labels of these rows. `by_bins`: the labels are two classes, so that bins are of use."""

    rows: Tensors
    labels: Tensors
    by_bins: bool


class PartyColumns:
    """The columns of one party in some rows, sorted into bins and standardised as far as the plan needs it."""

    def __init__(self, table: Dataset, rows: Integers, plan: SurveyPlan, *, by_bins: bool) -> None:
        """`rows`: places in the table."""
        x, features = table.x.flatten(1).numpy()[rows], _feature_names(table)
        self.codes: list[Integers] = []  # for each column, the bin of each row; empty without bins
        self.bin_names: list[list[str]] = []
        self.factors: list[Integers] = []  # for each column, (features, rows)
        self._places, self._coarse = _columns(table), list[bool]()
        self._has_names, self.rows = plan.describes, len(rows)
        for name, places in self._places.items():
            values = [features[place].removeprefix(f"{name}=") for place in places if features[place] != name]
            codes, names = np.zeros(0, np.int64), list[str]()
            if by_bins and plan.bins:
                own = x[:, places]
                codes, names = _categories(own, values, plan) if values else _ranges(own[:, 0], name, plan)
            self.codes.append(codes)
            self.bin_names.append(names)
            self._coarse.append(not plan.describes or len(np.unique(x[:, places[0]])) <= 2 * len(names))
            shown = [at for at in places if not is_small(rows_apart(x[:, at], rows), plan.least * plan.describes)]
            self.factors.append(_standardised(x[:, shown if plan.correlation else []].astype(np.float64)).T)

    @property
    def layout(self) -> tuple[SurveyedColumn, ...]:
        """The columns, as seat 0 gets to know them."""
        return tuple(
            SurveyedColumn(name * self._has_names, tuple(np.bincount(codes).tolist()), len(factors), coarse)
            for name, codes, factors, coarse in zip(self._places, self.codes, self.factors, self._coarse, strict=True)
        )

    def plain_sums(self, labels: Integers) -> list[int]:
        """The sums of `Surveyed`, for labels that are not encrypted."""
        found: list[int] = []
        for codes, names, factors in zip(self.codes, self.bin_names, self.factors, strict=True):
            found += [int(labels[codes == code].sum()) for code in range(len(names))]
            found += (factors @ labels).tolist()
        return found

    def cost(self, public: PublicKey) -> tuple[int, int]:
        """The products that `answer` takes for its sums, and the number of ciphertexts that it returns."""
        weighted = sum(map(len, self.factors))
        products = sum(map(len, self.codes)) + weighted * weighted_products(self.rows, _FRACTION_BITS)
        return products, -(-(weighted + sum(map(len, self.bin_names))) // room(public, _width(self.rows)))

    def answer(self, public: PublicKey, labels: npt.NDArray[np.uint8]) -> Surveyed:
        """Add up encrypted labels. Raises RemoteProtocolError if they are no ciphertexts, one for each row."""
        sealed, sums = from_bytes(public, labels.tobytes()), []
        if len(sealed) != self.rows:
            raise RemoteProtocolError(f"{len(sealed)} labels arrived for {self.rows} rows")
        for codes, names, factors in zip(self.codes, self.bin_names, self.factors, strict=True):
            members = (np.flatnonzero(codes == code).tolist() for code in range(len(names)))
            sums += [product(public, (sealed[row] for row in rows)) for rows in members]
            sums += [weighted_sum(public, sealed, each) for each in factors.tolist()]
        packed = to_bytes(public, map(public.refresh, pack(public, sums, _width(self.rows))))
        return Surveyed(self.layout, tensor_of(np.frombuffer(packed, np.uint8).reshape(-1, public.nbytes)))


class SurveyLabels:
    """The labels of the surveyed rows, as integers, and the meaning of their sums."""

    def __init__(self, labels: Floats, *, binary: bool, least: int = 0) -> None:
        """`least`: the statistics tell no count of a class from 1 to below it."""
        self._least = least
        self.numbers: Integers = labels.astype(np.int64) if binary else _standardised(labels[:, None])[:, 0]

    def seal(self, sealer: Sealer) -> npt.NDArray[np.uint8]:
        """The bytes of a ciphertext for each row."""
        return rows_of(to_bytes(sealer.public, map(sealer.encrypt, self.numbers.tolist())), len(self.numbers))

    def open(self, sealer: Sealer, answer: Surveyed) -> list[int]:
        """Decrypt the sums of a passive party. Raises RemoteProtocolError if they do not fit its columns."""
        rows = len(self.numbers)
        for column in answer.columns:
            if column.weighted < 0 or (column.rows and (min(column.rows) < 1 or sum(column.rows) != rows)):
                raise RemoteProtocolError(f"the bins of a column do not add up to {rows} rows")
        sealed = from_bytes(sealer.public, array_of(answer.sums, np.uint8).tobytes())
        count = sum(len(column.rows) + column.weighted for column in answer.columns)
        return unpack(sealer.public, map(sealer.decrypt, sealed), _width(rows), count)

    def relevance(
        self, seat: int, layout: Sequence[SurveyedColumn], sums: Sequence[int], bin_names: Sequence[Sequence[str]] = ()
    ) -> list[ColumnRelevance]:
        """The statistics of a party's columns. Raises RemoteProtocolError for sums that are not of these labels."""
        rest, found = iter(sums), []
        scale = len(self.numbers) * float(self.numbers.std()) * 2**_FRACTION_BITS
        for place, column in enumerate(layout):
            positives = list(islice(rest, len(column.rows)))
            fit = all(0 <= some <= rows for some, rows in zip(positives, column.rows, strict=True))
            if not fit or (positives and sum(positives) != self.numbers.sum()):
                raise RemoteProtocolError(f"the sums of seat {seat} are not those of the labels")
            names = bin_names[place] if bin_names else [""] * len(positives)
            bins = joined_bins(list(map(BinEvidence, names, column.rows, positives, strict=True)), self._least)
            weights, value = evidence_of([each.rows for each in bins], [each.positives or 0 for each in bins])
            bins = [replace(each, evidence=weight) for each, weight in zip(bins, weights, strict=True)]
            is_joined = len(bins) < len(positives)
            strongest = max(islice(rest, column.weighted), key=abs, default=None)
            if strongest is not None and column.weighted > 1:
                strongest = abs(strongest)  # a sign would mean nothing without the name of the category
            correlation = None if strongest is None or not scale else min(1.0, max(-1.0, strongest / scale))
            correlation = None if is_joined and column.is_coarse else correlation
            measured = value if len(bins) > is_joined else None
            found.append(ColumnRelevance(seat, column.name, bins, measured, correlation))
        return found


def passes(select: SelectSpec, column: ColumnRelevance) -> bool:
    """Whether a column reaches the limits that need the labels."""
    return (column.information_value or 0) >= select.iv and abs(column.correlation or 0) >= select.correlation


def kept_features(
    table: Dataset, rows: Integers, passed: Sequence[bool], variance: float
) -> tuple[Flags, ColumnsSelected]:
    """The features of the columns that have `passed`, and have so much variance in these rows before standardising.

    `passed` is empty if no column was measured. Raises RemoteProtocolError if it has another length than the columns.
    """
    columns = _columns(table)
    if passed and len(passed) != len(columns):
        raise RemoteProtocolError(f"{len(passed)} columns were judged, but this party has {len(columns)}")
    variances = np.ma.masked_invalid(table.x.flatten(1).numpy()[rows].astype(np.float64)).var(0).filled(0)
    if table.standardised is not None:
        variances *= np.square(table.standardised.of(range(len(variances)), len(variances)).divisors)
    kept, dropped = np.ones(len(variances), np.bool_), []
    for (name, places), good in zip(columns.items(), passed or [True] * len(columns), strict=True):
        if not good or variances[places].max() < variance:
            kept[places] = False
            dropped.append(name)
    return kept, ColumnsSelected(len(columns), tuple(dropped))


def category_places(table: Dataset) -> list[list[int]]:
    """For each column of categories, the places of its flags."""
    features = _feature_names(table)
    return [places for name, places in _columns(table).items() if features[places[0]] != name]


def _feature_names(table: Dataset) -> Sequence[str]:
    return table.features or [str(place) for place in range(table.x.flatten(1).shape[1])]


def _columns(table: Dataset) -> Mapping[str, list[int]]:
    """The places of the features of each column. A column of categories has a flag for each value."""
    whole = sorted((each.name for each in table.columns if "=" in each.name), key=len, reverse=True)
    found: dict[str, list[int]] = {}
    for place, feature in enumerate(_feature_names(table)):
        name = next((name for name in whole if f"{feature}=".startswith(f"{name}=")), feature.partition("=")[0])
        found.setdefault(name, []).append(place)
    return found


def _standardised(x: Floats) -> Integers:
    """Columns with mean 0 and deviation 1, as fixed-point numbers. Constants and missing cells are zeros."""
    x = np.where(np.isnan(x), np.nansum(x, 0) / np.maximum(1, (~np.isnan(x)).sum(0)), x)
    deviations = np.where(x.std(0) > _CONSTANT * np.abs(x.mean(0)), x.std(0), np.inf)
    found: Integers = np.rint((x - x.mean(0)) / deviations * 2**_FRACTION_BITS).astype(np.int64)
    return found


def _ranges(values: npt.NDArray[np.float32], name: str, plan: SurveyPlan) -> tuple[Integers, list[str]]:
    """The bin of each number, and the range of each bin. Missing cells come last."""
    missing, shares = np.isnan(values), np.arange(1, plan.bins) / plan.bins
    if missing.all():
        return np.zeros(len(values), np.int64), ["(missing)"]
    given = plan.cuts.get(name) or np.quantile(values[~missing], shares, method="inverted_cdf")
    cuts = np.unique(np.array(given, np.float32))
    codes = np.where(missing, len(cuts) + 1, np.searchsorted(cuts, values))
    sizes = np.bincount(codes, minlength=len(cuts) + 2)
    merged, names = _merged(sizes, plan.least), []
    ends = ["", *(f"{cut:.7g}" for cut in cuts.tolist()), ""]
    for code in range(merged[-1] + 1):
        inside, parts = np.flatnonzero(merged[:-1] == code), []
        if sizes[inside].any():
            low, high = ends[inside[0]], ends[inside[-1] + 1]
            words = (low and f"over {low}", high and f"{'' if low else 'up '}to {high}")
            parts.append(" ".join(filter(None, words)) or "any")
        names.append(", ".join(parts + ["(missing)"] * bool(sizes[-1] and merged[-1] == code)))
    return merged[codes], names


def _categories(flags: npt.NDArray[np.float32], values: Sequence[str], plan: SurveyPlan) -> tuple[Integers, list[str]]:
    """The bin of each row, and the values in each bin. The flags may be standardised."""
    raised = flags > np.fmin.reduce(flags)
    codes = np.where(raised.any(1), raised.argmax(1), len(values))
    sizes = np.bincount(codes, minlength=len(values) + 1)
    merged, names = _merged(sizes, plan.least), np.where(sizes < plan.least, "(other)", [*values, "(other)"])
    inside = (dict.fromkeys(names[(merged == code) & (sizes > 0)]) for code in range(merged[-1] + 1))
    return merged[codes], [*map(", ".join, inside)]


def _merged(sizes: Integers, least: int) -> Integers:
    """A new number for each bin, where neighbours are joined until each has `least` rows, and at least one."""
    found, number, inside, left = [], 0, 0, int(sizes.sum())
    for size in sizes.tolist():
        found.append(number)
        inside, left = inside + size, left - size
        if min(inside, left) >= max(1, least):
            number, inside = number + 1, 0
    return np.array(found, np.int64)


def _width(rows: int) -> int:
    """The bits of a sum with its sign. The mean product of two standardised columns is at most 1, before rounding."""
    return 2 * _FRACTION_BITS + rows.bit_length() + 2
