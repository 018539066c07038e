"""The table of docs/course-files.md that says which settings go together."""

from __future__ import annotations

from collections.abc import Iterable

from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.compatibility import TABLE, _shown
from p2pfl.rounds.requirement import SET, UNSET, Values


def compatibility_table(algorithms: Iterable[Algorithm]) -> str:
    """All requirements as a table for the docs: those of all algorithms, then those of single ones."""
    found = [("", each) for each in TABLE]
    found += [(each.name, own) for each in algorithms if each.traits is not None for own in each.traits.requires]
    lines = ["| with | needed | because |", "|---|---|---|"]
    for name, each in found:
        given = [f'`course.name = "{name}"`'] * bool(name) + [_described(*pair) for pair in each.when.items()]
        spared = " and ".join(_described(*pair) for pair in (each.unless or {}).items())
        needed = "<br>".join(_described(*pair) for pair in each.needs.items())
        lines.append(f"| {' and '.join(given)}{spared and f', unless {spared}'} | {needed} | {each.why} |")
    return "\n".join(lines)


def _described(field: str, values: Values) -> str:
    """A field with the values that it may have, for the docs."""
    if field in _DECLARED:
        return _DECLARED[field][values is UNSET]
    if values in (SET, UNSET):
        return f"{'no ' * (values is UNSET)}`{_shown(field)}`"
    return f"`{field}`: {values.text}".replace("'", "`")


_DECLARED = {
    "algorithm.comparable_updates": ("an algorithm with updates of one thing", ""),
    "algorithm.compresses": ("an algorithm that compresses", ""),
    "algorithm.difference": ("", "an algorithm that sends models, not differences"),
    "algorithm.sends_extra_state": ("", "an algorithm that sends nothing but a model"),
    "algorithm.mixes_tasks": ("`atc`", ""),
    "algorithm.needs_each_update": ("", "an algorithm that needs only the mean"),
    "algorithm.of_tables": ("an algorithm on tables", "an algorithm that trains"),
    "algorithm.only_fits": ("an algorithm that reads examples only to train once a round", ""),
    "algorithm.party_model": ("a vertical algorithm", "an algorithm for whole rows"),
    "algorithm.rounds": ("an algorithm with rounds", ""),
    "algorithm.server": ("a server", "no server"),
    "algorithm.splits": ("an algorithm that gives nothing but models", ""),
    "algorithm.whole": ("an algorithm that sends whole models", ""),
}
"""The declarations of an algorithm in words: if it is SET, and if it is UNSET."""
