"""The columns of a course with noise. The course lists them all, so no site tells a name, a kind or a value."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, ClassVar, Literal

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.data.expressions.formula import Formula
from p2pfl.data.expressions.levels import KnownValues, known_values
from p2pfl.data.names import listed, matches, places_of
from p2pfl.data.site_table import Counts, Numbers, SiteColumn, SiteTable
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, require, unknown
from p2pfl.privacy.noisy_sums import RowTerms
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.models.binned_rows import held_rows
from p2pfl.tables.variables.design import Design, Feature
from p2pfl.text import name_key

__all__ = ["LabelKind", "ListedMethod", "PublicColumns", "PublicRows", "RowQuestion"]

LabelKind = Literal["classes", "number", "none"]
_INIT = "p2pfl init --epsilon proposes these lists"


@dataclass(frozen=True)
class PublicColumns:
    """The columns that a method uses, with their ranges and categories. Raises ConfigError if the course lacks one."""

    data: DataSpec
    seed: int
    label: LabelKind
    roles: Mapping[str, str] = field(default_factory=dict)
    """As in `Design`. The column of "by" has categories, and the others have numbers."""
    has_features: bool = True
    event: str | None = None
    """The class that comes last, if there are two. Empty: the last that is listed; None: the method has no event."""
    formula: Formula = field(default_factory=Formula)

    def __post_init__(self) -> None:
        features = self.design.features
        unlisted = "data.ranges and data.categories list no column to use, but a course with noise uses no others"
        require(bool(features) or not self.has_features, f"{unlisted}; {_INIT}")

    @cached_property
    def design(self) -> Design:
        """The design without anything that depends on the rows."""
        data, roles = self.data, {role: name for role, name in self.roles.items() if name}
        taken = {name_key(name) for name in (*roles.values(), *data.drop, data.person, data.group)}
        taken |= {name_key(data.label), name_key(data.time)} if self.label != "none" else set()
        names = dict.fromkeys(data.use or (*data.ranges, *data.categories)) if self.has_features else {}
        categorical = {*data.categories, *matches(data.use, data.categories), *self.formula.references}
        categorical.update(name for name in names if self._known(name).levels)
        return Design(
            features=[self._feature(name, name in categorical) for name in names if name_key(name) not in taken],
            label=self._label(),
            roles={role: self._feature(name, role == "by") for role, name in roles.items()},
            complete=data.missing == "drop",
            seed=self.seed,
        )

    @property
    def features(self) -> list[Feature]:
        """All columns: the features, those with a role, and the label."""
        return [*self.design.features, *self.design.roles.values(), *filter(None, [self.design.label])]

    def range(self, feature: Feature) -> tuple[float, float]:
        """The public range of a column of numbers."""
        own = matches([feature.name], self.data.ranges)
        return self.data.ranges[own[feature.name]] if own else (0.0, 1.0)  # only a condition needs none

    @cached_property
    def _derived(self) -> dict[str, KnownValues]:
        return known_values(self.data.derive)

    def _known(self, name: str) -> KnownValues:
        return self._derived.get(name_key(name), KnownValues())

    def _feature(self, name: str, has_categories: bool) -> Feature:
        setting = "categories" if has_categories else "ranges"
        own = matches([name], getattr(self.data, setting))
        other = " (in data.categories if it has texts)" * (not has_categories and name in self.data.use)
        known = self._known(name)
        is_public = name in own or known.is_condition or bool(has_categories and known.levels)
        require(is_public, f"data.{setting} lacks {name!r}, which a course with noise must list{other}; {_INIT}")
        values = None
        if has_categories:
            values = list(self.data.categories[own[name]] if own else known.levels or ("0", "1"))
            values = known.ordered(name, values, ConfigError)
        require(values != [], f"data.categories.{name} is empty; list its values, or remove it")
        values, date = values and self.formula.ordered(name, values), bool(matches([name], self.data.calendar))
        is_truth = known.is_condition and not values and bool(self.formula.response)
        expression = self.formula.derive.get(name, "")
        return Feature(name=name, values=values, date=date and not values, is_truth=is_truth, expression=expression)

    def _label(self) -> Feature | None:
        if self.label != "classes":
            return None if self.label == "none" else self._feature(self.data.label, has_categories=False)
        classes = list(self.data.labels)
        require(len(classes) > 1, f"data.labels must list the classes of {self.data.label!r} in a course with noise")
        if self.event:
            (place,) = places_of([self.event], classes)
            require(place >= 0, f"course.event is {self.event!r}; choose one of data.labels: {listed(classes)}")
            classes.append(classes.pop(place))
        return Feature(name=self.data.label, values=classes)


class PublicRows:
    """The rows of one site, as far as the course lists their columns."""

    def __init__(self, columns: PublicColumns, table: SiteTable) -> None:
        own = matches((feature.name for feature in columns.features), table.columns)
        self.columns, self.design = columns, columns.design
        self.table = SiteTable(
            {each.name: _as_listed(each, table.columns[own[each.name]]) for each in columns.features}
        )
        self.labels: Numbers = np.where(self.design.kept(table), 0.0, np.nan)
        """As from `Design.labels`. Without a label, it is 0 for each row that counts."""
        if self.design.label is not None:
            self.labels = self.design.labels(table)
        self.used = ~np.isnan(self.labels)
        self.kept: dict[str, Any] = {}
        """Results that later questions can use again."""

    def cells(self, feature: Feature) -> Numbers:
        """The cells of one of the course's columns; see `Feature.cells`."""
        return self.table.columns[feature.name].cells

    def groups(self) -> tuple[int, Counts]:
        """The number of groups of the role "by", and each row's. The last has the other and the missing values."""
        if (by := self.design.roles.get("by")) is None:
            return 1, np.zeros(len(self.used), np.int64)
        return len(by.terms()) + 1, np.nan_to_num(self.cells(by), nan=len(by.terms())).astype(np.int64)


