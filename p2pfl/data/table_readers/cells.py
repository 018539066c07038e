"""Reads the cells of a table from any common file format; `features` interprets the columns.

The formats are Excel, Parquet, JSON, Stata, SPSS, SAS, and text with commas, semicolons, tabs, bars or spaces between
the cells, in UTF-8, UTF-16 or Windows-1252. Each may be gzipped. Text that polars and Python's csv module might read
differently is read by the csv module, which gives the line of a mistake.
"""

import csv
import gzip
import io
import re
import unicodedata
import zlib
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from itertools import islice, pairwise
from pathlib import Path
from typing import TYPE_CHECKING, Any

import numpy as np
import numpy.typing as npt
import polars as pl

from p2pfl.data.changes import DataChange, Spelling
from p2pfl.data.input_columns import ExpressionInputs
from p2pfl.data.limits import SizeLimit, is_packed, unpacked
from p2pfl.data.names import is_number, matches
from p2pfl.data.specs import is_json
from p2pfl.data.table_readers.declared import Declared, declared_by
from p2pfl.data.table_readers.frame_types import of_pandas, with_levels
from p2pfl.data.table_readers.labelled import parser_of, read_labelled
from p2pfl.data.table_readers.sheets import unmerged, with_numbers
from p2pfl.data.table_readers.trial_read import read_on_trial, unreadable
from p2pfl.data.table_readers.typed import (
    json_lines,
    plain_types,
    read_json_lines,
    read_parquet,
    with_written_numbers,
    without_extension,
)
from p2pfl.errors import ConfigError, require
from p2pfl.text import decode_text, name_key

if TYPE_CHECKING:
    from _csv import Reader

    from fastexcel import ExcelSheet

__all__ = ["Grid", "as_polars", "column_names", "frame_grid", "grid_of", "read_grid"]

_SEPARATORS = {",": "commas", ";": "semicolons", "\t": "tabs", "|": "bars"}
_SPACES = " "  # any number of them is one separator
_UNSEEN = "\u200b\u200e\u200f\u202a\u202c\u2060\ufeff"  # characters without a width, which come along with copied cells
_SAMPLE = 1 << 16  # bytes that are read to find the separator and the header
_FIRST = 200  # bytes or rows that are taken as a sample
_COUNTED = 1 << 20  # bytes that are searched at a time when a character is counted
_HIGHEST_TITLE = 30  # rows that may be above the header
_LETTERS = re.compile(r"[^\W\d]\D*")
_SENTENCE = 5  # words; few names of columns have as many
_CHUNK = 50_000  # rows that are held as Python lists at a time
_EXCEL = (b"PK\x03\x04", b"\xd0\xcf\x11\xe0")
_PARQUET, _GZIP = b"PAR1", b"\x1f\x8b"


@dataclass(frozen=True, slots=True, eq=False)
class Grid:
    """The cells of a table."""

    columns: Mapping[str, pl.Series]
    """Text as in the file, or the types of the file if it has some. Empty cells are None; text may also be blank."""
    lines: npt.NDArray[np.int64]
    """The line of each row in the file."""
    notes: tuple[str, ...] = ()
    """Guesses of the reader, for the user to check."""
    nameless: bool = False
    """Whether the file has no column names, so that the columns are called 1, 2, 3..."""
    separator: str = ""
    """The character between the cells of a text; empty for other files."""
    stored: Mapping[str, pl.Series] = field(default_factory=dict)
    """For columns of text from Excel: whether the file stores each cell as a number."""
    changes: tuple[DataChange, ...] = ()
    """The columns that are left out already, and the cells that the file itself marks as missing."""
    former_lines: npt.NDArray[np.int64] | None = None
    """The lines before `take`."""
    declared: Mapping[str, Declared] = field(default_factory=dict)
    """All that the file or frame says about its columns besides their cells. Text files and Excel say nothing."""

    inputs: ExpressionInputs | None = None
    """The columns that data.derive and data.where have read, for sites to compare."""
    spellings: tuple[Spelling, ...] = ()
    """Those of the columns from which others were computed."""

    @property
    def all_lines(self) -> npt.NDArray[np.int64]:
        """The lines of all rows of the file, also of those outside a subset."""
        return self.lines if self.former_lines is None else self.former_lines

    def take(self, kept: npt.NDArray[np.bool_]) -> Grid:
        """The table with only these rows."""
        return self.in_order(np.flatnonzero(kept))

    def in_order(self, rows: npt.NDArray[np.int64]) -> Grid:
        """The table with the rows at these places, in this order."""
        columns = {name: cells.gather(rows) for name, cells in self.columns.items()}
        stored = {name: cells.gather(rows) for name, cells in self.stored.items()}
        declared = {name: replace(each, converted=None) for name, each in self.declared.items()}
        taken = replace(self, columns=columns, stored=stored, declared=declared)
        return replace(taken, lines=self.lines[rows], former_lines=self.all_lines)

    def as_numbers(self, names: Collection[str]) -> Grid:
        """The table for a model that takes numbers from these columns; see `Declared.as_numbers`."""
        columns = dict(self.columns)
        declared = dict(self.declared)
        for name in declared.keys() & columns.keys() & set(names):
            columns[name], declared[name] = declared[name].as_numbers(columns[name])
        return replace(self, columns=columns, declared=declared)


