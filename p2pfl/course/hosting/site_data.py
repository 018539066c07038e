"""Reads the data of this site for a course, as far as its policy allows, and finds the facts that the policy needs."""

import asyncio
import math
from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, replace
from itertools import filterfalse
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.seats import (
    AlreadyRead,
    build_topology,
    hides_statistics,
    image_scale,
    is_as_read,
    pools,
    pools_only_classes,
    settled,
    told_kind,
    training_seats,
    why_without_data,
)
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, config_of, seat_tables, to_mapping
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.kinds import CourseKind, kind_of_algorithm
from p2pfl.course.permission import NEEDS_DATA, NO_FILE
from p2pfl.course.policy.rules import SiteFacts, columns_of
from p2pfl.course.policy.terms import Terms
from p2pfl.course.private_users import shares_items
from p2pfl.course.shape import OWN_MODEL
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.input_columns import InputColumn
from p2pfl.data.names import matches
from p2pfl.data.rating_ids import awaits_items, nameable_items, with_items
from p2pfl.data.schema import DataSchema, is_withheld
from p2pfl.data.specs import BUILT_IN_DATA, DataSpec, OwnExport, SiteSpec, calendar_columns, is_named, is_table
from p2pfl.data.withheld import Values, unlisted_values, withhold
from p2pfl.errors import require
from p2pfl.host.monitoring.words import counted
from p2pfl.terminal.console import Display
from p2pfl.text import name_key

__all__ = ["SiteData", "holders_of", "terms_of"]


def terms_of(config: Config[Any]) -> Terms:
    """The terms of a course that has been read."""
    return Terms(to_mapping(config))


def holders_of(config: Config[Any]) -> Sequence[int]:
    """The seats that have examples."""
    return training_seats(config, build_topology(config).union)


