"""Brings the operands of an expression to one kind. Numbers see the codes of a labelled column, texts its labels."""

import re
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace

import numpy as np

from p2pfl.data.names import TRUTHS, in_order, is_odd_truth, one_spelling, places_of, told_apart
from p2pfl.data.site_column import Numbers, SiteColumn
from p2pfl.errors import ConfigError, require

__all__ = ["alike", "as_numbers", "as_truths", "check_quantities", "with_labels_of"]

_DATE = re.compile(r"\d{4}-\d\d-\d\d")


def _number(text: str) -> float:
    with suppress(ValueError):
        if _DATE.fullmatch(text):
            return float(np.datetime64(text).astype(int))
        return float(TRUTHS.get(text.lower(), text))
    raise ConfigError("has texts where it needs numbers; use texts only with other texts, and dates like '2024-01-31'")


def _looked_up(column: SiteColumn, numbers: Sequence[float]) -> Numbers:
    """One of these numbers in place of each category."""
    return np.array([*numbers, np.nan])[np.nan_to_num(column.cells, nan=len(numbers)).astype(np.int64)]


def as_numbers(column: SiteColumn) -> SiteColumn:
    """The codes of a labelled column, or the numbers that texts spell. Raises ConfigError for other texts."""
    column = column.as_codes()
    if (values := column.values) is None:
        return column
    return SiteColumn(_looked_up(column, [*map(_number, values)]), date=any(map(_DATE.fullmatch, values)))


def as_truths(column: SiteColumn) -> Numbers:
    """The numbers of a column that stands for a condition. Raises ConfigError if its codes contradict its labels."""
    require(
        all(TRUTHS.get(label.lower(), code != 0) == (code != 0) for code, label in column.labels.items()),
        "takes a column as true or false whose code for no is not 0; compare it with a label, as in x == 'Yes'",
    )
    return as_numbers(column).cells


def check_quantities(operands: Sequence[SiteColumn]) -> None:
    """Raise ConfigError if codes would meet a yes or a no that counts as 1 or 0, while they count in another way."""
    if any(each.is_truth or (each.values and not each.labels) for each in operands):
        require(
            not any(is_odd_truth(label, code) for each in operands for code, label in each.labels.items()),
            "mixes yes and no with codes other than 1 and 0; write a code, or compare with a label, as in x == 'Yes'",
        )


def alike(columns: Sequence[SiteColumn], apart: Collection[str] = ()) -> list[SiteColumn]:
    """The columns with common categories if all have texts or labels, and otherwise as numbers.

    `apart`: keys of further texts that match only in the same spelling.
    """
    has_numbers = any(each.values is None and not each.labels for each in columns)
    texts = [text for each in columns if not each.labels for text in each.values or ()]
    codebooks = [each.labels for each in columns if each.labels]
    has_one_codebook = bool(codebooks) and not texts and codebooks.count(codebooks[0]) == len(codebooks)
    if has_numbers or has_one_codebook or (codebooks and any(each.is_truth for each in columns)):
        check_quantities(columns)
        return [*map(as_numbers, columns)]
    columns = [each.named_like(texts) for each in columns]
    apart = {*apart, *(key for each in columns for key in (*each.apart, *told_apart(each.listed)))}
    names = tuple(in_order(one_spelling((name for each in columns for name in each.values or ()), apart)))
    return [SiteColumn(_looked_up(each, places_of(each.values or (), names)), names) for each in columns]


def with_labels_of(found: SiteColumn, operands: Sequence[SiteColumn]) -> SiteColumn:
    """A choice among labelled columns, labels and codes, which is labelled like them. Any other stays as it is."""
    labels = next((each.labels for each in operands if each.labels), None)
    if labels is None or any(each.labels and each.labels != labels for each in operands):
        return found
    if found.values is None:
        found = replace(found, labels=labels)
        return found if any(each.values is None for each in operands) else found.as_categories()
    own = [each.as_categories() for each in operands if each.labels]
    codes = {label: code for code, label in labels.items()}
    codes |= {value: code for each in own for value, code in zip(each.values or (), each.codes or (), strict=False)}
    places = places_of(found.values, list(codes))
    if -1 in places:
        return found
    known = list(codes.values())
    return SiteColumn(_looked_up(found, [known[place] for place in places]), labels=labels).as_categories()
