"""Converts the states of a group as they are parsed. Certificates name them by their hashes, so none is rewritten.

Format 5 names no format, and has no `facts/` of its results. Format 6 has no tally. Its loops have no `meanings`, and
up to format 10 they were stored without them again. Up to format 11, a result says which line of a script has made it.
"""

from collections.abc import Mapping
from typing import Any

import msgspec

__all__ = ["as_proposed", "is_beyond_checks", "upgraded_local_facts", "upgraded_state"]

_State = Mapping[str, Any]
_NO_MEANINGS = ',"meanings":{}'
_OF_SOURCE_LINES = ("is_ambiguous", "origin")


def upgraded_state(state: _State) -> _State:
    """A held state in the newest format. Raises AttributeError, KeyError, TypeError or ValueError if it is invalid."""
    if "tally" in state:
        return state
    upgraded = {**state, "tally": "{}"}  # the count begins with the next result
    if "format" not in state:
        upgraded |= {f"facts/{key}": _facts_in_format_5(state, key) for key in state["kinds"].split()}
    if "version" not in state:
        facts = (msgspec.json.decode(upgraded[f"facts/{key}"]) for key in state["kinds"].split())
        upgraded["version"] = max((each["version"] for each in facts), default=0)
    return upgraded


def _facts_in_format_5(state: _State, key: str) -> str:
    """That format has only the step of the whole state. Each later result was one step, unless it is a start."""
    versions = {each: int(state[f"version/{each}"]) for each in state["kinds"].split()}
    later_starts = sum(bool(state[f"start/{each}"]) for each in versions if versions[each] > versions[key])
    later_steps = max(versions.values()) - versions[key] - later_starts
    kind, _, digest = key.partition("-")
    operation = "sum" if kind == "sum" else "average"
    if state[f"start/{key}"]:
        operation = "start_from"
    facts = {
        "call": {"operation": operation, "layout": digest},
        "seats": [int(seat) for seat in state[f"seats/{key}"].split()],
        "version": versions[key],
        "step": max(0, int(state["step"]) - later_steps),
    }
    return msgspec.json.encode(facts).decode()


def is_beyond_checks(base: _State, proposed: _State) -> bool:
    """Whether a proposal is of format 5, which has no witnesses. A voter may have endorsed one before its upgrade.

    The consensus accepts no other state for that round. Once a newer state is committed, this never holds again.
    """
    return "format" not in base and "format" not in proposed


def as_proposed(honest: _State, base: _State, proposed: _State) -> _State:
    """The state that follows from `base`, in the format of a proposal that a voter has endorsed before its upgrade.

    It only lacks fields that `base` lacks too, and has some that nobody reads. So a leader gains nothing by it.
    """
    state = dict(honest)
    if "tally" not in base and "tally" not in proposed:
        state["format"] = 6
        del state["tally"]
    for name, facts in honest.items():
        if not name.startswith("facts/"):
            continue
        if _without_source_lines(proposed.get(name, "")) in (facts, facts.replace(_NO_MEANINGS, "")):
            state[name] = proposed[name]
    return state


def _without_source_lines(facts: str) -> str:
    """The facts of a result without the fields that format 12 has dropped. Empty if they are no JSON object."""
    try:
        fields = msgspec.json.decode(facts, type=dict[str, msgspec.Raw])
    except TypeError, ValueError, msgspec.DecodeError:
        return ""
    return msgspec.json.encode({name: each for name, each in fields.items() if name not in _OF_SOURCE_LINES}).decode()


def upgraded_local_facts(about: Mapping[str, Any]) -> dict[str, Any]:
    """The facts about a site's local state. Format 7 has neither counted the rounds that it saw, nor noted devices.

    Up to format 10, optimizers were saved only if the script named them. Format 11 has no tensors outside of the model.
    """
    found = {key: each if "form" in each else _without_outside(each) for key, each in about.get("found", {}).items()}
    return {"seen": about["rounds"], "devices": [], "held": [], "has_drawn": False, **about, "found": found}


def _without_outside(entry: Mapping[str, Any]) -> dict[str, Any]:
    """A found optimizer or scaler. A scaler ignores the further items of its state."""
    _, (kind, items, versions) = entry["state"]
    empty: list[Any] = [[name, ["dict", [], None]] for name in ("outside", "buffers")]
    state = ["object", [kind, [*items, *empty], versions]]
    return {**entry, "state": state, "form": "", "is_older": False, "is_on_trial": False}
