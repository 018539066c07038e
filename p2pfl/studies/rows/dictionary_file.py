"""Reads and writes NAME.dictionary.toml, in which a site sees and corrects how its table is read."""

import re
import tomllib
from dataclasses import MISSING, dataclass, field, fields
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.data.column_rule import ColumnRule
from p2pfl.errors import ConfigError, unknown
from p2pfl.system.atomic import whole_file
from p2pfl.text import decode_text, toml_value

__all__ = ["DataDictionary", "read_dictionary", "write_dictionary"]

_HEAD = """\
# How this site reads its table. No job can change it. After a correction, run `p2pfl publish {name}`.
# p2pfl writes this file anew, without your comments, when it has something to add. It guesses a column without a line.
#
# type            "number", "date", "truth", "category", or "text" for ids and the like
# levels, codes   the categories in order, and the numbers that stand for them: levels = ["no", "yes"], codes = [0, 1]
# unit            as "mg/dl"
# missing_values  texts that mean a missing value, besides an empty cell and the usual ones such as NA: ["-99"]
# real            what looks like a fault, but is none: a value such as "-99", "scale", "total" or "repeats"
# decimal         "." or ","
# dates           "day-first", "month-first" or "year-first"

person = {person}  # the column of ids, if a person can have several rows and site.toml does not name it

[columns]
"""


@dataclass(frozen=True)
class DataDictionary:
    """The reading of a table, by the table's own names for its columns."""

    person: str = ""
    columns: dict[str, ColumnRule] = field(default_factory=dict)


def read_dictionary(file: Path) -> DataDictionary | None:
    """The content of the file; None if there is none. Raises ConfigError."""
    place = ""
    try:
        given = tomllib.loads(decode_text(file.read_bytes()))
        _check_keys(given, DataDictionary)
        columns = {}
        for name, entry in msgspec.convert(given.get("columns", {}), dict[str, Any]).items():
            place = f", column {name!r}"
            _check_keys(msgspec.convert(entry, dict[str, Any]), ColumnRule)
            for key in entry.keys() & {"levels", "missing_values", "real"}:  # people write -99 without quotation marks
                entry[key] = list(map(str, msgspec.convert(entry[key], list[str | int | float])))
            columns[name] = msgspec.convert(entry, ColumnRule)
        place = ", person"
        return DataDictionary(msgspec.convert(given.get("person", ""), str), columns)
    except FileNotFoundError:
        return None
    except ConfigError as error:
        raise ConfigError(f"{file.name}{place}: {error}") from error
    except (OSError, UnicodeDecodeError, tomllib.TOMLDecodeError, msgspec.ValidationError) as error:
        raise ConfigError(f"{file.name}{place} cannot be read ({error}); correct it as its first lines say") from error


def _check_keys(given: dict[str, Any], kind: type) -> None:
    known = [each.name for each in fields(kind)]
    for key in given.keys() - known:
        raise unknown("the key", key, known)


def write_dictionary(file: Path, name: str, dictionary: DataDictionary) -> None:
    """Write the file of the data set `name`. Raises ConfigError."""
    text = _HEAD.format(name=name, person=toml_value(dictionary.person))
    for column, rule in dictionary.columns.items():
        given = (each.name for each in fields(rule) if each.default is MISSING or getattr(rule, each.name))
        entry = ", ".join(f"{key} = {toml_value(getattr(rule, key))}" for key in given)
        text += f"{column if re.fullmatch('[A-Za-z0-9_-]+', column) else toml_value(column)} = {{ {entry} }}\n"
    try:
        with whole_file(file) as part:
            part.write_text(text, "utf-8")
    except OSError as error:
        raise ConfigError(f"{file} cannot be written ({error.strerror}); use a folder of yours") from error