@dataclass(frozen=True, slots=True)
class _Layout:
    """The names of a text's columns, and the line where its rows begin."""

    names: Sequence[str]
    above: int  # lines before the first row
    separator: str = ","
    notes: tuple[str, ...] = ()
    nameless: bool = False
    padded: bool = False  # whether spaces come before a quoted cell


def read_grid(path: Path, wanted: Collection[str] = (), names: Sequence[str] = ()) -> Grid:
    """Read a table. `wanted`: columns that it should have; `names`: column names, for a file without a header.

    Raises ConfigError with the cause and, if there is one, the line.
    """
    try:
        content = unpacked(path)
    except OSError as error:
        raise unreadable(path, error) from error
    if parser_of(path):
        read_on_trial(path, "labelled")
        found = read_labelled(path, content)
        return replace(grid_of(found.frame), declared=found.declared, changes=found.changes, notes=found.notes)
    if content.startswith(_EXCEL):
        return _of_excel(path, content, wanted, names)
    if content.startswith(_PARQUET):
        read_on_trial(path, "parquet")
        return _of_parquet(path, content, wanted)
    if is_json(path):
        read_on_trial(path, "jsonl")
        lines = json_lines(path, content)
        frame, stored = with_written_numbers(read_json_lines(lines), lines)
        grid = replace(grid_of(frame, wanted), stored=stored)
        return replace(grid, declared={})  # programs write numbers and dates into the strings of JSON
    return _of_text(path, content, wanted, names)


def column_names(path: Path, wanted: Collection[str] = ()) -> tuple[str, ...]:
    """The column names of a table. Of a text, only the beginning is read. Raises ConfigError if it cannot be read."""
    try:
        with gzip.open(path) if path.suffix == ".gz" else path.open("rb") as file:
            content = file.read(_SAMPLE)
    except (OSError, EOFError, zlib.error) as error:
        raise unreadable(path, error) from error
    if content.startswith((*_EXCEL, _GZIP)) or parser_of(path):
        return tuple(read_grid(path, wanted).columns)
    if content.startswith(_PARQUET) or is_json(path):
        names = read_on_trial(path, "parquet" if content.startswith(_PARQUET) else "jsonl")
        return tuple(grid_of(pl.DataFrame(schema=names), wanted).columns)
    if len(content) == _SAMPLE:
        content = content[: content.rfind(b"\n") + 1] or content
    content, _ = _as_utf8(path, content)
    return tuple(_sniff(path, content, wanted, ()).names) if content.strip() else ()


def grid_of(frame: pl.DataFrame, wanted: Collection[str] = ()) -> Grid:
    """The cells of a data frame. `wanted`: columns that it should have."""
    index = [name for name in frame.columns if re.fullmatch(r"__index_level_\d+__", name) and name not in wanted]
    changes = tuple(DataChange("column_dropped", name, None, "it is the index of pandas") for name in index)
    typed = {name: without_extension(column) for name, column in frame.to_dict().items() if name not in index}
    columns = {name: plain_types(column) for name, column in typed.items()}
    declared = {name: declared_by(column) for name, column in typed.items()}
    return Grid(columns, np.arange(1, len(frame) + 1), changes=changes, declared=declared)


