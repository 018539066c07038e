"""No leader gets a set of sums that shows a site without its consent, whichever lists it proposes."""

import random
from dataclasses import replace

import pytest

from p2pfl.sums.stance import SiteStance, planned
from tests.sums.absences.judge import shown_sites


def test_the_judge_sees_each_way_in_which_sums_show_a_site():
    assert shown_sites(["abcd", "abc"]) == {"d"}
    assert shown_sites(["abcd", "abc"], "d") == shown_sites(["abcdef", "def"]) == set()
    assert shown_sites(["abcd", "abc", "abd"], "cd") == {"a", "b"}


def proposed_sums(seed, stance_after=SiteStance.after):
    """A leader tries random lists, also as the first one of newcomers. Returns the sums, and who has consented."""
    rng = random.Random(seed)
    sites = [chr(ord("a") + number) for number in range(rng.randint(4, 8))]
    stances, consented, sums = dict.fromkeys(sites, SiteStance()), set(), []
    for _ in range(60):
        if rng.random() < 0.1:
            consented.add(rng.choice(sites))
        members = rng.sample(sites, rng.randint(3, len(sites)))
        heard = {site: {each for each in sorted(consented) if each == site or rng.random() < 0.9} for site in members}
        accepting = [site for site in members if stances[site].objection(site, members, heard[site]) is None]
        for site in accepting:  # each stores the list, even if another one refuses it
            stances[site] = stance_after(stances[site], members)
        if accepting == members:
            sums.append(members)
    return sums, consented


@pytest.mark.slow
def test_no_accepted_sums_show_a_site_without_its_consent():
    histories = [proposed_sums(seed) for seed in range(300)]
    assert sum(len({frozenset(each) for each in sums}) > 2 for sums, _ in histories) > 100
    assert not [seed for seed, history in enumerate(histories) if shown_sites(*history)]


@pytest.mark.slow
def test_consent_alone_would_not_do():
    def forgetful(stance, members):
        return replace(after := stance.after(members), steady=after.founders)

    assert any(shown_sites(*proposed_sums(seed, forgetful)) for seed in range(300))


FOUNDED = SiteStance().after("abcd")


def plan(present, consented="", **stances):
    return planned(present, lambda site, members: stances.get(site, FOUNDED).objection(site, members, set(consented)))


def test_a_plan_waits_for_a_founder_unless_it_has_consented():
    assert not plan("abc").members and plan("abc").objections["a"].missing == {"d"}
    assert plan("abc", "d").members == set("abc")


def test_a_plan_waits_until_each_operator_has_left_the_site_out():
    excusing = replace(FOUNDED, left_out=frozenset("d"))
    waiting = plan("abc", a=excusing, b=excusing)
    assert not waiting.members and waiting.objections.keys() == {"c"}
    assert plan("abc", a=excusing, b=excusing, c=excusing).members == set("abc")


def test_newcomers_stay_out_until_they_consent_however_many_they_are():
    new = dict.fromkeys("vwxyz", SiteStance())
    assert (plan("abcdvwxyz", **new).members, plan("abcdvwxyz", **new).newcomers) == (set("abcd"), set("vwxyz"))
    assert plan("abcdvwxyz", "v", **new).members == set("abcdv")


def test_a_strict_site_takes_only_the_word_of_its_own_operator():
    strict = replace(FOUNDED, is_strict=True)
    assert not plan("abc", "d", a=strict).members
    assert plan("abc", "d", a=replace(strict, left_out=frozenset("d"))).members == set("abc")
