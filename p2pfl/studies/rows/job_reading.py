"""Holds the settings by which a job would read a table against the site's data dictionary.

The outcome follows from the job and the dictionary alone. Otherwise a job could ask whether any cell has some text.
"""

from collections.abc import Collection, Mapping

from p2pfl.data.arrays.arrays import class_name
from p2pfl.data.column_rule import ColumnRule
from p2pfl.data.names import code_name, is_number, matches
from p2pfl.data.specs import SiteSpec
from p2pfl.data.table_readers.ruled import missing_texts

__all__ = ["differing_setting"]


def differing_setting(job: SiteSpec, read: Collection[str]) -> str:
    """The name of a setting that disagrees with `job.own.dictionary` in the columns `read`; empty if all agree."""
    own = job.own
    rules = [own.dictionary[name] for name in read if name in own.dictionary]
    if job.decimal and any(rule.decimal not in ("", job.decimal) for rule in rules if rule.type == "number"):
        return "data.decimal"
    orders = [rule.dates for rule in rules if rule.type == "date"]
    if job.dates and any(job.dates == "categories" or order not in ("", job.dates) for order in orders):
        return "data.dates"
    if not all(_is_missing(_key(text), rules, job) for text in job.missing_values):
        return "data.missing_values"
    for setting, lists in (("data.categories", job.categories), ("data.labels", {job.label: job.labels})):
        for name, rule in _rules_of(job, lists, read).items():
            missing = missing_texts(rule, own.missing_values)
            if lists[name] and (rule.type == "date" or missing.intersection(map(_key, lists[name]))):
                return setting
            if rule.type == "number" and any(map(_is_spelling, lists[name])):
                return setting
    return ""


def _key(text: str) -> str:
    return class_name(text.strip()).lower()


def _is_spelling(level: str) -> bool:
    """Whether a level is a special way to write a number, as 007 is. A column of numbers has forgotten that."""
    return is_number(level) and class_name(level) != code_name(float(level))


def _is_missing(text: str, read: Collection[ColumnRule], job: SiteSpec) -> bool:
    """Whether the site has declared the text, or no column that the job reads could take it for a value."""
    if not text or any(text in map(_key, rule.missing_values) for rule in job.own.dictionary.values()):
        return True
    has_digits = is_number(text) or any(map(str.isdecimal, text))
    takers = (rule for rule in read if has_digits or rule.type not in ("number", "date"))
    return all(text in missing_texts(rule, job.own.missing_values) for rule in takers)


def _rules_of(job: SiteSpec, names: Mapping[str, object], read: Collection[str]) -> dict[str, ColumnRule]:
    """The rules for those of the course's columns that come straight from the file."""
    found: dict[str, ColumnRule] = {}
    for name in job.underived(names):
        if not matches([name], job.own.computed):
            for mine in matches(job.own.sources(name), job.own.dictionary).values():
                found |= {name: job.own.dictionary[mine]} if mine in read else {}
    return found
