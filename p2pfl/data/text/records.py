"""Reads files of records for instructions: JSON, JSON lines, tables, folders of these, and objects in memory."""

import codecs
import gzip
import os
import re
import zlib
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import orjson

from p2pfl.data.arrays.saved import is_saved, load_saved
from p2pfl.data.limits import OBJECT_BYTES, SizeLimit, is_packed, unpacked
from p2pfl.data.specs import is_json, is_table
from p2pfl.errors import ConfigError, require
from p2pfl.text import decode_text, joined

__all__ = ["Record", "RecordReader", "Split"]

Record = Mapping[str, Any]
"""One example: a value for each column that it has."""
Split = tuple[Sequence[Record], Sequence[Record]]
"""Examples for training and for testing. The second may be empty."""

_TEST = re.compile(r"(?:^|[^a-z])(test|testing|validation|valid|val|dev|eval)(?![a-z])")
_TRAIN = re.compile(r"(?:^|[^a-z])train(?:ing)?(?![a-z])")
_JSON = re.compile(r'\s*(\[\s*)?\{\s*"')
_HEAD = 4096  # bytes that show whether a file has JSON


class RecordReader:
    """Reads records, and keeps notes on what it guesses or leaves out."""

    def __init__(self) -> None:
        self.notes: list[str] = []

    def read(self, path: Path) -> Split:
        """Read a file, or the files of a folder.

        In a folder, files are for testing if their path says test, validation, val, dev or eval. Raises ConfigError for
        a file that cannot be read, with the line if there is one.
        """
        try:
            if not path.is_dir():
                return self._of_file(path)
            if is_saved(path):
                return self.take(str(path), load_saved(path))
            return self._of_folder(path)
        except (OSError, EOFError, zlib.error) as error:
            raise ConfigError(f"{path} cannot be read ({error})", remedy="save it again") from error

    def take(self, name: str, value: Any) -> Split:
        """The records in a list of dicts, a data frame or a `Dataset` of Hugging Face, or in two for both parts.

        `name`: of the value, for messages.
        """
        if isinstance(value, tuple) and len(value) == 2:
            return _plain(name, value[0]), _plain(name, value[1])
        if isinstance(value, Mapping) and "train" in value:
            test = next((part for part in ("test", "validation", "val") if part in value), "test")
            self._note_others(name, value, ("train", test))
            return _plain(name, value["train"]), _plain(name, value.get(test, ()))
        return _plain(name, value), ()

    def _note_others(self, name: str, whole: Mapping[str, Any], used: Sequence[str]) -> None:
        if others := [repr(key) for key in whole if key not in used]:
            self.notes.append(f"these parts of {name} are not used: {joined(others, 20)}")

    def _of_folder(self, folder: Path) -> Split:
        found = self._listed(folder)
        names = {file: file.relative_to(folder).as_posix() for file in sorted(found) if not file.is_dir()}
        names = {file: name for file, name in names.items() if "/." not in f"/{name}"}
        files = [file for file in names if file.is_file() and self._has_records(file)]
        told = [file for file in files if _TRAIN.search(names[file].lower()) or _TEST.search(names[file].lower())]
        files = told or files  # a folder from the Hugging Face hub has other files, too
        require(bool(files), f"{folder} has no .jsonl, .json, .parquet or .csv files; name a folder with instructions")
        train: list[Record] = []
        test: list[Record] = []
        uses: dict[str, list[str]] = {"for training": [], "for testing": [], "not read": []}
        for file in files:
            name = names.pop(file)
            first, second = self._of_file(file)
            if _TEST.search(name.lower()) and not _TRAIN.search(name.lower()):
                test.extend(first)
                uses["for testing"].append(name)
            else:
                train.extend(first)
                uses["for training"].append(name)
            test.extend(second)
        uses["not read"].extend(names.values())
        note = "; ".join(f"{use}: {joined(each, 20)}" for use, each in uses.items() if each)
        if names:
            note += " (to use a JSON file or a table, put train or test in its name)"
        self.notes.append(f"files {note}")
        require(bool(train) or not test, f"{folder} has only files for testing; put train in the name of one")
        return train, test

    def _listed(self, folder: Path) -> Iterable[Path]:
        return _files_below(folder)

    def _has_records(self, file: Path) -> bool:
        return is_json(file) or is_table(file) or _begins_like_json(file)

    def _of_file(self, path: Path) -> Split:
        if not is_json(path) and not _begins_like_json(path):
            require(is_table(path), f"{path} has an unknown format; give a .jsonl, .json, .parquet or .csv file")
            return self._of_table(path), ()
        content = _as_utf8(path, unpacked(path))
        if is_packed(path):
            _require_few(path, sum(map(content.count, (b",", b"[", b"{", b"\n"))), len(content))
        try:
            whole = orjson.loads(content)
        except orjson.JSONDecodeError as error:
            if re.match(rb"\s*(\[|\{\s*\n)", content):
                raise _not_json(path, error.lineno, error) from error
            return _of_lines(path, content), ()
        if isinstance(whole, list):
            return self.take(str(path), whole)
        require(isinstance(whole, Mapping), f"{path}, line 1 is not an object; write one on each line")
        if isinstance(whole.get("train"), list):
            return self.take(str(path), whole)
        lists = [key for key, value in whole.items() if isinstance(value, list) and _are_objects(value)]
        is_one_line = ".jsonl" in path.name.lower() and b"\n" not in content.strip()
        if is_one_line or not lists or any(_are_messages(whole[key]) for key in lists):
            return [whole], ()
        require(len(lists) == 1, f"{path} is an object with {len(lists)} lists; save a list of examples")
        self._note_others(str(path), whole, lists)
        return self.take(str(path), whole[lists[0]])

    def _of_table(self, path: Path) -> Sequence[Record]:
        from p2pfl.data.table_readers.cells import read_grid  # noqa: PLC0415 - loads polars, for tables only

        grid = read_grid(path)
        self.notes.extend(f"{path.name}: {note}" for note in grid.notes)
        _require_few(path, len(grid.lines) * (len(grid.columns) + 1), 0)
        columns = {name: _without_nulls(cells.to_list()) for name, cells in grid.columns.items()}
        return [dict(zip(columns, cells, strict=True)) for cells in zip(*columns.values(), strict=True)]


