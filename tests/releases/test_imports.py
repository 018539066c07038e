"""The public names of each release can be imported, and accept the calls that they accepted then."""

from __future__ import annotations

import json
import re
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from p2pfl.algorithms import Traits
from p2pfl.app.course.catalogue import ALGORITHMS
from p2pfl.compute.inline import Inline
from p2pfl.sim.world import World
from tests.reference.api_names import INTERNAL
from tests.reference.fields import ROOT
from tests.releases.kit import FIRST, RELEASES, old_names
from tests.releases.public_names import described, parameters, pinned

Parameters = dict[str, list[str]]
# 0.2.0 inserted fields before these. Their old positions cannot come back without breaking the calls of 0.2.0.
MOVED = {
    (FIRST, "p2pfl.data.specs:DataSpec"): ("standardise", "negatives", "window", "image_size", "colour", "hops"),
    (FIRST, "p2pfl:NodeSettings"): ("direct_seconds",),
}
RENAMED = {
    "p2pfl.sim.world:World": {"play": "make_roles"},
    "p2pfl.algorithms:Algorithm": {"part": "party_model"},
    "p2pfl.algorithms:Traits": {
        "more": "sends_extra_state",
        "single": "needs_each_update",
        "alike": "comparable_updates",
    },
}


def owner(name: str) -> str:
    """The class of `module:Class.member`. Any other name stays as it is."""
    module, colon, rest = name.partition(":")
    return module + colon + rest.partition(".")[0]


@cache
def listed(release: Path) -> dict[str, dict[str, Parameters | None]]:
    """The names of a release. Each has its own parameters, and those of its members if it is a class."""
    found: dict[str, dict[str, Parameters | None]] = {}
    for key, value in json.loads((release / "imports.json").read_bytes()).items():
        found.setdefault(owner(key), {})[key] = value
    return found


def broken_calls(then: Parameters | None, now: Parameters | None) -> list[str]:
    """Why a call that was right then fails now, or means something else."""
    if then is None or now is None:
        return [] if then is None else ["it cannot be called"]
    found = [f"{name} is no keyword" for name in then["keyword"] if not {name, "**"} & {*now["keyword"]}]
    for place, name in enumerate(then["position"]):
        if now["position"][place : place + 1] != [name] and "*" not in now["position"][: place + 1]:
            found.append(f"{name} is not at position {place}")
    return found + [f"{name} is required" for name in now["required"] if name not in then["required"]]


def assert_called_as_in(release: Path, name: str, now: dict[str, Parameters | None]) -> None:
    then = dict(listed(release)[name])
    assert [key for key in then if key not in now] == [], release.name
    if renamed := RENAMED.get(name):  # a test below calls them by their former keywords
        then[name] = {how: [renamed.get(each, each) for each in names] for how, names in then[name].items()}
    known = MOVED.get((release, name), ())
    moved = [f"{each} is not at position {then[name]['position'].index(each)}" for each in known]
    found = {key: broken for key in then if (broken := broken_calls(then[key], now[key]))}
    assert found == ({name: moved} if moved else {}), release.name


@pytest.mark.slow
@old_names
@pytest.mark.parametrize("name", sorted({name for release in RELEASES for name in listed(release)}))
def test_a_public_name_is_imported_and_called_as_before(name: str) -> None:
    now = described(name)
    for release in RELEASES:
        if name in listed(release):
            assert_called_as_in(release, name, now)


@pytest.mark.parametrize(("name", "old", "new"), [(name, *pair) for name in RENAMED for pair in RENAMED[name].items()])
async def test_a_renamed_field_is_set_and_read_by_its_former_name(name: str, old: str, new: str) -> None:
    usuals = {"Algorithm": ALGORITHMS["fedavg"], "Traits": Traits(), "World": World(1, lambda *_: (), Inline())}
    usual, value = usuals[name.partition(":")[2]], object()
    with pytest.warns(DeprecationWarning, match=new):
        made = replace(usual, **{old: value})
    assert getattr(made, new) is value
    with pytest.warns(DeprecationWarning, match=new) as caught:
        assert getattr(made, old) is value
    assert [each.filename for each in caught] == [__file__]


@pytest.mark.parametrize(
    ("now", "broken"),
    [
        (lambda a, b=1, d=2, *, c=3, e=4: None, []),
        (lambda *arguments, **options: None, []),
        (lambda a, b=1, *, renamed=3: None, ["c is no keyword"]),
        (lambda a, c=3, b=1: None, ["b is not at position 1"]),
        (lambda a, b, *, c=3, d: None, ["b is required", "d is required"]),
        (None, ["it cannot be called"]),
    ],
)
def test_only_changes_that_break_a_call_are_reported(now: Any, broken: list[str]) -> None:
    assert broken_calls(parameters(lambda a, b=1, *, c=3: None), parameters(now)) == broken


@pytest.mark.slow
def test_a_new_release_pins_what_the_api_page_shows() -> None:
    pins = pinned()
    on_page = set(re.findall(r"\w+", (ROOT / "docs/reference/api.md").read_text("utf-8")))
    assert [key for key in pins if re.split("[:.]", key)[-1] not in on_page] == []
    internal = {f"{kind}.{member}" for kind, names in INTERNAL.items() for member in names.split()}
    assert not internal & {key.partition(":")[2] for key in pins}
    assert [key for key in pins if ":" not in key] == []  # no module is pinned as a whole
    assert "weight" in pins["p2pfl:GroupRound.average"]["keyword"]
    assert "peer" in pins["p2pfl:PeerLost"]["keyword"]
    assert pins["p2pfl:Study"] is pins["p2pfl:UserError"] is None  # the page shows no constructor for them
    today = {key: value for name in set(map(owner, pins)) for key, value in described(name).items()}
    assert [key for key in pins if key not in today or broken_calls(pins[key], today[key])] == []