def _of_parquet(path: Path, content: bytes, wanted: Collection[str]) -> Grid:
    frame = read_parquet(content)
    try:
        frame, notes = with_levels(frame, content)
    except (ValueError, OSError, NotImplementedError, pl.exceptions.PolarsError) as error:
        raise unreadable(path, error) from error
    return replace(grid_of(frame, wanted), notes=notes)


def _of_excel(path: Path, content: bytes, wanted: Collection[str], names: Sequence[str]) -> Grid:
    import fastexcel  # noqa: PLC0415 - loads what other files do not need

    read_on_trial(path, "excel")
    found: tuple[ExcelSheet, pl.DataFrame, list[tuple[int, list[str]]]] | None = None
    try:
        book = fastexcel.read_excel(content)
        for place in range(len(book.sheet_names)):
            sheet = book.load_sheet(place, header_row=None, skip_rows=0, dtypes="string")
            if sheet.visible != "visible" or not sheet.width:
                continue
            frame = sheet.to_polars()
            rows = [["" if cell is None else str(cell) for cell in row] for row in frame.head(_FIRST).iter_rows()]
            top = list(enumerate(rows, 1))
            fits = bool(wanted) and _header_of(top, wanted) is not None
            if found is None or fits:
                found = sheet, frame, top
            if fits or names or not wanted:
                break
    except fastexcel.FastExcelError as error:
        raise unreadable(path, error) from error
    if found is None:
        raise ConfigError(f"{path} has no visible sheet with cells", remedy="put the table in one")
    (sheet, frame, top), name = found, found[0].name
    layout = _layout(path, top, frame.width, wanted, names)
    notes = layout.notes
    if len(book.sheet_names) > 1:
        which = f"the first, {name!r}," if name == book.sheet_names[0] else repr(name)
        notes += (f"it has {len(book.sheet_names)} sheets, of which {which} is read",)
    frame, stored = unmerged(content, sheet, with_numbers(book, name, frame), layout.above)
    grid = _grid(path, frame.slice(layout.above), np.arange(layout.above, len(frame)) + 1, layout, notes)
    masks = {layout.names[place]: mask.gather(grid.lines - 1) for place, mask in stored.items()}
    return replace(grid, stored=masks, separator="")


def _of_text(path: Path, content: bytes, wanted: Collection[str], names: Sequence[str]) -> Grid:
    content, notes = _as_utf8(path, content)
    if not content.strip():
        raise ConfigError(f"{path} is empty", remedy="it needs a line of names and a line for each example")
    layout = _sniff(path, content, wanted, names)
    layout = replace(layout, padded=b' "' in content and _is_padded(content, layout.separator))
    rows = _count(content, b"\n", 0) + 1
    cells = rows + _count(content, layout.separator.encode(), 0)
    if is_packed(path):
        SizeLimit.of(path).require_table(rows, cells, len(content), "keep fewer or shorter rows in it")
    full = cells >= (rows - layout.above - 1) * len(layout.names)  # polars would fill up each empty or short line
    frame = _quickly(content, layout) if full else None
    if frame is None:
        frame, lines = _carefully(path, content, layout)
    else:
        lines = np.arange(len(frame)) + layout.above + 1
    del content
    return _grid(path, frame, lines, layout, (*notes, *layout.notes))


