"""Reads files of records for instructions: JSON, JSON lines, tables, folders of these, and objects in memory."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import orjson

from p2pfl.data.arrays.saved import is_saved, load_saved
from p2pfl.data.limits import OBJECT_BYTES, SizeLimit, is_packed, unpacked
from p2pfl.data.specs import is_json, is_table
from p2pfl.errors import ConfigError, require

__all__ = ["Record", "Split", "read_records", "records_in_memory"]

Record = Mapping[str, Any]
"""One example: a value for each column that it has."""
Split = tuple[Sequence[Record], Sequence[Record]]
"""Examples for training and for testing. The second may be empty."""

_TEST = re.compile(r"(?:^|[^a-z])(test|testing|validation|valid|val|dev|eval)(?![a-z])")
_TRAIN = re.compile(r"(?:^|[^a-z])train(?:ing)?(?![a-z])")


def read_records(path: Path) -> Split:
    """Read a file, or all files of a folder.

    In a folder, files are for testing if their path says test, validation, val, dev or eval. Raises ConfigError for a
    file that cannot be read, with the line if there is one.
    """
    if not path.is_dir():
        return _of_file(path)
    if is_saved(path):
        return records_in_memory(str(path), load_saved(path))
    files = [file for file in sorted(path.rglob("*")) if file.is_file() and (is_json(file) or is_table(file))]
    files = [file for file in files if not any(part.startswith(".") for part in file.relative_to(path).parts)]
    named = {file: file.relative_to(path).as_posix().lower() for file in files}
    told = [file for file in files if _TRAIN.search(named[file]) or _TEST.search(named[file])]
    files = told or files  # a folder from the Hugging Face hub has other files, too
    require(bool(files), f"{path} has no .jsonl, .json, .parquet or .csv files; name a folder with instructions")
    train: list[Record] = []
    test: list[Record] = []
    for file in files:
        for_test = _TEST.search(named[file]) and not _TRAIN.search(named[file])
        first, second = _of_file(file)
        (test if for_test else train).extend(first)
        test.extend(second)
    return train, test


def records_in_memory(name: str, value: Any) -> Split:
    """The records in a list of dicts, a data frame, or a `Dataset` of Hugging Face, or in two of them for both parts.

    `name`: of the value, for error messages.
    """
    if isinstance(value, tuple) and len(value) == 2:
        return _plain(name, value[0]), _plain(name, value[1])
    if isinstance(value, Mapping) and "train" in value:
        test = next((value[part] for part in ("test", "validation", "val") if part in value), ())
        return _plain(name, value["train"]), _plain(name, test)
    return _plain(name, value), ()


def _plain(name: str, value: Any) -> Sequence[Record]:
    if hasattr(value, "to_dicts"):  # polars
        value = value.to_dicts()
    elif hasattr(value, "to_list"):  # datasets
        value = value.to_list()
    elif hasattr(value, "to_dict"):  # pandas
        value = value.to_dict("records")
    sentence = f"{name} gives a {type(value).__name__}; instructions are a list of dicts, a data frame or a Dataset"
    require(isinstance(value, Iterable) and not isinstance(value, str | bytes | Mapping), sentence)
    records = list(value)
    require(all(isinstance(record, Mapping) for record in records), sentence)
    return records


def _of_file(path: Path) -> Split:
    if not is_json(path):
        require(is_table(path), f"{path} has an unknown format; give a .jsonl, .json, .parquet or .csv file")
        return _of_table(path), ()
    try:
        content = unpacked(path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read ({error})", remedy="save it again") from error
    if is_packed(path):
        _require_few(path, sum(map(content.count, (b",", b"[", b"{", b"\n"))), len(content))
    content = content.removeprefix(b"\xef\xbb\xbf").strip()
    try:
        whole = orjson.loads(content) if path.name.lower().removesuffix(".gz").endswith(".json") else None
    except orjson.JSONDecodeError:
        whole = None  # many files of JSON lines are called .json
    if whole is None:
        return _of_lines(path, content), ()
    if isinstance(whole, Mapping) and "train" not in whole:
        lists = [value for value in whole.values() if isinstance(value, list)]
        require(len(lists) == 1, f"{path} is an object with {len(lists)} lists; save a list of examples")
        whole = lists[0]
    return records_in_memory(str(path), whole)


def _of_lines(path: Path, content: bytes) -> Sequence[Record]:
    records = []
    for number, line in enumerate(content.split(b"\n"), 1):
        if not line.strip():
            continue
        try:
            record = orjson.loads(line)
        except orjson.JSONDecodeError as error:
            if "Not enough memory" in error.msg:  # orjson has no other error for it
                raise MemoryError from error
            raise ConfigError(
                f"{path}, line {number} is not JSON ({error})", remedy="write an object on each line"
            ) from error
        require(isinstance(record, Mapping), f"{path}, line {number} is not an object; write one on each line")
        records.append(record)
    return records


def _of_table(path: Path) -> Sequence[Record]:
    from p2pfl.data.tables.cells import read_grid  # noqa: PLC0415 - loads polars, for tables only

    grid = read_grid(path)
    _require_few(path, len(grid.lines) * (len(grid.columns) + 1), 0)
    columns = {name: cells.to_list() for name, cells in grid.columns.items()}
    return [dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True)]


def _require_few(path: Path, values: int, text_bytes: int) -> None:
    SizeLimit.of(path).require(
        OBJECT_BYTES * values + text_bytes, f"has {values:,} values", "keep fewer examples in it"
    )
