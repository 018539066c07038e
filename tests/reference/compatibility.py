"""The table of docs/reference/course-files.md that says which settings go together."""

from collections.abc import Iterable

from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.compatibility import TABLE, _shown
from p2pfl.rounds.idle_table import MISLEADING
from p2pfl.rounds.requirement import SET, UNSET, Values
from tests.matrix.features import FEATURES, refusal, tables


def pairs_grid() -> str:
    """The pairs of features that a course may have."""
    columns = [name for name, feature in FEATURES.items() if "course.name" not in feature.settings]
    lines = [f"| | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
    for row in FEATURES:
        cells = (
            "" if row == each or not tables(row, each) else "no" if refusal(row, each) else "yes" for each in columns
        )
        lines.append(f"| {row} | {' | '.join(cells)} |")
    return "\n".join(lines)


def excluded_algorithms(algorithms: Iterable[Algorithm]) -> str:
    """For each feature, the algorithms with a server or in gossip that cannot have it, whatever their settings."""
    lines = ["| feature | not with these algorithms with a server | in gossip, only with |", "|---|---|---|"]
    training = [each for each in algorithms if each.has_model and not each.party_model]
    for name, feature in FEATURES.items():
        if "course.name" not in feature.settings and feature.trace not in ("metrics", "rounds"):
            without = [each.name for each in training if each.traits.server and not _accepts(each, feature.settings)]
            settings = feature.in_gossip or feature.settings
            gossip = [each.name for each in training if not each.traits.server and _accepts(each, settings)]
            lines.append(
                f"| {name} | {' | '.join(', '.join(f'`{one}`' for one in each) for each in (without, gossip))} |"
            )
    return "\n".join(lines)


def _accepts(algorithm: Algorithm, settings: dict[str, object]) -> bool:
    """Whether the settings add no conflict to a course of this algorithm, with its metrics or without any."""

    def conflicts(**more: object) -> set[str]:
        return set(refusal(**{"course.name": algorithm.name}, **more).splitlines())

    return any(conflicts(**settings, **more) <= conflicts() for more in ({}, {"course.evaluate": "none"}))


def compatibility_table(algorithms: Iterable[Algorithm]) -> str:
    """All requirements as a table for the docs: those of all algorithms, then those of single ones."""
    found = [("", each) for each in (*TABLE, *MISLEADING)]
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
    "course.robust.own.names": ("it has a parameter `radius`", ""),
    "course.robust.takes_sparse": ("it keeps entries that few updates have", ""),
}
"""The declarations of an algorithm or a rule in words: if it is SET, and if it is UNSET."""
