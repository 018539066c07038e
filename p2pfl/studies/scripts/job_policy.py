"""The policy of a script in a job: the site's policy.toml, which the script's table in site.toml can only tighten."""

from collections.abc import Callable, Collection
from dataclasses import asdict, dataclass, fields
from typing import Any

from p2pfl.privacy.policy import Policy
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.text import toml_value

__all__ = ["JobPolicy", "stricter_policy"]

_REQUIREMENTS = (None, "noise", "secure-sum", "all-sites")  # the last includes the one before it


@dataclass(frozen=True, kw_only=True)
class JobPolicy(Policy):
    """A policy that two files have made. One may require masks and the other noise, which `require` cannot hold."""

    also_requires_noise: bool = False

    @property
    def requires_noise(self) -> bool:
        return self.also_requires_noise or super().requires_noise

    @property
    def lines(self) -> tuple[str, ...]:
        """The rules that are set, as they would stand in a file."""
        given = (each.name for each in fields(Policy) if getattr(self, each.name) != each.default)
        lines = [f"{name} = {toml_value(getattr(self, name))}" for name in given]
        if self.also_requires_noise:
            lines.insert(1, 'require = "noise"')
        return tuple(lines)


def _lower_limit(one: float, other: float) -> float:
    """0 stands for no limit."""
    return min(one, other) if one and other else one or other


def _higher_threshold(of_file: float | None, of_table: float) -> float:
    return max(SiteMinimums().min_threshold if of_file is None else of_file, of_table)


_STRICTER: dict[str, Callable[[Any, Any], Any]] = {
    "require": lambda *given: max(given, key=_REQUIREMENTS.index),
    "min_rows": max,
    "min_cohort": lambda of_file, of_table: max(of_file or 0, of_table),
    "min_threshold": _higher_threshold,
    "sessions_per_hour": _lower_limit,
    "epsilon_max": _lower_limit,
    "example_epsilon_max": _lower_limit,
    "epsilon_delta": min,
    "unequal_sums": min,
    "accept": lambda of_file, of_table: (*of_file, *of_table),  # a word is no limit, and each must take effect
}
"""Combines the values of the file and of the table. A group refuses any other rule, or never does what it allows."""


def stricter_policy(of_file: Policy | None, of_table: Policy, written: Collection[str]) -> JobPolicy:
    """Combine policy.toml, if the site has one, with [scripts.NAME.policy].

    `written`: the rules that stand in that table. Its defaults must not overrule what the file allows.
    """
    if of_file is None:
        return JobPolicy(**asdict(of_table))
    written = {*written}
    if of_table.epsilon_rules:  # the table's limit was meant at the table's delta
        written.add("epsilon_delta")
    rules = asdict(of_file)
    for name in written & _STRICTER.keys():
        rules[name] = _STRICTER[name](rules[name], getattr(of_table, name))
    requires_noise = of_file.requires_noise or of_table.requires_noise
    return JobPolicy(**rules, also_requires_noise=requires_noise and rules["require"] != "noise")
