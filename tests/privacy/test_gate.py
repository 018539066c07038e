"""The words of the gate, in each place where a user can give them."""

import re
from pathlib import Path
from typing import get_args

import pytest

import p2pfl
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.peer_protocol.member.site_rules import given_policy
from p2pfl.privacy.gate import Gate, stored_words
from p2pfl.privacy.words import Word
from p2pfl.script.places.placing import placed


def test_the_words_of_the_script_the_command_and_the_policy_all_count(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("policy.toml").write_text('accept = "own_weights"\nsingle_rows = true')
    monkeypatch.setenv("P2PFL_ACCEPT", "Large-Update,unequal_sums")
    policy = given_policy(placed(p2pfl.Group(accept="mixed_masks")._options).policy)
    assert policy.accepted == {"own_weights", "single_rows", "large_update", "unequal_sums", "mixed_masks"}
    assert policy.unequal_sums


@pytest.mark.parametrize("given", ["large_updates", True, [3]])
def test_an_unknown_word_is_refused(given):
    with pytest.raises(ConfigError, match="accept"):
        p2pfl.Group(accept=given)


def test_only_a_needed_word_is_stored_and_it_can_be_taken_back(tmp_path):
    Gate(p2pfl.Policy(accept=("own_weights", "large_update")), tmp_path).stop("own_weights", "cause", "cure")
    assert stored_words(tmp_path) == ("own_weights",)
    with pytest.raises(PolicyError, match=r"cause; cure.*--accept own_weights"):
        Gate(p2pfl.Policy(), tmp_path).stop("own_weights", "cause", "cure")


def test_one_short_page_has_each_word():
    page = re.sub(r"<!--.*?-->", "", (Path(__file__).parents[2] / "docs/reference/stops.md").read_text())
    assert sorted(re.findall(r"^\| `(\w+)`", page, re.MULTILINE)) == sorted(get_args(Word))
    assert sum(bool(re.search(r"\w", each)) for each in page.split()) <= 500
