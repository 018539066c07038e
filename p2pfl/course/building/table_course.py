"""Prepares a course on tables, which has no data set and no model."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Any

from p2pfl.course.building.seats import training_seats
from p2pfl.course.building.setup import Setup
from p2pfl.course.building.site_tables import site_tables
from p2pfl.course.catalogue import ALGORITHMS
from p2pfl.course.config import Config, idle_notes
from p2pfl.data.changes import DataRecord
from p2pfl.data.described import reading_notes
from p2pfl.rounds.algorithm import SeatContext, TableContext
from p2pfl.topology.schedule import Schedule

if TYPE_CHECKING:
    from p2pfl.compute.job import Compute
    from p2pfl.data.dataset import Dataset
    from p2pfl.learn.model import Model

__all__ = ["TableSetup", "table_setup"]


@dataclass(frozen=True, slots=True)
class TableSetup(Setup):
    """A prepared course on tables. Its empty data set and model load torch, so they are made when asked for."""

    dataset: Dataset = field(init=False, repr=False, compare=False)
    model: Model = field(init=False, repr=False, compare=False)

    def __getattr__(self, name: str) -> Any:
        if name not in ("dataset", "model"):
            raise AttributeError(name)
        from p2pfl.data.arrays.from_arrays import undivided  # noqa: PLC0415 - loads torch
        from p2pfl.learn.model import Model  # noqa: PLC0415 - loads torch

        model = Model.empty()
        object.__setattr__(self, "model", model)
        object.__setattr__(self, "dataset", undivided("no examples", model.initial.view(0, 0), model.initial, ()))
        return getattr(self, name)

    @property
    def record(self) -> DataRecord:
        """The changes to the sites' tables."""
        return DataRecord.total(table.record for table in self.tables.values())

    @property
    def reading_notes(self) -> Sequence[str]:
        """All notes on the tables."""
        return [*_notes_on_tables(self), *idle_notes(self.config)]

    def _context_at(self, seat: int, compute: Compute) -> Callable[..., SeatContext]:
        learner = partial(self.learner, seat, compute)
        return partial(TableContext, seat, self.topology, seed=self.config.seed, make_learner=learner)


def table_setup(config: Config[Any], topology: Schedule, seat: int | None, data: Any) -> Setup:
    """Read the tables of all sites, or of the one in `seat`. No site needs a description of another's table."""
    tables = site_tables(config, training_seats(config, topology.union), seat, data)
    return TableSetup(config, ALGORITHMS[config.course.name], topology, {}, tables=tables)


def _notes_on_tables(setup: Setup) -> list[str]:
    """Notes about how the tables were read."""
    notes = [*dict.fromkeys(note for table in setup.tables.values() for note in table.notes)]
    return [*reading_notes((), notes, standardised=True), *setup.record.lines()]
