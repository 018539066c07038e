"""Brings the types of pandas over to polars: categories with their order, and the precision of floats."""

import io
from importlib.util import find_spec
from typing import Any

import msgspec
import polars as pl

from p2pfl.data.names import code_name, listed

__all__ = ["of_pandas", "stacked", "with_levels"]


class _PandasColumn(msgspec.Struct):
    field_name: str | None = None
    pandas_type: str = ""


class _PandasMetadata(msgspec.Struct):
    columns: list[_PandasColumn] = []


def of_pandas(name: str, column: Any) -> pl.Series:
    """A column of pandas. Raises TypeError or an error of polars if its cells have several types."""
    kind = str(column.dtype).lower()
    if kind == "category" and column.dtype.categories.dtype.kind not in "bmM":
        levels = [code_name(level) if isinstance(level, float) else str(level) for level in column.dtype.categories]
        places = pl.Series(getattr(column, "cat", column).codes.tolist(), dtype=pl.Int64).replace(-1, None)
        return pl.Series(name, levels, pl.Enum(list(dict.fromkeys(levels)))).gather(places)
    column = column.dt.to_timestamp() if kind.startswith("period") else column
    cells = [None if missing else cell for cell, missing in zip(column.tolist(), column.isna(), strict=True)]
    return pl.Series(name, cells, pl.Float32 if kind in ("float32", "float[pyarrow]") else None)


def stacked(first: pl.DataFrame, second: pl.DataFrame) -> pl.DataFrame:
    """The rows of two frames with the same columns. Categories that only the second has come last."""
    kinds: dict[str, pl.DataType] = {}
    for name, kind in first.schema.items():
        other = second.schema[name]
        if isinstance(kind, pl.Enum) and isinstance(other, pl.Enum):
            kinds[name] = pl.Enum(list(dict.fromkeys([*kind.categories, *other.categories])))
        elif kind != other and {type(kind), type(other)} & {pl.Enum, pl.Categorical}:
            kinds[name] = pl.String()
    casts = [pl.nth(first.columns.index(name)).cast(pl.String).cast(kind) for name, kind in kinds.items()]
    frames = (first, second.select(first.columns))
    return pl.concat([frame.with_columns(casts) for frame in frames], how="vertical_relaxed")


def with_levels(frame: pl.DataFrame, content: bytes) -> tuple[pl.DataFrame, tuple[str, ...]]:
    """The table of a Parquet file with the categories that pandas or R has stored, and a note if their order is lost.

    polars does not read that order. Raises ValueError or OSError if the file is damaged.
    """
    metadata = pl.read_parquet_metadata(io.BytesIO(content))
    described = msgspec.json.decode(metadata.get("pandas", "{}"), type=_PandasMetadata).columns
    categorical = {each.field_name for each in described if each.pandas_type == "categorical"}
    for name in (name for name in frame.columns if name in categorical and frame[name].dtype.is_numeric()):
        numbers = frame[name].drop_nulls().unique().sort().to_list()  # Parquet keeps no other order for numbers
        levels = [*map(code_name, numbers)]
        frame = frame.with_columns(frame[name].replace_strict(numbers, levels, return_dtype=pl.Enum(levels)))
    names = [name for name, kind in frame.schema.items() if kind == pl.Categorical]
    names = [name for name in names if name in categorical or "r" in metadata]
    if not names or not len(frame):
        return frame, ()
    if find_spec("pyarrow") is None:
        return frame, (f"the categories of {listed(names)} are sorted; to keep their order, run pip install pyarrow",)
    from pyarrow import parquet  # noqa: PLC0415 - optional

    stored = parquet.ParquetFile(io.BytesIO(content)).read(names, use_threads=False)
    for name in names:
        levels = [*dict.fromkeys(level for chunk in stored[name].chunks for level in chunk.dictionary.to_pylist())]
        frame = frame.with_columns(frame[name].cast(pl.String).cast(pl.Enum(levels)))
    return frame, ()
