"""Tables: from the cells of a file to features."""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    """The readers that programs of earlier releases import from here. They load polars, so only on demand."""
    if name not in ("Column", "Table", "column_names", "read_columns", "read_csv", "read_texts", "repeated"):
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.features"), name)