@dataclass(frozen=True, slots=True)
class SiteData:
    """The data of one host. `own_course`: whether its user has given the course file."""

    options: NodeOptions
    data: LocalData
    display: Display
    own_course: bool
    own_code: bool = False  # whether its user's code reads the data, so that p2pfl reads none

    def is_absent(self, config: Config[Any], seat: int) -> bool:
        """Whether this host starts without data; if so, print it. Raises ConfigError if the course needs data here."""
        if self.own_code or config.model.name == OWN_MODEL:
            return True
        why = why_without_data(config_of(config, seat), holders_of(config), seat, chosen=self.options.without_data)
        if not why or not _kind(config).trains:  # without a model, a server needs no description of the data
            return False
        tested = "on the clients" if config.shape.settings.evaluate == "clients" else "nowhere"
        self.display.line(f"{why}: this node starts without data; the model is tested {tested}")
        return True

    async def read(
        self,
        config: Config[Any],
        seat: int,
        like: ExpectedSchema | None,
        *,
        blank: bool = False,
        raw: Setup | None = None,
        folder: Path | None = None,
    ) -> Setup:
        """Prepare the course for this seat, and settle what the course file leaves to the hub.

        `raw`: the course as it was prepared for an outline. Its data are used again, if that has not changed them.
        `folder`: that of the run, if this host resumes it.
        """

        def prepared() -> Setup:
            spec = SiteSpec.of(self._own(config), self.export(config, None if blank else seat))
            spec = replace(spec, first=like is None or (like.outline and not like.kind.shape))
            spec = replace(spec, run_folder=str(folder or ""), real=self.options.real)
            data = AlreadyRead(raw.dataset) if raw is not None and is_as_read(raw.dataset) else None
            nodes, table = dict(config.nodes), tables.name_of(seat)
            if tables.has_data(seat) and self.data.label:
                nodes[table] = replace(nodes[table], data={**nodes[table].data, "label": self.data.label})
            return prepare(replace(config, data=spec, nodes=nodes), seat, like, blank=blank, data=data)

        tables, source = seat_tables(config), config_of(config, seat).data.source
        if tables.with_data and not (blank or self.own_course):
            require(source != NO_FILE, NEEDS_DATA)
            unused = f"--data is given, but seat {seat} has the built-in data {source!r}"
            require(not is_named(source) or not self.data.source, f"{unused}; leave it out, or choose another --seat")
        setup = await asyncio.to_thread(prepared)
        if not setup.kind.trains:  # nothing is scaled or prepared together
            return replace(setup, config=settled(config, None, blank=blank))
        if like is not None and like.outline and pools(config, len(holders_of(config)), setup.dataset):
            return replace(setup, config=config)
        if like is not None and like.outline and _numbers_own_items(setup):  # this site alone names the shared items
            kind = await asyncio.to_thread(self._with_items, setup, seat, told_kind(config, setup.dataset))
            return await self.read(config, seat, ExpectedSchema(kind, "this host"), raw=setup, folder=folder)
        return replace(setup, config=settled(config, setup.dataset, blank=blank))

    def reread(self, setup: Setup, seat: int, folder: Path) -> Setup:
        """The course in `folder` with the data that this host has now. Raises UserError if they do not fit."""
        config = setup.config
        spec = replace(SiteSpec.of(self._own(config), self.export(config, seat)), first=False, run_folder=str(folder))
        return setup.reread(replace(config, data=replace(spec, real=self.options.real)), seat)

    def is_raw(self, setup: Setup) -> bool:
        """Whether the data of a course still wait for the joint preparation."""
        if not setup.kind.trains:
            return False
        return not setup.dataset.pooled_rows and pools(setup.config, len(holders_of(setup.config)), setup.dataset)

    def lacks_only_classes(self, setup: Setup) -> bool:
        """Whether the data wait for the classes of other sites, and for no sum."""
        return self.is_raw(setup) and pools_only_classes(setup.config, len(holders_of(setup.config)), setup.dataset)

    def lacks_statistics(self, setup: Setup) -> bool:
        """Whether the data wait for the sum of all sites."""
        return self.is_raw(setup) and not self.lacks_only_classes(setup)

    def export(self, config: Config[Any], seat: int | None) -> OwnExport:
        """The differences between this host's table and the course's. With a seat, it lacks what the policy bars."""
        own = self.data.export(self.options.column)
        if self.own_course:  # expressions may still read a column that the course itself drops
            own = replace(own, drop=tuple(name for name in own.drop if name not in config.data.drop))
        if self.data.label and not _kind(config).has_label_setting:
            own = replace(own, names={config.data.label: self.data.label, **own.names})
        return own if seat is None else replace(own, drop=(*own.drop, *self._barred(config_of(config, seat), seat)))

    def before_reading(self, config: Config[Any], seat: int | None, features: Sequence[str] = ()) -> SiteFacts:
        """The facts that need no data. `seat`: None if the hub chooses it; `features`: those that the hub has named."""
        trains = not self.options.without_data and (seat is None or seat in holders_of(config))
        if self.own_code:
            named = columns_of(features, self.options)
            return SiteFacts(seat=seat, trains=trains, own_course=self.own_course, own_code=True, columns=named)
        tables = seat_tables(config)
        if tables.with_data and seat is None:  # the seat decides which columns are read, and is checked later
            return self._known(config.data, seat, trains=trains, columns=())
        spec, features = self._own(config_of(config, seat)), () if tables.has_data(seat or 0) else features
        has_file = not self.options.without_data and spec.source not in BUILT_IN_DATA
        has_columns = has_file and (features or is_table(Path(spec.source)))
        labelled = (config.partition.scheme != "columns" or seat == 0) and _kind(config).has_label_setting
        columns = self._used(spec, features, labelled=labelled) if has_columns else ()
        return self._known(spec, seat, trains=trains, columns=columns)

    def facts(self, setup: Setup, seat: int, *, describes: bool = False) -> SiteFacts:
        """All facts of a host with data. `describes`: whether it sends the description of its own data."""
        if setup.kind.trains:
            return self.of_examples(setup, seat, describes=describes)
        return _facts_on_tables(self, setup, seat)

    def of_examples(self, setup: Setup, seat: int, *, describes: bool) -> SiteFacts:
        """The `facts` in a course that trains."""
        setup = setup.at(seat)
        dataset, spec = setup.dataset, self._own(setup.config)
        named = self._used(spec, dataset.features, labelled=not setup.parts or seat == 0)
        columns = () if spec.source in BUILT_IN_DATA else named if dataset.columns or spec.text else None
        facts = self._known(spec, seat, trains=seat in setup.shards, columns=columns)
        if describes and not setup.parts:
            facts = self._describing(setup, seat, facts)
        if (learner := setup.learner(seat, Inline())).shard is None:
            return facts
        shard, parts = learner.shard, [*filter(None, (learner.measured, learner.tested))] or [learner.measured]
        repeats = len(shard) - len(np.unique(shard.indices.numpy()))
        visits = sorted(Counter(shard.persons or ()).values())
        fewest = min(len(np.unique(each.indices.numpy())) if each.persons is None else each.units for each in parts)
        return replace(facts, rows=shard.units, visits=visits[::-1], repeats=repeats, measured_rows=fewest)

    def _known(self, spec: DataSpec, seat: int | None, *, trains: bool, columns: tuple[str, ...] | None) -> SiteFacts:
        person = self._mine(spec.person) or None
        return SiteFacts(seat=seat, trains=trains, own_course=self.own_course, columns=columns, person=person)

    def of_columns(self, config: Config[Any], seat: int, read: Iterable[str]) -> SiteFacts:
        """The facts of a host that reads these columns of a course, as far as they follow from their names."""
        own = self.export(config, None)
        columns = [mine for name in _in_file(config.data, read) for mine in own.sources(name)]
        facts = self._known(config.data, seat, trains=True, columns=(*columns, *self._person(config.data)))
        return replace(facts, doubtful_names=self._has_doubtful_names(config, seat, columns))

    def _has_doubtful_names(self, config: Config[Any], seat: int, read: Sequence[str]) -> bool:
        """Whether a peer's course has made this host take another row for the header than its table suggests."""
        if (path := _table_of(config.data, seat)) is None or self.own_course or self.options.columns:
            return False
        header = {*config.data.names, *_column_names(path)}
        return not all(matches([name], header) for name in read)  # the course and the table may each spell a name

    def description(self, setup: Setup, seat: int) -> DataSchema:
        """The description of this host's own data that may leave it. Prints which columns have withheld values."""
        withheld = self._withheld(setup, seat)
        for column, values in withheld.items():
            if column is not None and self.lacks_statistics(setup):  # a later note tells which values count as other
                continue
            where, setting = (f"column {column!r}", "categories") if column else ("the classes", "labels")
            self.display.line(
                f"note: {counted(len(values), 'value')} of {where} must not leave this site (see min_rows), so others "
                f"get placeholders; if they may leave, list all values in data.{setting}"
            )
        kind = replace(withhold(told_kind(setup.config, setup.dataset), withheld), inputs=self._inputs(setup))
        kind = self._with_items(setup, seat, kind)
        if not self.is_raw(setup):
            return kind
        scale = image_scale(setup.config, setup.dataset)
        return replace(kind, class_values=setup.dataset.conversions.class_values, image_scale=scale)

    def _with_items(self, setup: Setup, seat: int, kind: DataSchema) -> DataSchema:
        """The description with the items that this site may name, if the sites have yet to agree on theirs."""
        if not _numbers_own_items(setup):
            return kind
        policy, is_wanted = self.options, shares_items(setup.config.shape)
        least = math.inf if self._hides_values(setup, seat) else policy.rows

        def may_leave(item: str, users: int) -> bool:
            return is_wanted and (users >= least or policy.lists_value("item", item))

        return with_items(kind, setup.config.data, nameable_items(setup.dataset, may_leave))

    def _inputs(self, setup: Setup) -> tuple[InputColumn, ...]:
        """The columns that expressions read, as far as the policy lets them leave. Noise would not cover them."""
        inputs = setup.dataset.expression_inputs
        is_noisy = self.options.require == "noise" or not setup.config.privacy.plain
        if inputs is None or is_noisy or setup.config.partition.scheme != "own":
            return ()
        return inputs.described(self.options.rows)

    def _hides_values(self, setup: Setup, seat: int) -> bool:
        """Whether noise protects this host's data. The noise of a course does not cover a server's test examples."""
        return self.options.require == "noise" or (seat in setup.shards and not setup.config.privacy.plain)

    def _withheld(self, setup: Setup, seat: int) -> Values:
        spec, policy = self._own(setup.config), self.options
        if spec.source in BUILT_IN_DATA:  # public data
            return {}
        least = math.inf if self._hides_values(setup, seat) else policy.rows
        return unlisted_values(
            setup.dataset,
            spec,
            lambda column, value, rows: (
                rows >= least or (bool(spec.underived([column])) and policy.lists_value(self._mine(column), value))
            ),
        )

    def _describing(self, setup: Setup, seat: int, facts: SiteFacts) -> SiteFacts:
        """Add the facts about the description of this host's data."""
        config, dataset, label = setup.config, setup.dataset, self._own(setup.config).label
        withheld = self._withheld(setup, seat)
        kind = withhold(told_kind(config, dataset), withheld)
        values = (*(f"{label}={name}" for name in kind.classes), *(name for name in kind.features if "=" in name))
        named, hidden = tuple(filterfalse(is_withheld, values)), tuple(filter(is_withheld, values))
        named += tuple(f"item={name}" for name in self._with_items(setup, seat, kind).items or ())
        named += tuple(f"{column.name}={value}" for column in self._inputs(setup) for value in column.named)
        facts = replace(facts, describes=True, values=tuple(dict.fromkeys(named)), withheld=hidden)
        adds = self.lacks_statistics(setup) and (seat in setup.shards or not hides_statistics(config))
        if adds or ((kind.scaling or kind.label_scale) and not config.data.ranges):
            facts = replace(facts, scaling_rows=dataset.train.units)
        if self._hides_values(setup, seat) and config.partition.scheme == "own":
            unlisted = {column or label: rest for column, rest in withheld.items()}
            facts = replace(facts, unlisted=unlisted, label=label)
        read = self._sources(config.data, (each.name for each in dataset.columns))
        return replace(facts, doubtful_names=self._has_doubtful_names(config, seat, read))

    def _own(self, config: Config[Any]) -> DataSpec:
        """The table [data] for this host's file, which may have another name for the label."""
        renames = self.data.label and _kind(config).has_label_setting
        return replace(config.data, label=self.data.label) if renames else config.data

    def _used(self, spec: DataSpec, features: Sequence[str], *, labelled: bool) -> tuple[str, ...]:
        named = (*(spec.label_columns if labelled else ()), spec.group, spec.text_column)
        return (*self._sources(spec, (*columns_of(features, self.options), *filter(None, named))), *self._person(spec))

    def _sources(self, spec: DataSpec, columns: Iterable[str]) -> list[str]:
        """The columns of this host's file that are read for these columns of a course."""
        own = self.data.export(self.options.column)
        return [mine for name in _in_file(spec, columns) for mine in own.sources(name)]

    def _person(self, spec: DataSpec) -> list[str]:
        """The column of persons, if the policy's `columns` must allow it. Its own `person` needs no second mention."""
        mine = self._mine(spec.person)
        return [mine] if mine and name_key(mine) != name_key(self.options.person) else []

    def _mine(self, column: str) -> str:
        """This host's own name for a column of the course. The policy knows only that."""
        return self.data.export(self.options.column).names.get(column, column)

    def _barred(self, config: Config[Any], seat: int) -> tuple[str, ...]:
        """The columns of this host's table that the course would read, but the policy does not allow."""
        spec = self._own(config)
        if not self.options.columns or (path := _table_of(spec, seat)) is None:
            return ()
        used = _columns_with_roles(config, spec)
        named = [
            self._mine(name) for name in spec.underived((*used, spec.person, spec.timeline, *spec.calendar)) if name
        ]
        there = spec.names or _column_names(path, named)
        return tuple(name for name in there if not (name in named or self.options.allows_column(name)))


