"""Statistics of columns that several parties hold: weight of evidence, information value, correlation with the label.

p2pfl/tables/vertical/survey.py has the method. Here, the active party also learns the names of the columns. It gets the
statistics of all columns, over all common rows. A passive party gets no statistics; its result lists its own bins.
"""

import math
from dataclasses import dataclass, field
from itertools import pairwise

import msgspec

from p2pfl.bounds import bounded
from p2pfl.errors import require
from p2pfl.node.node import Node
from p2pfl.rounds.algorithm import RoleState, SeatContext
from p2pfl.tables.vertical.parties import ActiveParty, PassiveParty, vertical_algorithm
from p2pfl.tables.vertical.relevance import BinEvidence, ColumnRelevance, Relevance
from p2pfl.tables.vertical.settings import SurveyPlan, VerticalSettings
from p2pfl.tables.vertical.survey import PartyColumns

__all__ = ["VERTICAL_STATISTICS", "DescribingActiveParty", "DescribingPassiveParty", "VerticalStatisticsSettings"]

_MAX_BINS = 256


@dataclass(frozen=True, slots=True)
class VerticalStatisticsSettings(VerticalSettings):
    """The table [course] of a course file. The course has one round, whatever `rounds` allows."""

    name: str = "vertical-statistics"
    rounds: int = 1
    bins: int = bounded(10, least=2, most=_MAX_BINS)
    """The number of bins of about equal size into which a column of numbers is sorted."""
    cuts: dict[str, tuple[float, ...]] = field(default_factory=dict)
    """The upper edges of a column's bins, as in {age = [40, 65]}, in place of `bins`."""

    def __post_init__(self) -> None:
        VerticalSettings.__post_init__(self)
        object.__setattr__(self, "rounds", 1)
        for name, cuts in self.cuts.items():
            rising = all(map(math.isfinite, cuts)) and all(low < high for low, high in pairwise(cuts))
            sentence = f"course.cuts.{name} is {list(cuts)}; give 1 to {_MAX_BINS - 1} finite numbers in rising order"
            require(rising and 0 < len(cuts) < _MAX_BINS, sentence)
        require(not self.select, f"course.select is set, but {self.name} measures all columns; leave it out")

    def check_labels(self, classes: int) -> None:
        sentence = f"data.label has {classes} classes, but {self.name} takes two, or numbers"
        require(classes <= 2, f'{sentence}; join classes in the table, or set data.task to "regression"')
        VerticalSettings.check_labels(self, classes)

    @property
    def survey(self) -> SurveyPlan:
        return SurveyPlan(self.bins, True, self.min_rows, self.cuts, describes=True)

    @property
    def exposed_selection(self) -> list[str]:
        return []

    @property
    def exposed(self) -> str:
        """Notes for the user about what others learn in this course."""
        lines = (
            "seat 0 learns each column's name and correlation with the label, and the rows and labels in each bin",
            "if seat 0 cheats, it can read single values; a passive party gets the labels only encrypted",
            *self.exposed_labels.splitlines()[not self.label_epsilon :],
        )
        return "\n".join(lines)


class DescribingPassiveParty(PassiveParty):
    """A party without labels: adds up encrypted labels."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self._seat = context.seat
        self.result = b""
        """The bins of this party's columns, as the JSON of `Relevance`."""

    def begin(self, round: int) -> None:
        self.round = round

    def state(self) -> RoleState:
        return {"round": self.round, "result": self.result.decode()}

    def resume(self, state: RoleState) -> None:
        self.round, self.result = int(state["round"]), str(state["result"]).encode()

    async def surveyed(self, node: Node, columns: PartyColumns) -> None:
        own = [
            ColumnRelevance(self._seat, column.name, list(map(BinEvidence, names, column.rows, strict=True)))
            for column, names in zip(columns.layout, columns.bin_names, strict=True)
        ]
        self.round = 1
        self.result = msgspec.json.encode(Relevance(seat=self._seat, rows=columns.rows, columns=own, notes=[]))
        await self.committed(node)


class DescribingActiveParty(ActiveParty):
    """The party with the labels: gets the statistics."""

    def __init__(self, context: SeatContext) -> None:
        super().__init__(context)
        self.result = b""
        """The statistics, as the JSON of `Relevance`."""
        self._cuts: dict[str, tuple[float, ...]] = context.settings.cuts

    def state(self) -> RoleState:
        return {**super().state(), "result": self.result.decode()}

    def resume(self, state: RoleState) -> None:
        super().resume(state)
        self.result = str(state["result"]).encode()

    async def run_round(self, node: Node, round: int) -> dict[str, float]:
        columns = [column for own in (await self.survey(node)).values() for column in own]
        names, settings = {column.name for column in columns}, self._settings
        notes = [f"course.cuts has {name!r}, which is no party's column" for name in self._cuts if name not in names]
        if settings.label_epsilon:
            notes.append("these are the statistics of the labels that course.label_epsilon has flipped")
        rows = min(settings.rows or len(self.rows), len(self.rows))
        positive = self.table.classes[1] if self.table.classes else ""
        self.result = msgspec.json.encode(Relevance(seat=0, rows=rows, columns=columns, positive=positive, notes=notes))
        return {}


VERTICAL_STATISTICS = vertical_algorithm(
    "vertical-statistics", VerticalStatisticsSettings, DescribingActiveParty, DescribingPassiveParty, None
)
"""The weight of evidence, the information value and the correlation with the label of each party's columns."""
