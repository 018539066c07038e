"""Reads all tables but plain text on trial, in a process with limits on its memory and its processor time.

The parsers of these formats are native code. They allocate what a file asks for, and abort if they cannot. The size
that a file states does not help, because it may be missing or false. So a file is read only after it has passed here.
"""

import io
import json
import os
import re
import signal
import subprocess
import sys
import zipfile
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from itertools import accumulate, islice
from pathlib import Path
from typing import Any, Literal

import orjson
import polars as pl

from p2pfl.data.limits import CELL_BYTES, MAX_DEPTH, SizeLimit, unpacked
from p2pfl.data.table_readers.typed import json_lines, plain_types, read_json_lines, read_parquet
from p2pfl.errors import ConfigError, require

__all__ = ["Format", "read_on_trial", "unreadable"]

Format = Literal["excel", "parquet", "jsonl", "labelled"]

_START_BYTES = 256 << 20  # for Python, polars and their threads
_START_SECONDS, _BYTES_PER_SECOND = 10, 1 << 20  # of processor time; real files are read many times as fast
_SHEET_CELL_BYTES = 2 * CELL_BYTES  # in the parser of Excel, also if the cell is empty
_MAX_COLUMNS, _COLUMN_BYTES = 50_000, 1000  # a column takes a millisecond; more need this many bytes of the file each
_THREADS = "4"  # each reserves memory
_SAMPLE, _LONGEST_LINE = 20_000, 1 << 22  # of JSON lines whose keys are counted: their number, and bytes in each
_NO_MEMORY = re.compile(r"memory allocation|MemoryError|capacity overflow")
_NO_BRACKET = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[^"\[\]{}]++')
_MENDS = {
    "excel": "delete cells that lie far from the table, or keep fewer cells in it",
    "parquet": "keep fewer rows in it, or save it again if it is damaged",
    "jsonl": "give all lines the same keys, or keep fewer lines in it",
    "labelled": "keep fewer rows in it, or save it again if it is damaged",
}


def read_on_trial(path: Path, kind: Format) -> list[str]:
    """The column names of a file that this process can safely parse; none for Excel. Raises ConfigError for others.

    A file is tried only once, unless it changes.
    """
    state = path.stat()
    found = _outcome(path, kind, (state.st_ino, state.st_size, state.st_mtime_ns, state.st_ctime_ns))
    if isinstance(found, str):
        raise ConfigError(found)
    return list(found)


def unreadable(path: Path, error: object) -> ConfigError:
    """The error for a damaged table."""
    reason = str(error).partition("\n")[0]
    return ConfigError(f"{path} cannot be read as a table ({reason}); save it again, for instance as CSV in UTF-8")


@lru_cache(maxsize=256)
def _outcome(path: Path, kind: Format, version: tuple[int, ...]) -> str | list[str]:
    """The sentence that refuses a file, or its column names. `version` tells the cache when the file changes."""
    limit = SizeLimit.of(path)
    done = subprocess.run(
        (sys.executable, "-P", "-m", __name__, kind, path, str(limit.max_bytes)),
        stdin=subprocess.DEVNULL,
        capture_output=True,
        env={"POLARS_MAX_THREADS": _THREADS, **os.environ}
        | {"PYTHONPATH": os.pathsep.join(map(str, sys.path)), "RUST_BACKTRACE": "0"},
        check=False,
    )
    said = done.stderr.decode(errors="replace").strip()
    if done.returncode == 0:
        found: str | list[str] = json.loads(done.stdout.splitlines()[-1])
        return found
    if _NO_MEMORY.search(said):
        return str(limit.error("spans too many cells or too much text", _MENDS[kind]))
    if sys.platform != "win32" and done.returncode == -signal.SIGXCPU:
        return f"{path} takes far longer to read than a table of its size; {_MENDS[kind]}"
    crash = f"its parser crashed with status {done.returncode}, as it does if values are nested too deeply"
    return str(unreadable(path, said.rpartition("\n")[2] if done.returncode == 1 else crash))


def _parser(kind: Format, path: Path) -> Callable[[bytes], pl.DataFrame]:
    """The parser of a format other than Excel."""
    if kind != "labelled":
        return read_parquet if kind == "parquet" else read_json_lines
    from p2pfl.data.table_readers.labelled import read_labelled  # noqa: PLC0415 - loads numpy

    return lambda content: read_labelled(path, content).frame


def _try(kind: Format, limit: SizeLimit) -> list[str]:
    parse, content = _parser(kind, limit.path), unpacked(limit.path)
    size = len(content)
    if kind == "excel":
        with suppress(zipfile.BadZipFile), zipfile.ZipFile(io.BytesIO(content)) as archive:  # .xls is no archive
            size = sum(member.file_size for member in archive.infolist())
        limit.require(size, f"unpacks to {size:,} bytes", "keep fewer cells or sheets in it")
    memory_bytes = _START_BYTES + 2 * limit.max_bytes
    if kind == "jsonl":
        _confine(memory_bytes, _START_SECONDS + (size + limit.max_bytes // CELL_BYTES) // _BYTES_PER_SECOND)
        content = json_lines(limit.path, content)
        size += _least_cells(content, limit)
    _confine(memory_bytes, _START_SECONDS + size // _BYTES_PER_SECOND)
    if kind == "excel":
        _try_sheets(content, limit)
        return []
    if kind == "jsonl":
        _require_shallow(limit.path, content)
    frame = pl.DataFrame([plain_types(column) for column in parse(content).iter_columns()])
    _require_small(frame, limit, _MENDS[kind])
    return frame.columns


def _confine(memory_bytes: int, seconds: int) -> None:
    """Limit this process. Only Linux enforces the limit on memory."""
    if sys.platform == "win32":
        return
    import resource  # noqa: PLC0415 - only POSIX has it

    wanted = {resource.RLIMIT_CORE: 0, resource.RLIMIT_CPU: seconds}
    for name, most in (wanted | ({resource.RLIMIT_DATA: memory_bytes} if sys.platform == "linux" else {})).items():
        now, highest = resource.getrlimit(name)
        resource.setrlimit(name, (most if now == resource.RLIM_INFINITY else min(most, now), highest))


def _try_sheets(content: bytes, limit: SizeLimit) -> None:
    import fastexcel  # noqa: PLC0415 - loads what other files do not need

    with suppress(fastexcel.FastExcelError):  # the real reading gets no further either, and may not need that sheet
        book = fastexcel.read_excel(content)
        for place in range(len(book.sheet_names)):
            sheet = book.load_sheet(place, header_row=None, skip_rows=0, dtypes="string")
            cause = f"has a sheet that spans {sheet.height:,} x {sheet.width:,} cells"
            limit.require(_SHEET_CELL_BYTES * sheet.height * sheet.width, cause, _MENDS["excel"])
            if sheet.visible == "visible" and sheet.width:
                _require_small(sheet.to_polars(), limit, _MENDS["excel"])


def _least_cells(content: bytes, limit: SizeLimit) -> int:
    """The cells that JSON lines have at least, since each key becomes a column. Raises ConfigError for too many."""
    rows, columns = content.count(b"}\n") + content.count(b"}\r\n"), dict[tuple[int, str], int]()
    for line in islice(io.BytesIO(content), 0, None, rows // _SAMPLE + 1):
        with suppress(orjson.JSONDecodeError):  # polars reports it
            values: list[tuple[int, Any]] = [(-1, orjson.loads(line[:_LONGEST_LINE]))]
            for outer, value in values:
                if isinstance(value, dict):
                    values += [(columns.setdefault((outer, key), len(columns)), value[key]) for key in value]
    _require_narrow(limit.path, len(columns))
    limit.require_table(rows, rows * len(columns), 0, _MENDS["jsonl"])
    return rows * len(columns)


def _require_shallow(path: Path, content: bytes) -> None:
    """Check JSON lines before polars does, whose time grows with the cube of the depth."""
    for number, line in enumerate(io.BytesIO(content), 1):
        if len(line) > MAX_DEPTH and line.count(b"[") + line.count(b"{") > MAX_DEPTH:
            depths = accumulate(1 if bracket in b"[{" else -1 for bracket in _NO_BRACKET.sub(b"", line))
            deep = any(depth > MAX_DEPTH for depth in depths)
            require(not deep, f"{path}, line {number} is nested more than {MAX_DEPTH} levels deep; remove the line")


def _require_narrow(path: Path, columns: int) -> None:
    most = max(_MAX_COLUMNS, path.stat().st_size // _COLUMN_BYTES)
    require(columns <= most, f"{path} has {columns:,} columns, more than the {most:,} allowed; save it as an .npz file")


def _require_small(frame: pl.DataFrame, limit: SizeLimit, mend: str) -> None:
    """Count all values, also those in lists. A text counts each time it occurs, although the frame may share it."""
    _require_narrow(limit.path, frame.width)
    cells, text_bytes = 0, 0
    columns = [(column, 1) for column in frame.iter_columns()]
    while columns and CELL_BYTES * cells <= limit.max_bytes:
        column, depth = columns.pop()
        require(depth <= MAX_DEPTH, f"{limit.path} has a column nested more than {MAX_DEPTH} levels deep; remove it")
        cells += len(column)
        if column.dtype == pl.Struct:
            columns += [(field, depth + 1) for field in column.struct.unnest().iter_columns()]
        elif column.dtype in (pl.List, pl.Array):
            columns.append((column.drop_nulls().explode(), depth + 1))
        elif column.dtype in (pl.String, pl.Categorical, pl.Enum, pl.Binary):
            texts = column if column.dtype == pl.Binary else column.cast(pl.String).cast(pl.Binary)
            text_bytes += int(texts.bin.size().cast(pl.UInt64).sum())
    limit.require_table(len(frame), max(cells, frame.height * frame.width), text_bytes, mend)


def _main(kind: Format, name: str, max_bytes: str) -> None:
    """Print the `_outcome` as JSON."""
    limit = SizeLimit(Path(name), int(max_bytes))
    try:
        found: str | list[str] = _try(kind, limit)
    except ConfigError as error:
        found = str(error)
    except (pl.exceptions.PolarsError, pl.exceptions.PanicException, UnicodeDecodeError) as error:
        found = str(unreadable(limit.path, error))
    sys.stdout.write(f"\n{json.dumps(found)}")


if __name__ == "__main__":
    _main(*sys.argv[1:])  # type: ignore[arg-type]  # `_outcome` passes a Format
