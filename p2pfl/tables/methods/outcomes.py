"""The checks of labels and times that `glm`, `cox` and `kaplan-meier` share, and the choice of the event."""

from collections.abc import Mapping
from dataclasses import dataclass

from msgspec.structs import replace

from p2pfl.data.expressions.formula import Formula, read_formula
from p2pfl.data.names import listed, one_spelling, places_of
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError, require
from p2pfl.tables.methods.preparing import TableLearner
from p2pfl.tables.sums.method import TableSettings
from p2pfl.tables.variables.design import Design

__all__ = ["REPEATS_NOTE", "OutcomeLearner", "OutcomeSettings", "check_times", "check_two_values"]

REPEATS_NOTE = "intervals and p-values treat the rows of one person as independent, so they may be too small"


@dataclass(frozen=True, slots=True, kw_only=True)
class OutcomeSettings(TableSettings):
    """The settings of a method whose label says whether something happened (table [course])."""

    event: str = ""
    """The one of the label's two values that counts as the event, or as 1. By default the one with the higher code
    if the file has value labels, the later of ordered categories, and else the later in sorted order, such as 1, yes or
    true."""
    formula: str = ""
    """The model as in R, such as "Surv(days, dead) ~ arm * sex + log(bmi)"; see docs/how-to/data.md. It sets
    data.label, data.time and data.use."""


def check_two_values(table: SiteTable, label: str, needs: str, fix: str = "") -> None:
    """Raise ConfigError if a site's label has more than two values."""
    column = table.columns[label].as_categories()
    seen = [(column.values or ())[int(cell)] for cell in set(column.cells[column.cells >= 0].tolist())]
    values = one_spelling(seen, column.apart)
    require(
        len(values) <= 2,
        f"data.label is {label!r}, which has {len(values)} values, but {needs} needs two; name a column with two{fix}",
    )


def check_times(table: SiteTable, columns: Mapping[str, str]) -> None:
    """Raise ConfigError unless a site has durations."""
    time, given = table.columns[columns["time"]], f"data.time is {columns['time']!r}"
    require(not time.date, f"{given}, which has dates; name a column of durations, such as the days since the start")
    negative = int((time.cells < 0).sum())
    rows = f"{negative:,} row{'s' * (negative > 1)}"
    require(not negative, f"{given}, which is negative in {rows}; correct these cells, or empty them")


class OutcomeLearner(TableLearner):
    """A method with `OutcomeSettings`."""

    settings: OutcomeSettings

    @property
    def formula(self) -> Formula:
        """That of the settings."""
        return read_formula(self.settings.formula)

    @property
    def infers_event(self) -> bool:
        """True unless the course names the event, or the censored value among competing events."""
        return not self.settings.event and self.wanted.label != "outcomes"

    def with_event(self, design: Design) -> Design:
        """The design with the event as the second of two classes, unless the label has numbers. Raises CourseError."""
        label, settings = design.label, self.settings
        assert label is not None, "these methods have a label"
        if label.values is None:
            if settings.event:
                quantity = f"course.event is set, but {label.name!r} counts as a quantity"
                raise CourseError(quantity, remedy="leave course.event out")
            return design
        if len(label.values) != 2:
            raise CourseError(
                f"data.label is {label.name!r}, which has the values {listed(label.values)} at the sites, but "
                f"{settings.name} needs two",
                remedy="write the same two values at all sites",
            )
        (place,) = places_of([settings.event], label.values) if settings.event else [1]
        if place < 0:
            raise CourseError(
                f"course.event is {settings.event!r}",
                remedy=f"choose a value of {label.name!r}: {listed(label.values)}",
            )
        return replace(design, label=replace(label, values=[label.values[1 - place], label.values[place]]))

    def own_limit(self, design: Design, table: SiteTable) -> int:
        """The `min_rows` of a site and its course. Raises CourseError if a question ignores it, or has other roles."""
        least, wanted = max(self.settings.min_rows, table.min_rows), self.wanted
        if design.min_rows < least > 1:
            raise CourseError(f"the question has min_rows = {design.min_rows}, but this site demands {least}")
        roles = {role for role, name in wanted.roles.items() if name} | ({"time"} if wanted.time else set())
        if design.label is None or set(design.roles) != roles:
            raise CourseError("the question is about other columns than the course")
        return least