def _numbers_own_items(setup: Setup) -> bool:
    return setup.config.partition.scheme == "own" and setup.variants is None and awaits_items(setup.dataset)


def _in_file(spec: DataSpec, columns: Iterable[str]) -> list[str]:
    """The columns that these and all expressions need, with dates for their calendar, and the timeline."""
    columns = spec.underived((*columns, *spec.use, *spec.inputs))
    named = (name.partition(" of ")[2] if name in calendar_columns(spec) else name for name in columns)
    return [*dict.fromkeys((*named, *filter(None, [spec.timeline])))]


def _kind(config: Config[Any]) -> CourseKind:
    return kind_of_algorithm(ALGORITHMS[config.course.name])


def _table_of(spec: DataSpec, seat: int) -> Path | None:
    """The file of a seat, if it is a table."""
    path = Path(spec.source.replace("{seat}", str(seat))).expanduser()
    return path if is_table(path) and path.is_file() else None


def _column_names(path: Path, wanted: Collection[str] = ()) -> tuple[str, ...]:
    from p2pfl.data.table_readers.cells import column_names  # noqa: PLC0415 - loads polars, for tables only

    return column_names(path, wanted)


def _facts_on_tables(site: SiteData, setup: Setup, seat: int) -> SiteFacts:
    """All facts of a host. None describes its data for the others, but each names its columns in the course."""
    if (table := setup.tables.get(seat)) is None:
        return SiteFacts(seat=seat, trains=False, own_course=site.own_course)
    names = site.export(setup.config, None).names
    named = _named_values(setup, seat, site.options.rows)
    values = tuple(f"{names.get(column, column)}={value}" for column, value in named)
    return replace(site.of_columns(setup.config, seat, table.columns), rows=table.units, values=values)


def _named_values(setup: Setup, seat: int, min_rows: int) -> list[tuple[str, str]]:
    """The values that a built-in method would name, if all sites had the columns of this one."""
    from p2pfl.compute.inline import Inline  # noqa: PLC0415 - a training needs none of these
    from p2pfl.tables.methods.totals import named_values  # noqa: PLC0415 - the same
    from p2pfl.tables.sums.engine import TableNode  # noqa: PLC0415 - the same

    if not setup.config.shape.is_built_in or not setup.config.privacy.plain:
        return []
    method = next(role.method for role in setup.roles(seat, Inline()) if isinstance(role, TableNode))
    return named_values(method, setup.tables[seat], min_rows)


def _columns_with_roles(config: Config[Any], spec: DataSpec) -> Sequence[str]:
    """The columns that a course reads besides its features; see `SiteData.before_reading`."""
    if _kind(config).trains:
        return (*(spec.targets or (spec.label,)), spec.group, spec.text_column)
    from p2pfl.course.building.derived_tables import role_columns  # noqa: PLC0415 - a training needs none

    return role_columns(config)
