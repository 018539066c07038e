"""The rows and columns behind the sums of a method, in the form in which a site can judge them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol, runtime_checkable

from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.errors import CourseError

__all__ = ["AddedBlock", "AddedRows", "DesignedMethod", "check_cells"]

_MAX_CELLS = 50_000_000


@dataclass(frozen=True, slots=True, eq=False)
class AddedBlock:
    """Rows that are added up together: those of a model, or of one group."""

    name: str
    rows: Counts
    """Their places in the site's table."""
    values: Numbers
    """(rows, columns) A constant first. All sites have the same columns, in the same scale."""
    weights: Numbers | None = None
    strata: Counts | None = None
    """If rows are compared only within strata of this site: the stratum of each."""


@dataclass(frozen=True, slots=True, eq=False)
class AddedRows:
    """The final design of a method at one site."""

    blocks: Sequence[AddedBlock]
    min_rows: int
    behind: Sequence[tuple[str, int]] = ()
    """For each published number that no block has: its name, and the persons of this site who count in it."""
    is_told_alone: Callable[[], bool] = lambda: False
    """Whether the site also tells its own result, so that the rows of other sites hide none of these. It is slow."""


@runtime_checkable
class DesignedMethod(Protocol):
    """A TableMethod that shows its design. It builds it with the code that answers."""

    def design_key(self, question: bytes) -> bytes:
        """Equal for all sums on one design; empty for a sum that only prepares it."""

    def added(self, question: bytes, table: SiteTable) -> AddedRows:
        """The design of a question that has a key. Raises CourseError."""


def check_cells(rows: int, columns: int) -> None:
    """Raise CourseError if a design would take too much of a site's memory."""
    if rows * columns > _MAX_CELLS:
        raise CourseError(
            f"its rows times the job's {columns:,} terms are more than {_MAX_CELLS:,} cells; use fewer terms or "
            "categories, or narrow data.where"
        )
