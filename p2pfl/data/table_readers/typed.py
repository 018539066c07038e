"""Parses Parquet and JSON, and turns the types of a data frame into those that the other readers know."""

import os
import re
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from zoneinfo import ZoneInfo

import msgspec
import polars as pl

from p2pfl.errors import ConfigError, require
from p2pfl.text import decode_text

__all__ = ["json_lines", "plain_types", "read_json_lines", "read_parquet", "with_written_numbers", "without_extension"]

_ANY_ZONE = "POLARS_IGNORE_TIMEZONE_PARSE_ERROR"
_ENVIRONMENT = threading.Lock()
_TEXT_OR_WORD = re.compile(rb'"(?:[^"\\\n]++|\\.)*+"?|NaN|-?Infinity')
_WORDS = {b"NaN": b"null", b"Infinity": b'"inf"', b"-Infinity": b'"-inf"'}  # Python writes them, but JSON has none
_MONTHS = {"M": 1, "Q-DEC": 3, "Y-DEC": 12, "A-DEC": 12}  # in a period of pandas
_SECONDS = {"D": 86_400, "h": 3600, "H": 3600, "min": 60, "T": 60, "s": 1, "S": 1}
_FIRST_DAY, _LAST_DAY = -719_162, 2_932_896  # the years 1 to 9999
_EXACT = 2**53  # float64 has all whole numbers up to this one
_PER_DAY = {"ms": 86_400e3, "us": 86_400e6, "ns": 86_400e9}


def read_parquet(content: bytes) -> pl.DataFrame:
    """The table in a Parquet file."""
    with _any_zone():
        frame = pl.read_parquet(content)
        if cut := [each.name for each in frame.iter_columns() if _is_cut_off(each)]:
            frame = pl.read_parquet(content, schema={**frame.schema, **dict.fromkeys(cut, pl.Datetime("us"))})
        return pl.DataFrame([_in_known_zone(column) for column in frame.iter_columns()])


def _is_cut_off(column: pl.Series) -> bool:
    """Whether polars has read INT96 times as nanoseconds, and given the largest number to those that do not fit."""
    return column.dtype == pl.Datetime("ns") and bool(column.to_physical().max() == (1 << 63) - 1)


@contextmanager
def _any_zone() -> Iterator[None]:
    """Without this variable, polars panics on a time zone such as +05:30."""
    with _ENVIRONMENT:
        before = os.environ.get(_ANY_ZONE)
        os.environ[_ANY_ZONE] = "1"
        try:
            yield
        finally:
            if before is None:
                del os.environ[_ANY_ZONE]
            else:
                os.environ[_ANY_ZONE] = before


def _in_known_zone(column: pl.Series) -> pl.Series:
    """The same moments in UTC, unless their zone has a name such as Europe/Zurich."""
    if not isinstance(kind := column.dtype, pl.Datetime) or kind.time_zone in (None, "UTC"):
        return column
    with suppress(KeyError, ValueError, OSError):
        ZoneInfo(str(kind.time_zone))
        return column
    return column.to_physical().cast(pl.Datetime(kind.time_unit, "UTC"))


def json_lines(path: Path, content: bytes) -> bytes:
    """JSON lines or an array of objects, as strict JSON lines in UTF-8. Raises ConfigError for other JSON."""
    content = decode_text(content).encode()
    if b"NaN" in content or b"Infinity" in content:
        content = _TEXT_OR_WORD.sub(lambda found: _WORDS.get(found[0], found[0]), content)
    if path.name.lower().removesuffix(".gz").endswith(".json") and (inner := _inner_array(path, content)) is not None:
        content = inner
    if not re.match(rb"\s*\[", content):
        return content
    try:
        rows = msgspec.json.decode(content, type=list[msgspec.Raw])
    except (msgspec.DecodeError, RecursionError) as error:
        raise ConfigError(f"{path} is not JSON ({error}); write an array of objects, or one on each line") from error
    lines = [bytes(row).translate(None, b"\r\n") for row in rows]
    require(bool(lines), f"{path} is an empty array; it needs an object for each example")
    odd = next((number for number, line in enumerate(lines, 1) if not line.startswith(b"{")), None)
    require(odd is None, f"{path}: entry {odd} of its array is not an object; write each example as one")
    return b"\n".join(lines) + b"\n"


