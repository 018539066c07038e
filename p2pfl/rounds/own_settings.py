"""Finds the settings that a user's algorithm inherits from p2pfl, but that none of its roles carries out."""

import inspect
import logging
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from functools import cache
from typing import Any

from p2pfl.rounds.algorithm import Algorithm
from p2pfl.rounds.common_settings import CommonSettings
from p2pfl.rounds.privacy_names import HOOD, MASKED, PRIVACY

__all__ = ["ignored_settings"]

log = logging.getLogger("p2pfl.rounds")
_OF_COURSE = {"name", "rounds", "endless", "hosts_may_set", "best_by", "best_is"}  # these work with any roles


def ignored_settings(algorithm: Algorithm, settings: Any, *, has_noise: bool) -> Iterator[str]:
    """The fields of [course] that are set, but that no role names in its attribute `carries_out`."""
    privacy, is_own = CommonSettings(settings).privacy, algorithm.has_own_roles
    declared = {name for role in algorithm.roles for name in getattr(role, "carries_out", ())}
    lacks_masks = is_own or (privacy in PRIVACY[1:] and not algorithm.others(settings))  # Trainer alone has none
    if lacks_masks and privacy in (*PRIVACY[1:], HOOD, MASKED) and "privacy" not in declared:
        yield "privacy"  # sites trust this value, whichever class has the field
    ours = [base for base in type(settings).__mro__ if base.__module__.startswith("p2pfl.") and is_dataclass(base)]
    if not (is_own and ours):
        return
    settled = declared | _OF_COURSE | {"privacy"}
    common = CommonSettings(settings)
    if has_noise or (common.is_gossip and not common.gossips_by_rows):  # there p2pfl itself sets equal weights
        settled.add("weights")
    usual: Any = ours[0]()
    for name in (each.name for each in fields(usual)):
        if name in settled or getattr(settings, name) == getattr(usual, name):
            continue
        if name in _used_names(algorithm):  # written before there was `carries_out`
            _warn_once(name, algorithm.name)
        else:
            yield name


@cache  # a course is checked several times
def _warn_once(name: str, algorithm: str) -> None:
    log.warning("p2pfl does not carry out course.%s for %s; if a role does, name it in carries_out", name, algorithm)


def _used_names(algorithm: Algorithm) -> set[str]:
    """The names in the code of the roles, and of the functions and classes that this code names."""
    members = [each for role in algorithm.roles for _, each in inspect.getmembers(role)]
    todo: list[tuple[Any, dict[str, Any]]] = [(each, {}) for each in (*members, algorithm.play)]
    names: set[str] = set()
    while todo:
        each, scope = todo.pop()
        if inspect.iscode(each):
            todo += ((inner, scope) for inner in (*each.co_consts, *map(scope.get, set(each.co_names) - names)))
            names.update(each.co_names)
        elif inspect.isclass(each) and each.__module__ == scope.get("__name__") and each is not algorithm.settings:
            todo += ((inner, {}) for inner in vars(each).values())
        elif inspect.isfunction(function := each.fget if isinstance(each, property) else each):
            todo += ((function.__code__, function.__globals__), (getattr(function, "__wrapped__", None), {}))
    return names