def _as_utf8(path: Path, content: bytes) -> tuple[bytes, tuple[str, ...]]:
    """The text in UTF-8 with line feeds, and a note on its encoding if that was a guess."""
    notes: tuple[str, ...] = ()
    if not content.isascii() or b"\0" in content:  # plain ASCII is not copied, since a table may be large
        try:
            content = decode_text(content).encode()
        except UnicodeDecodeError:
            content = b"".join(_line_as_utf8(path, line) for line in content.splitlines(keepends=True))
            notes = ("it is not UTF-8, so it is read as Windows-1252",)
        for mark in _UNSEEN:
            content = content.replace(mark.encode(), b"")
    if b"\0" in content:
        raise unreadable(path, "it has zero bytes, so it is not text")
    if b"\r" in content and content.count(b"\r") > content.count(b"\r\n") + content.count(b"\n"):  # from an old Mac
        content = content.replace(b"\r\n", b"\n").replace(b"\r", b"\n")
    first = content[: content.find(b"\n")]
    if b"::" in first and not any(mark.encode() in first for mark in _SEPARATORS):  # as in some files of MovieLens
        content = content.replace(b"::", b"\t")
    return content, notes


def _line_as_utf8(path: Path, line: bytes) -> bytes:
    """A line of a file that is not all UTF-8. Raises ConfigError.

    A library would choose one encoding for the whole file. One person's row from another program would then change the
    texts of all rows, which no noise covers.
    """
    with suppress(UnicodeDecodeError):
        return line.decode().encode()
    try:
        return line.decode("cp1252").encode()
    except UnicodeDecodeError as error:
        raise unreadable(path, f"it is neither UTF-8 nor Windows-1252: {error}") from error


def _first_rows(text: str, separator: str) -> list[tuple[int, list[str]]]:
    """The first rows of a text, each with the number of its last line. Empty lines are skipped."""
    reader = _reader(io.StringIO(text, newline=""), separator, padded=_is_padded(text.encode(), separator))
    return [(reader.line_num, row) for row in islice(filter(None, reader), _FIRST)]


def _reader(lines: Iterable[str], separator: str, *, padded: bool, strict: bool = False) -> Reader:
    return csv.reader(lines, delimiter=separator, skipinitialspace=padded or separator == _SPACES, strict=strict)


def _is_padded(content: bytes, separator: str) -> bool:
    """Whether a quoted cell may have spaces before it, as in `1, "Bern, BE"`."""
    starts = (re.escape(separator.encode()), b"\n")
    return separator != _SPACES and (
        any(re.search(start + b' +"', content) for start in starts) or re.match(b' +"', content) is not None
    )


def _sniff(path: Path, content: bytes, wanted: Collection[str], names: Sequence[str]) -> _Layout:
    """Find the separator and the header: the row with all wanted names, or else the first row of the usual width."""
    text = content[:_SAMPLE].decode("utf-8", "ignore")
    said = re.match(r"sep=(.)\r?\n", text)  # a line that Excel writes and reads
    if len(content) > _SAMPLE:
        text = text[: text.rfind("\n") + 1] or text
    found = []
    for separator in (said[1],) if said else _SEPARATORS:
        try:
            rows = _first_rows(text, separator)
        except csv.Error:
            continue
        rows = rows if names else _with_row_names(rows)
        widths = Counter(len(row) for _, row in rows)
        width = max(widths, key=lambda each: (widths[each], each))
        if not names and wanted and (at := _header_of(rows, wanted)) is not None:
            width = len(rows[at][1])
        elif width == 1:
            continue
        else:
            at = None
        found.append(((at is not None, widths[width] / len(rows), width), separator, rows, width))
    if found:
        _, separator, rows, width = max(found, key=lambda each: each[0])
    elif rows := _spaced(text):
        separator, width = _SPACES, len(rows[-1][1])
    else:  # a single column
        separator, rows, width = ",", _first_rows(text, ","), 1
    layout = _layout(path, rows, width, wanted, names)
    marks = (_SEPARATORS | {_SPACES: "spaces"}).get(separator, repr(separator))
    notes = () if separator == "," else (f"it has {marks} between its cells",)
    return replace(layout, separator=separator, notes=(*notes, *layout.notes))


def _with_row_names(rows: list[tuple[int, list[str]]]) -> list[tuple[int, list[str]]]:
    """Adds an empty name to a header that is one cell shorter than all rows. R writes none for its row names."""
    (line, header), below = rows[0] if rows else (0, []), [row for _, row in rows[1:]]
    shorter = len(header) > 1 and {len(row) for row in below} == {len(header) + 1} and any(row[-1] for row in below)
    named = shorter and len({row[0] for row in below}) == len(below) and any(map(is_number, below[0]))
    return [(line, ["", *header]), *rows[1:]] if named and not _is_data(header) else rows


