"""The Palmer penguins, as a table for each island: see PENGUINS-LICENSE."""

from __future__ import annotations

import gzip
from pathlib import Path

__all__ = ["ISLANDS", "penguins"]

ISLANDS = ("Biscoe", "Dream", "Torgersen")


def penguins(island: str) -> str:
    """The rows of one island as CSV, as they were published: with ids, dates, comments and missing cells."""
    header, *rows = gzip.decompress((Path(__file__).parents[1] / "penguins.csv.gz").read_bytes()).decode().splitlines()
    return "".join(f"{line}\n" for line in (header, *(row for row in rows if f",{island}," in row)))