def _inner_array(path: Path, content: bytes) -> bytes | None:
    """The array of examples in a file that is one object, as in {"data": [...]}; None if it is no such object."""
    try:
        values = [bytes(each) for each in msgspec.json.decode(content, type=dict[str, msgspec.Raw]).values()]
    except msgspec.DecodeError, RecursionError:
        return None
    if not any(value.startswith((b"[", b"{")) for value in values):
        return None  # a single example
    arrays = [value for value in values if re.match(rb"\[\s*\{", value)]
    mend = 'write an array with an object for each example, as pandas does with orient="records"'
    require(len(arrays) == 1, f"{path} is an object with {len(arrays)} arrays of objects; {mend}")
    return arrays[0]


def read_json_lines(lines: bytes) -> pl.DataFrame:
    """The table in the result of `json_lines`."""
    return pl.read_ndjson(lines, infer_schema_length=None)


def with_written_numbers(frame: pl.DataFrame, lines: bytes) -> tuple[pl.DataFrame, dict[str, pl.Series]]:
    """A table of JSON without the effects of one cell on the type of its column, and the cells stored as numbers.

    A single fraction would round all long ids, and a single text would let a decimal comma apply to 3.125.
    """
    columns, stored = frame.to_dict(), {}
    for name, column in columns.items():
        has_long = column.dtype == pl.Float64 and (column.abs() >= _EXACT).any()
        if has_long or (column.dtype == pl.String and column.str.contains(r"^-?\d{1,3}\.\d{3}$").any()):
            columns[name] = pl.read_ndjson(lines, schema={name: pl.String})[name]
            numbers = pl.read_ndjson(lines, schema={name: pl.Float64}, ignore_errors=True)[name]
            stored[name] = numbers.is_not_null()
    return pl.DataFrame(columns), stored


def plain_types(column: pl.Series) -> pl.Series:
    """The column in a type that can be written as text, unless its cells are lists, objects or bytes."""
    column = without_extension(column)
    kind = column.dtype
    if kind == pl.Boolean:
        return column.cast(pl.String).str.to_titlecase()  # as pandas writes them to CSV
    if kind == pl.Duration:
        return column.dt.total_microseconds() / 1e6
    if kind == pl.Time:
        return column.to_physical() / 1e9
    if kind in (pl.Date, pl.Datetime):
        return _within_calendar(column)
    return column


def without_extension(column: pl.Series) -> pl.Series:
    """The values behind a type that a program has added to Arrow. A period of pandas becomes its first moment."""
    if not isinstance(added := column.dtype, pl.BaseExtension):
        return column
    name = added.ext_name()
    values = column.ext.storage()
    if name == "arrow.bool8":
        return values.cast(pl.Boolean)
    found = re.search(r'"freq": ?"([^"]*)"', added.ext_metadata() or "")
    if name != "pandas.period" or found is None or values.dtype != pl.Int64:
        return values
    if found[1] in _MONTHS:
        months = values.fill_null(0).to_numpy() * _MONTHS[found[1]]
        seconds = pl.Series(column.name, months.astype("datetime64[M]").astype("datetime64[s]").astype("int64"))
        seconds = seconds.set(values.is_null(), None)
    elif found[1] == "W-SUN":
        seconds = (7 * values - 10) * _SECONDS["D"]  # week 1 began on 29 December 1969
    elif found[1] in _SECONDS:
        seconds = values * _SECONDS[found[1]]
    else:
        return values
    return (1000 * seconds).cast(pl.Datetime("ms"))


def _within_calendar(column: pl.Series) -> pl.Series:
    """Replaces dates that cannot be written, such as the infinity of databases, by that word."""
    days = column.to_physical() / (_PER_DAY[column.dtype.time_unit] if isinstance(column.dtype, pl.Datetime) else 1)
    early, late = (far.fill_null(value=False) for far in (days < _FIRST_DAY, days >= _LAST_DAY + 1))
    if not (early | late).any():
        return column
    texts = column.to_frame().select(pl.when(~(early | late)).then(pl.first())).to_series().cast(pl.String)
    return texts.set(early, "-infinity").set(late, "infinity")
