"""The table [attack]: its checks, and the meaning of its settings."""

import math

import pytest

from p2pfl.attacks.spec import AttackSpec
from p2pfl.errors import ConfigError


@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        ({"seats": (8,), "share": 0.1}, "attack.seats, attack.share is set, but attack.name is not"),
        ({"name": "imp", "seats": (8,)}, "attack.name is 'imp'; it must be one of sign-flip, "),
        ({"name": "ipm"}, "attack.seats is empty; list the attackers"),
        ({"name": "ipm", "seats": (8, 9, 8)}, "list each seat once"),
        ({"name": "ipm", "seats": (8,), "strength": -1.0}, "attack.strength is -1.0; it must be above 0"),
        ({"name": "ipm", "seats": (8,), "strength": math.inf}, "attack.strength is inf; it must be above 0"),
        ({"name": "zero", "seats": (8,), "strength": 2.0}, "attack.strength is 2.0, but zero has none; leave it out"),
        ({"name": "fang-trim", "seats": (8,), "strength": 0.5}, "with fang-trim it must be at least 1"),
        ({"name": "ipm", "seats": (8,), "knowledge": "none"}, "attack.knowledge is 'none'; it must be one of own, all"),
        ({"name": "scale", "seats": (8,), "knowledge": "all"}, "scale does not use it; leave it out"),
        ({"name": "mimic", "seats": (8,)}, "set attack.knowledge to 'all'"),
        ({"name": "backdoor", "seats": (8,), "target": -1}, "attack.target is -1"),
        ({"name": "backdoor", "seats": (8,), "share": 0.0}, "attack.share is 0.0; it must lie in"),
        ({"name": "label-flip", "seats": (8,), "target": 3}, "attack.target is for backdoor"),
        ({"name": "scale", "seats": (8,), "radius": 1.0}, "attack.radius is for backdoor"),
        ({"name": "backdoor", "seats": (8,), "trigger": "star"}, "attack.trigger is 'star'"),
        ({"name": "backdoor", "seats": (8,), "trigger": "grid", "examples": "a.npz"}, "attack.examples replaces"),
        ({"name": "backdoor", "seats": (8,), "radius": -1.0}, "attack.radius is -1"),
        ({"name": "zero", "seats": (8,), "every": 0}, "attack.every is 0"),
        ({"name": "zero", "seats": (8,), "only_round": -1}, "attack.only_round is -1"),
        ({"name": "zero", "seats": (8,), "every": 2, "only_round": 3}, "attack.every and attack.only_round"),
    ],
)
def test_what_makes_no_sense_is_refused(given, sentence) -> None:
    with pytest.raises(ConfigError, match=sentence):
        AttackSpec(**given)


@pytest.mark.parametrize(
    ("spec", "sentence"),
    [
        (AttackSpec("ipm", (0, 8)), "attack.seats has seat 0, which holds no examples"),
        (AttackSpec("zero", (1, 2, 3, 4)), "attack.seats has all seats with examples; leave some"),
        (AttackSpec("alie", (4,)), "alie', which needs to know 2 updates; list more seats, or"),
        (AttackSpec("fang-krum", (3, 4), knowledge="all"), "needs to know 3 updates; list fewer seats"),
    ],
)
def test_seats_have_to_be_there_and_enough(spec: AttackSpec, sentence: str) -> None:
    with pytest.raises(ConfigError, match=sentence):
        spec.check(range(1, 5))


def test_whose_updates_an_attack_is_made_of() -> None:
    holders = range(1, 6)
    assert AttackSpec("sign-flip", (5, 2)).watched(holders) == ()
    assert AttackSpec("ipm", (5, 2)).watched(holders) == (2, 5)
    assert AttackSpec("ipm", (5, 2), knowledge="all").watched(holders) == (1, 3, 4)
    assert AttackSpec("mimic", (1, 2), knowledge="all").watched(holders) == (3,)


def test_it_says_who_attacks() -> None:
    assert str(AttackSpec("zero", (3,))) == "seat 3 attacks with zero"
    assert str(AttackSpec("ipm", (3, 4, 7))) == "seats 3, 4 and 7 attack with ipm of strength 0.5"
    known = str(AttackSpec("ipm", (3, 4), 2.0, "all"))
    assert known == "seats 3 and 4 attack with ipm of strength 2, knowing what all others learn"
