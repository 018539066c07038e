"""`course.secagg.bits = 8` gave other words before 0.6.0. A run keeps those with which it began, on all its hosts."""

from __future__ import annotations

import json
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfl.app.course.config import Config, course_hash, load_config, to_mapping
from p2pfl.app.host.course_text import draft_of, read_course
from p2pfl.app.host.former_defaults import with_stored_defaults
from p2pfl.app.host.options import LocalData
from p2pfl.app.host.run_opening import RunOpener
from p2pfl.app.terminal.console import Display
from tests.app.host.test_former_defaults import begun_with, course

HASH = "599da13e40be5df50b2304ccb33a8f54"  # by 0.5.0


def masked(**secagg: Any) -> Config[Any]:
    return course("fedavg", privacy="secagg", secagg={"bits": 8, **secagg})


def sent(config: Config[Any]) -> dict[str, Any]:
    table: dict[str, Any] = json.loads(draft_of(config, "hub", "run").text)["course"]["secagg"]
    return table


def test_the_hash_is_that_of_earlier_releases() -> None:
    assert course_hash(masked()) == course_hash(masked(former_words=True)) == HASH


@pytest.mark.parametrize("is_of_a_release", [False, True])
def test_a_stored_run_keeps_its_words(is_of_a_release: bool, tmp_path: Path) -> None:
    options = begun_with(tmp_path, masked())
    (file,) = tmp_path.glob("*/course.json")
    if is_of_a_release:
        stored = json.loads(file.read_bytes())
        del stored["course"]["secagg"]["former_words"]
        file.write_text(json.dumps(stored))
    resumed = with_stored_defaults(options, "me", masked(), Display(as_json=False, total=0, quiet=True))
    assert resumed is not None
    for config in (resumed, load_config(file.parent)):
        assert config.course.secagg.asks_for_narrow_words != is_of_a_release


def test_older_hosts_can_read_only_a_course_without_narrow_words() -> None:
    assert "former_words" in sent(masked())
    assert "former_words" not in sent(masked(former_words=True))
    assert "former_words" not in sent(masked(bits=16))
    assert (
        "former_words" not in to_mapping(course("fedavg", privacy="threshold", secagg={"bits": 8}))["course"]["secagg"]
    )


@pytest.mark.parametrize("has_own_code", [False, True])
@pytest.mark.parametrize("is_former", [False, True])
def test_a_site_takes_the_words_of_the_hub_and_not_those_of_its_own_file(is_former: bool, has_own_code: bool) -> None:
    text = draft_of(masked(former_words=is_former), "hub", "run")
    assert read_course(text, ()).course.secagg.former_words == is_former
    options = SimpleNamespace(code=(), without_data=False, dry_run=False)
    site: Any = SimpleNamespace(options=options, data=LocalData())
    code: Any = object() if has_own_code else None
    opener = RunOpener.__new__(RunOpener)
    vars(opener).update(vars(site), config=masked(former_words=not is_former), code=code)
    assert opener.own_part(text).course.secagg.former_words == is_former