def _as_listed(feature: Feature, column: SiteColumn) -> SiteColumn:
    """A column whose kind and values are those of the course, so that no question can fail because of a row."""
    return SiteColumn(feature.cells(column), None if feature.values is None else (*feature.values, ""))


def _check_event(label: Feature | None, table: SiteTable) -> None:
    """Raise ConfigError if the file's value labels make another class the event than data.labels. It reads no cell."""
    if label is not None and label.values is not None:
        labels = table.columns[matches([label.name], table.columns)[label.name]].labels
        places = places_of((labels[code] for code in sorted(labels)), label.values)
        require(
            len(label.values) != 2 or [place for place in places if place >= 0] != [1, 0],
            f"the last of data.labels counts as the event, but {label.values[0]!r} has the higher code in "
            f"{label.name!r}; name the event in course.event",
        )


class RowQuestion(msgspec.Struct, tag=True):
    """A question that says itself what each row adds."""

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        """The terms of all rows. Raises ValueError if the question does not fit the columns."""
        raise NotImplementedError


class ListedMethod:
    """The side of a site, which all methods with noise share; see BoundedMethod."""

    questions: ClassVar[Any]
    """The union of its questions."""
    result: ClassVar[type]
    holdout = 0.0

    def __init__(self, context: SeatContext, columns: PublicColumns) -> None:
        self.columns, self.settings, self.epsilon = columns, context.settings, context.privacy.epsilon
        self._rows: dict[SiteTable, PublicRows] = {}

    def check(self, table: SiteTable) -> None:
        """Raise ConfigError if the table lacks a listed column, or has texts where the course has a range."""
        own = matches((feature.name for feature in self.columns.features), table.columns)
        for feature in self.columns.features:
            if feature.name not in own:
                raise unknown("the course uses a column that the table lacks:", feature.name, table.columns)
            require(
                feature.values is not None or table.columns[own[feature.name]].as_codes().values is None,
                f"data.ranges has {feature.name!r}, which has texts here; correct them, or list it in data.categories",
            )
        if self.columns.event == "":
            _check_event(self.columns.design.label, table)

    def held_out(self, table: SiteTable) -> NDArray[np.bool_]:
        """The rows that no model learns from."""
        if not self.holdout:
            return np.zeros(len(table), bool)
        return held_rows(self.columns.design, table, self.holdout)

    def terms(self, history: Sequence[bytes], question: bytes, table: SiteTable) -> RowTerms:
        """The terms of a question."""
        if table not in self._rows:
            self._rows[table] = PublicRows(self.columns, table)
        asked: RowQuestion = msgspec.msgpack.decode(question, type=self.questions)
        return asked.terms(self._rows[table], history)
