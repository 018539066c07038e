"""Finds the columns of a table that have ids, and the one that names persons with several rows."""

import re
from collections.abc import Mapping

import polars as pl

from p2pfl.data.doubts import REPEATS, doubt_sentence, real_words
from p2pfl.data.id_names import MAYBE_PERSON, OF_PERSON, names_patients, words_of
from p2pfl.data.names import matches
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.errors import ConfigError

__all__ = ["is_id", "must_be_settled", "person_column", "repeating_id", "repeating_id_notes"]

_OF_ID = re.compile(r"(.* )?(ids?|uuid)")
_OF_GROUP = re.compile(
    r"hospital|site|clinic|cent(er|re)|ward|unit|department|doctor|physician|provider|school|class|group|team|company|"
    r"zip|post|region|city|county|country|state|location|station|store|shop|branch|vendor|product|item|article|movie|"
    r"category|type|status|source|drug|diagnosis|treatment|device|batch|visit|session|event|trial|order"
)
_OF_NODES = re.compile("client|user|customer")
_MANY_IDS = 10  # different values


def is_id(name: str, cells: pl.Series) -> bool:
    """Whether a column says who or which, and so nothing about other rows. `cells`: texts, or None if missing."""
    words = words_of(name)
    if OF_PERSON.fullmatch(words) or _OF_ID.fullmatch(words):
        return True
    if not MAYBE_PERSON.fullmatch(words) or cells.str.contains(r"^-?\d*[.,]\d*[1-9]").any():
        return False
    return cells.drop_nulls().n_unique() >= (3 if cells.str.contains(r"\d").all() else _MANY_IDS)


def person_column(columns: Mapping[str, pl.Series]) -> str:
    """The column that most likely names persons with several rows; empty if there is none.

    >>> ids = pl.Series([*map(str, range(12))] * 2)
    >>> person_column({"hospital_id": ids, "case_id": ids, "PatientNo": ids}), person_column({"productID": ids})
    ('PatientNo', '')
    """
    found = []
    for name, cells in columns.items():
        words, count = words_of(name), cells.drop_nulls().n_unique() if is_id(name, cells) else 0
        named = bool(OF_PERSON.fullmatch(words) or MAYBE_PERSON.fullmatch(words))
        if 1 < count < cells.count() and (named or (count >= _MANY_IDS and not _OF_GROUP.search(words))):
            found.append((words.endswith("name"), not named, -count, name))
    return min(found)[-1] if found else ""


def repeating_id(columns: Mapping[str, pl.Series]) -> str:
    """The `person_column` of a table with cells of any type. It reads only the columns that are named like ids."""
    texts = {}
    for name, cells in columns.items():
        is_named = any(each.fullmatch(words_of(name)) for each in (OF_PERSON, MAYBE_PERSON, _OF_ID))
        if is_named and not cells.dtype.is_nested() and cells.dtype != pl.Binary:
            texts[name] = cells.cast(pl.String).str.strip_chars().replace("", None)
    return person_column(texts)


def must_be_settled(name: str, spec: SiteSpec) -> bool:
    """Whether a repeating id stops a site. One that the course names, or one of raters or plans, only gets a note."""
    is_named = matches([name], [*spec.own.sources(spec.person), *spec.own.sources(spec.group)])
    return not is_named and bool(names_patients(name) or OF_PERSON.fullmatch(words_of(name)))


def repeating_id_notes(columns: Mapping[str, pl.Series], spec: DataSpec) -> tuple[str, ...]:
    """A note if persons seem to have several rows, also by a dropped column. On a host, it raises ConfigError."""
    if spec.person:
        return ()
    has_role = [*spec.label_columns, spec.time, spec.text_column, *spec.categories]
    if _OF_NODES.search(words_of(spec.group)):
        has_role.append(spec.group)
    taken = matches(filter(None, has_role), columns).values()
    name = repeating_id({name: cells for name, cells in columns.items() if name not in taken})
    if not name or REPEATS in real_words(spec, name):
        return ()
    if isinstance(spec, SiteSpec) and spec.settles_doubts and not spec.own.dictionary and must_be_settled(name, spec):
        raise ConfigError(f"{spec.source}: {doubt_sentence(name, REPEATS, has_dictionary=False)}")
    undrop = " in place of data.drop" * bool(matches([name], spec.drop))
    return (
        f"column {name!r} seems to name persons with several rows, so results may look better than they are; if it "
        f"does, name it in data.person{undrop}, which keeps a person's rows together and counts them as one",
    )
