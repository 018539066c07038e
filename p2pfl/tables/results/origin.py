"""The sites, data versions and subset behind a result of standing sites."""

import msgspec
from msgspec import Struct

from p2pfl.tables.results.shown import ShownResult

__all__ = ["ORIGIN", "ResultOrigin"]

ORIGIN = "origin"
"""The key in the JSON of a result."""


class ResultOrigin(Struct, frozen=True, kw_only=True):
    """The rows that a result is about. Sites appear by name."""

    data: str
    where: str = ""
    """The condition on the rows; empty for all rows."""
    sites: dict[str, int]
    """The sites in the sums, each with the version of its data."""
    sites_with_rows: int | None = None
    """The number of those that have added rows; None with noise, which hides it."""
    left_out: dict[str, str] = {}
    """The other sites that serve these data, each with the reason."""
    lone_columns: list[str] = []
    """The columns with a category in which only one or two sites have rows."""

    def added_to(self, result: bytes) -> bytes:
        """The JSON object of a result, with this origin."""
        return msgspec.json.encode(msgspec.json.decode(result, type=dict[str, msgspec.Raw]) | {ORIGIN: self})

    def noted_in(self, shown: ShownResult) -> ShownResult:
        """The tables of a result, with this origin as their first notes."""
        rows = f"rows of {self.data} where {self.where}" if self.where else f"all rows of {self.data}"
        sites = ", ".join(f"{name} (version {version})" for name, version in self.sites.items())
        added = f"{self.sites_with_rows} sites added rows"
        if self.sites_with_rows is None:
            added = "the noise hides how many sites added rows"
        absent = (f"{name} is left out: {reason}" for name, reason in self.left_out.items())
        lone = (f"only one or two sites have rows in some category of {name!r}" for name in self.lone_columns)
        return msgspec.structs.replace(shown, notes=[f"{rows}, at {sites}; {added}", *absent, *lone, *shown.notes])