def _spaced(text: str) -> list[tuple[int, list[str]]]:
    """The rows of a text with spaces between its cells, as R writes them; none for any other text."""
    try:
        rows = _first_rows(text, _SPACES)
    except csv.Error:
        return []
    rows = [(line, row[:-1] if row[-1] == "" else row) for line, row in rows]  # a space ends the line
    widths = {len(row) for _, row in rows[1:]}
    if len(widths) != 1 or (width := widths.pop()) < 2:
        return []
    if len(header := rows[0][1]) == width - 1:  # R writes no header for the column of row names
        header.insert(0, "")
    return rows if len(header) == width else []


def _header_of(rows: Sequence[tuple[int, list[str]]], wanted: Collection[str]) -> int | None:
    """The place of the first row that has all wanted names, unless it is an example that has them by chance."""
    for place, (_, row) in enumerate(rows[:_HIGHEST_TITLE]):
        cells = [_name(cell) for cell in row]
        if set(map(name_key, wanted)) <= set(map(name_key, cells)):
            by_number = all(name.isdecimal() for name in wanted)
            return None if by_number and _is_data(cells) else place
    return None


def _layout(
    path: Path, rows: Sequence[tuple[int, list[str]]], width: int, wanted: Collection[str], names: Sequence[str]
) -> _Layout:
    if names:
        if len(names) != width:
            raise ConfigError(
                f"data.names has {len(names)} names, but {path} has {width} columns", remedy="name each of them"
            )
        return _Layout(names, rows[0][0] - 1, nameless=True)
    at = _header_of(rows, wanted) if wanted else None
    if at is None:
        full = (place for place, (_, row) in enumerate(rows) if len(row) == width and sum(map(bool, row)) > width // 2)
        at = next(full, 0)
    line, row = rows[at]
    header = _as_wanted([_name(cell) for cell in row], wanted)
    notes = (f"its header is line {line}, below a title",) if at else ()
    is_example = _is_data(header) or _recurs(header, [row for _, row in rows[at + 1 :]])
    if is_example and not (wanted and set(wanted) <= set(header) and not all(map(str.isdecimal, wanted))):
        numbers = [str(number) for number in range(1, width + 1)]
        notes = (f"it does not name its columns, so they are called 1 to {width}",)
        return _Layout(numbers, line - 1, notes=notes, nameless=True)
    longest = max((len(row) for _, row in rows[at + 1 :]), default=len(header))
    while len(header) > longest and not header[-1]:  # only the header ends with a separator
        header.pop()
    return _Layout(header, line, notes=notes)


def _name(cell: str) -> str:
    return unicodedata.normalize("NFC", cell.strip())


def _as_wanted(header: Sequence[str], wanted: Collection[str]) -> list[str]:
    """The column names, spelt like the wanted ones if they differ only in capitals and spaces."""
    spelt = {own: name for name, own in matches(wanted, header).items()}
    return [spelt.get(name, name) for name in header]


def _is_data(cells: Sequence[str]) -> bool:
    """Whether a row has numbers like an example. Names may be numbers too, but these count up."""
    numbers = [float(cell) for cell in cells if is_number(cell)]
    counted = len(numbers) > 1 and all(after - before == 1 for before, after in pairwise(numbers))
    return bool(numbers) and not counted


def _recurs(first: Sequence[str], rows: Sequence[Sequence[str]]) -> bool:
    """Whether a row of words is an example, because the rows below have its values in the same columns."""
    words = [cell.casefold() for cell in first]
    below = ([_name(cell).casefold() for cell in row] for row in rows if len(row) == len(words))
    others = [row for row in below if row != words]  # files that were joined repeat their header
    recurring, repeating = 0, 0
    for word, cells in zip(words, zip(*others, strict=True), strict=False):
        has_digits = 2 * sum(bool(re.search(r"\d", cell)) for cell in cells) > len(cells)
        if has_digits and word not in cells and _LETTERS.fullmatch(word):
            return False  # it names a column of numbers, dates or ids
        recurring += bool(word) and word in cells
        repeating += 2 * len(set(cells)) <= len(cells)
    # One column may be named after a value, as `spam` is. But the free text beside it has a short name.
    has_sentence = any(len(word.split()) >= _SENTENCE for word in words)
    return recurring + has_sentence >= 2 and 2 * recurring > repeating


def _quickly(content: bytes, layout: _Layout) -> pl.DataFrame | None:
    """The rows, read by polars; None if the csv module might read them differently, or if there is a mistake."""
    if layout.separator == _SPACES or layout.padded:
        return None
    mark = layout.separator.encode()
    schema = {str(number): pl.String for number in range(len(layout.names))}
    try:
        frame = pl.read_csv(
            content, has_header=False, schema=schema, separator=layout.separator, skip_lines=layout.above
        )
    except pl.exceptions.PolarsError:
        return None
    start = 0
    for _ in range(layout.above):
        start = content.find(b"\n", start) + 1
    if len(frame) != _count(content, b"\n", start) + (not content.endswith(b"\n")):
        return None  # a cell has several lines
    quotes = content.count(b'"', start)
    if not quotes:  # with enough separators, no row is too short
        return frame if _count(content, mark, start) == len(frame) * (len(layout.names) - 1) else None
    outer = (mark + b'"', b'\n"', b'"' + mark, b'"\n', b'"\r')
    plain = quotes == sum(content.count(each, max(start - 1, 0)) for each in outer) + content.endswith(b'"')
    return frame if plain and not frame[:, -1].has_nulls() else None


def _count(content: bytes, mark: bytes, start: int) -> int:
    """The same as `content.count(mark, start)`, but several times as fast if `mark` is one frequent byte."""
    if len(mark) > 1:
        return content.count(mark, start)
    codes = np.frombuffer(content, np.uint8, offset=start) if start < len(content) else np.zeros(0, np.uint8)
    blocks = range(0, len(codes), _COUNTED)
    return sum(int(np.count_nonzero(codes[first : first + _COUNTED] == mark[0])) for first in blocks)


def _carefully(path: Path, content: bytes, layout: _Layout) -> tuple[pl.DataFrame, npt.NDArray[np.int64]]:
    """The rows, read by the csv module. Raises ConfigError with the line of a mistake."""
    width, schema = len(layout.names), {str(number): pl.String for number in range(len(layout.names))}
    taken: list[str] = []  # lines of the current row

    def physical() -> Iterator[str]:
        for line in islice(io.StringIO(content.decode(), newline=""), layout.above, None):
            taken.append(line)
            yield line

    frames, rows, lines = [pl.DataFrame(schema=schema)], [], []
    reader = _reader(physical(), layout.separator, padded=layout.padded)
    last: list[str] = []
    try:
        for row in reader:
            line = layout.above + reader.line_num
            if len(taken) > 1 and _breaks(taken, layout):
                raise _unclosed(path, line - len(taken) + 1)
            last, taken[:] = taken[:], []
            if not row or (len(row) < width and not any(map(str.strip, row))):
                continue
            if len(row) != width and (len(row) < width or any(map(str.strip, row[width:]))):
                raise ConfigError(
                    f"{path}, line {line} has {len(row)} cells where the header has {width}", remedy="correct the line"
                )
            rows.append(row[:width])
            lines.append(line)
            if len(rows) == _CHUNK:
                frames.append(pl.DataFrame(rows, schema, orient="row"))
                rows = []
    except csv.Error as error:
        raise unreadable(path, f"line {layout.above + reader.line_num}: {error}") from error
    if last and len(list(_reader([*last, "\n", "end"], layout.separator, padded=layout.padded))) < 2:
        raise _unclosed(path, layout.above + reader.line_num - len(last) + 1)
    frames.append(pl.DataFrame(rows, schema, orient="row"))
    return pl.concat(frames), np.array(lines, np.int64)


def _breaks(lines: Sequence[str], layout: _Layout) -> bool:
    """Whether a row's text continues after a closing quotation mark, which happens if an earlier one is missing."""
    try:
        list(_reader(lines, layout.separator, padded=layout.padded, strict=True))
    except csv.Error:
        return True
    return False


def _unclosed(path: Path, line: int) -> ConfigError:
    return ConfigError(f"{path}, line {line} has a quotation mark that is not closed", remedy="close it, or remove it")


def _grid(
    path: Path, frame: pl.DataFrame, lines: npt.NDArray[np.int64], layout: _Layout, notes: tuple[str, ...]
) -> Grid:
    """The table without empty rows, and without empty columns that have no name."""
    blank = _is_blank(frame[:, 0]).arg_true().to_numpy() if frame.width else np.arange(0)
    for column in frame[:, 1:].iter_columns():
        if len(blank) and not _is_void(column):
            blank = blank[_is_blank(column.gather(blank)).to_numpy()]
    if len(again := _repeated_headers(frame, layout)):
        notes += (f"line {lines[again[0]]} repeats the header, and is left out",)
    if len(blank) or len(again):
        kept = np.delete(np.arange(len(frame)), np.concatenate([blank, again]))
        frame, lines = frame[kept], lines[kept]
    columns: dict[str, pl.Series] = {}
    for name, column in zip(layout.names, frame.iter_columns(), strict=True):
        if not name and (_is_void(column) or _is_blank(column).all()):
            continue
        if name in columns:
            raise ConfigError(f"{path} has two columns {name!r}", remedy="rename one of them")
        columns[name] = column if _is_void(column) else _without_formula(column)
    return Grid(columns, lines, notes, layout.nameless, layout.separator)


def _repeated_headers(frame: pl.DataFrame, layout: _Layout) -> npt.NDArray[np.int64]:
    """Rows that repeat the header, as in files that were joined into one."""
    named = [place for place, name in enumerate(layout.names) if name and not is_number(name)]
    if layout.nameless or len(layout.names) < 2 or not named:
        return np.zeros(0, np.int64)
    name = layout.names[named[0]]
    rows = frame[:, named[0]].is_in([name, name.lower(), name.upper(), name.title()]).arg_true().to_list()
    header = [name.casefold() for name in layout.names]
    again = [row for row in rows if [_name(cell or "").casefold() for cell in frame.row(row)] == header]
    return np.array(again, np.int64)


def _without_formula(column: pl.Series) -> pl.Series:
    """Replaces formulas that spreadsheets use to keep leading zeros: `="007"` becomes 007."""
    formula = r'^="([^"]*)"$'
    return column.str.replace(formula, "$1") if column.head(_FIRST).str.contains(formula).any() else column


def _is_void(column: pl.Series) -> bool:
    """Whether a column has no cells at all. A stray cell far to the right of a sheet makes thousands of these."""
    return column.null_count() == len(column)


def _is_blank(column: pl.Series) -> pl.Series:
    return column.is_null() | (column.str.strip_chars() == "").fill_null(value=True)


def frame_grid(path: Path, frame: Any) -> Grid:
    """The cells of one data frame, or cells that are read already. Raises ConfigError for anything else."""
    if isinstance(frame, Grid):
        return frame
    require(type(frame).__name__ == "DataFrame", f"data is a {type(frame).__name__}; give a frame of pandas or polars")
    return grid_of(as_polars(path, frame))


def as_polars(path: Path, frame: Any) -> pl.DataFrame:
    """A frame of pandas or polars as one of polars. Raises ConfigError for a column of mixed types."""
    if isinstance(frame, pl.DataFrame):
        return frame
    columns = {}
    for name in frame.columns:
        column = frame[name]
        require(getattr(column, "ndim", 1) == 1, f"{path} has two columns {str(name)!r}; rename one of them")
        try:
            columns[str(name)] = of_pandas(str(name), column)
        except (TypeError, pl.exceptions.PolarsError) as error:
            mend = "give all its cells one type, such as numbers or texts"
            raise ConfigError(f"{path}: column {str(name)!r} cannot be read ({error})", remedy=mend) from error
    return pl.DataFrame(columns)
