"""Tells by the name and the cells of a column whether it holds ids, and whether these are ids of persons."""

from __future__ import annotations

import re
from collections.abc import Mapping

import polars as pl

__all__ = ["is_id", "person_column"]

_WHO = "(patient|pat|person|u?subj(ect)?|participant|respondent|proband|donor|customer|client|user|employee|student)"
_KEY = "(ids?|no|nr|nbr|num|number|code|key|index|uuid|identifier|name)"
_OF_PERSON = re.compile(rf"(.* )?({_WHO} ?{_KEY}|mrn|pid|ptid|ssn)")
_PERSON = re.compile(rf"{_WHO}|(full |first |last |sur)?name|e ?mail")  # may also be a flag, a score or a topic
_ID = re.compile(r"(.* )?(ids?|uuid)")
_OF_GROUP = re.compile(
    r"hospital|site|clinic|cent(er|re)|ward|unit|department|doctor|physician|provider|school|class|group|team|company|"
    r"zip|post|region|city|county|country|state|location|station|store|shop|branch|vendor|product|item|article|movie|"
    r"category|type|status|source|drug|diagnosis|treatment|device|batch|visit|session|event|trial|order"
)
_MANY = 10  # different values


def is_id(name: str, cells: pl.Series) -> bool:
    """Whether a column says who or which, and so nothing about other rows. `cells`: texts, or None if missing."""
    words = _words(name)
    if _OF_PERSON.fullmatch(words) or _ID.fullmatch(words):
        return True
    if not _PERSON.fullmatch(words) or cells.str.contains(r"^-?\d*[.,]\d*[1-9]").any():
        return False
    return cells.drop_nulls().n_unique() >= (3 if cells.str.contains(r"\d").all() else _MANY)


def person_column(columns: Mapping[str, pl.Series]) -> str:
    """The column that most likely names persons with several rows; empty if there is none.

    >>> ids = pl.Series([*map(str, range(12))] * 2)
    >>> person_column({"hospital_id": ids, "case_id": ids, "PatientNo": ids}), person_column({"productID": ids})
    ('PatientNo', '')
    """
    found = []
    for name, cells in columns.items():
        words, count = _words(name), cells.drop_nulls().n_unique() if is_id(name, cells) else 0
        named = bool(_OF_PERSON.fullmatch(words) or _PERSON.fullmatch(words))
        if 1 < count < cells.count() and (named or (count >= _MANY and not _OF_GROUP.search(words))):
            found.append((words.endswith("name"), not named, -count, name))
    return min(found)[-1] if found else ""


def _words(name: str) -> str:
    return " ".join(re.findall(r"[^\W_]+", re.sub(r"(?<=[a-z])(?=[A-Z])", " ", name).lower()))
