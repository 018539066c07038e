"""Reads the data of this site for a course, as far as its policy allows, and finds the facts that the policy needs."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import numpy as np

from p2pfl.app.build import Setup, build_topology, prepare
from p2pfl.app.catalogue import COURSES
from p2pfl.app.config import Config, to_mapping
from p2pfl.app.console import Display
from p2pfl.app.host.options import LocalData, NodeOptions
from p2pfl.app.seat_data import settled, told_kind, why_without_data
from p2pfl.app.site.rules import SiteFacts, columns_of
from p2pfl.app.site.terms import Terms
from p2pfl.compute.inline import Inline
from p2pfl.data.likeness import Likeness
from p2pfl.data.sources import SOURCES
from p2pfl.data.specs import DataSpec, is_table

__all__ = ["SiteData", "holders_of", "terms_of"]


def terms_of(config: Config[Any]) -> Terms:
    """The terms of a course that has been read."""
    return Terms(to_mapping(config))


def holders_of(config: Config[Any]) -> Sequence[int]:
    """The seats that have examples."""
    course = COURSES[config.course.name]
    return course.learners(build_topology(config.topology, course).union)


@dataclass(frozen=True, slots=True)
class SiteData:
    """The data of one host. `own_course`: whether its user has given the course file."""

    options: NodeOptions
    data: LocalData
    display: Display
    own_course: bool

    def is_absent(self, config: Config[Any], seat: int) -> bool:
        """Whether this host starts without data; if so, print it. Raises ConfigError if the course needs data here."""
        if not (why := why_without_data(config, holders_of(config), seat, chosen=self.options.without_data)):
            return False
        tested = "on the clients" if getattr(config.course, "evaluate", "none") == "clients" else "nowhere"
        self.display.line(f"{why}: this node starts without data; the model is tested {tested}")
        return True

    async def read(self, config: Config[Any], seat: int, like: Likeness | None, *, blank: bool = False) -> Setup:
        """Prepare the course for this seat, and settle what the course file leaves to the first host."""

        def prepared() -> Setup:
            spec = self._own(config)
            barred = () if blank else self._barred(spec, seat)
            return prepare(replace(config, data=replace(spec, drop=(*spec.drop, *barred))), seat, like, blank=blank)

        setup = await asyncio.to_thread(prepared)
        return replace(setup, config=settled(config, setup.dataset, blank=blank))

    def before_reading(self, config: Config[Any], seat: int | None, features: Sequence[str] = ()) -> SiteFacts:
        """The facts that need no data. `seat`: None if the hub chooses it; `features`: those that the hub has named."""
        trains = not self.options.without_data and (seat is None or seat in holders_of(config))
        spec = self._own(config)
        columns: tuple[str, ...] = ()
        if not self.options.without_data and is_table(Path(spec.source)):
            labelled = config.partition.scheme != "columns" or seat == 0
            columns = self._used(spec, features, labelled=labelled)
        return SiteFacts(seat=seat, trains=trains, own_course=self.own_course, columns=columns)

    def facts(self, setup: Setup, seat: int, *, describes: bool = False) -> SiteFacts:
        """All facts of a host with data. `describes`: whether it sends the description of its own data."""
        dataset, spec = setup.dataset, self._own(setup.config)
        named = self._used(spec, dataset.features, labelled=not setup.parts or seat == 0)
        columns = () if spec.source in SOURCES else named if dataset.columns or spec.text else None
        facts = SiteFacts(seat=seat, trains=seat in setup.shards, own_course=self.own_course, columns=columns)
        if describes and not setup.parts and told_kind(setup.config, dataset).scaling is not None:
            facts = replace(facts, scaling_rows=len(dataset.train_indices))
        if (learner := setup.learner(seat, Inline())).shard is None:
            return facts
        rows, measured = learner.shard.indices.numpy(), learner.measured.indices.numpy()
        repeats = len(rows) - len(np.unique(rows))
        return replace(facts, rows=len(rows), repeats=repeats, measured_rows=len(np.unique(measured)))

    def _own(self, config: Config[Any]) -> DataSpec:
        """The table [data] for this host's file, which may have another name for the label."""
        return replace(config.data, label=self.data.label or config.data.label)

    def _used(self, spec: DataSpec, features: Sequence[str], *, labelled: bool) -> tuple[str, ...]:
        label = spec.label if labelled and spec.task != "language" else ""
        return (*columns_of(features, self.options), *filter(None, (label, spec.group, spec.text)))

    def _barred(self, spec: DataSpec, seat: int) -> tuple[str, ...]:
        """The columns of this host's table that the course would read, but the policy does not allow."""
        path = Path(spec.source.replace("{seat}", str(seat))).expanduser()
        if not (self.options.columns and is_table(path) and path.is_file()):
            return ()
        from p2pfl.data.tables import column_names  # noqa: PLC0415 - loads polars, for tables only

        named = (spec.label, spec.group, spec.text)  # `before_reading` covers them
        there = spec.names or column_names(path, [name for name in (*named, *spec.drop) if name])
        return tuple(name for name in there if not (name in (*named, *spec.drop) or self.options.allows_column(name)))