def _files_below(folder: Path) -> Iterator[Path]:
    """The files at any depth, also in linked folders. A folder that several links lead to counts once."""
    seen = set()
    for parent, folders, files in os.walk(folder, onerror=_raise, followlinks=True):
        real = Path(parent).resolve()
        if real in seen:
            folders.clear()
            continue
        seen.add(real)
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        yield from (Path(parent, name) for name in files)


def _raise(error: OSError) -> None:
    raise error


def _begins_like_json(path: Path) -> bool:
    with gzip.open(path) if is_packed(path) else path.open("rb") as file:
        head = file.read(_HEAD)
    return _JSON.match(decode_text(head, "replace")) is not None


def _as_utf8(path: Path, content: bytes) -> bytes:
    """JSON in UTF-8 with line feeds. Its strings have no raw line ends, so they do not change."""
    try:
        text = decode_text(content)
    except UnicodeDecodeError as error:
        line = content.count(b"\n", 0, error.start) + 1
        raise ConfigError(f"{path}, line {line} is not in UTF-8", remedy="save the file in UTF-8") from error
    return text.encode().replace(b"\r\n", b"\n").replace(b"\r", b"\n")


def _are_objects(values: Sequence[Any]) -> bool:
    return bool(values) and isinstance(values[0], Mapping)


def _are_messages(objects: Sequence[Record]) -> bool:
    return objects[0].keys() >= {"role", "content"} or objects[0].keys() >= {"from", "value"}


def _without_nulls(value: Any) -> Any:
    """Parquet gives each object the fields of all others in its column, as nulls."""
    if isinstance(value, list):
        return [_without_nulls(each) for each in value]
    if isinstance(value, dict):
        return {key: _without_nulls(each) for key, each in value.items() if each is not None}
    return value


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


def _of_lines(path: Path, content: bytes) -> Sequence[Record]:
    records = []
    for number, marked in enumerate(content.split(b"\n"), 1):
        line = marked.removeprefix(codecs.BOM_UTF8)  # files that were joined keep their marks
        if not line.strip():
            continue
        try:
            record = orjson.loads(line)
        except orjson.JSONDecodeError as error:
            raise _not_json(path, number, error) from error
        require(isinstance(record, Mapping), f"{path}, line {number} is not an object; write one on each line")
        records.append(record)
    return records


def _not_json(path: Path, line: int, error: orjson.JSONDecodeError) -> Exception:
    if "Not enough memory" in error.msg:  # orjson has no other error for it
        return MemoryError()
    remedy = "write an object on each line, or one array of objects"
    return ConfigError(f"{path}, line {line} is not JSON ({error.msg}, column {error.colno})", remedy=remedy)


def _require_few(path: Path, values: int, text_bytes: int) -> None:
    SizeLimit.of(path).require(
        OBJECT_BYTES * values + text_bytes, f"has {values:,} values", "keep fewer examples in it"
    )
