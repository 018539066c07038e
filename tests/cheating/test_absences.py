"""A leader that cheats reads no sum that lacks a site, or has a newcomer, unless that one has consented."""

import asyncio
import random
from contextlib import suppress
from functools import partial

import pytest

from p2pfl import Policy
from tests.cheating.settings import SETTINGS
from tests.cheating.test_leaders import LEADERS, sizes_of_sums
from tests.cheating.test_random_leader import lead_at_random
from tests.sums.absences.judge import shown_sites

pytestmark = pytest.mark.slow
both = pytest.mark.parametrize("setting", ["group", "course"])
scripts = pytest.mark.parametrize("name", [*LEADERS, *range(4)])


def sums_of(name, setting, monkeypatch, *, is_founded=False, **more):
    """The members of each sum that a script reads among five sites without consent."""
    script, options = LEADERS.get(name) or (partial(lead_at_random, random.Random(name)), {"twins": name % 2})

    async def lead(leader):
        leader.unnamed = {twin.peer_id for twin in leader.twins}
        if is_founded:
            await leader.shared(leader.honest)
        with suppress(AssertionError):  # a script expects what members do who have all consented
            await script(leader)

    oracle = SETTINGS[setting](lead, 5, False, monkeypatch, consenting=(), **options, **more)
    assert not oracle.breaches() and (oracle.sums() or name != "is_honest")
    return [{value.member for value in values} for values in oracle.sums()]


@both
@scripts
def test_no_leader_gets_a_sum_without_a_founder(name, setting, monkeypatch):
    assert all(len(members) == 4 for members in sums_of(name, setting, monkeypatch, is_founded=True))


@both
@scripts
def test_a_leader_that_chooses_the_founders_isolates_no_site(name, setting, monkeypatch):
    sums = [{"leader", *members} for members in sums_of(name, setting, monkeypatch)]
    assert not shown_sites(sums, consented=["leader"])


@scripts
def test_with_all_sites_the_leader_cannot_choose_the_founders(name, monkeypatch):
    policy = Policy(require="all-sites", unequal_sums=True)  # a mock leader does not send the other members' weight
    assert all(len(members) == 4 for members in sums_of(name, "group", monkeypatch, policy=policy))


@both
@pytest.mark.parametrize("stage", ["list", "mask", "unmask"])
@pytest.mark.parametrize("consenting", [(), (1, 2, 3), (1, 2, 3, 4)], ids=["nobody", "the others", "all"])
def test_a_leader_that_calls_a_site_dead_gets_no_sum_without_its_consent(consenting, stage, setting, monkeypatch):
    async def script(leader):
        *others, victim = leader.honest
        session = await leader.shared(leader.honest)
        if setting == "group":  # its members insist on every host to which they are linked
            await leader.kill(4)
            await asyncio.sleep(15)
        if stage == "list":
            session = await leader.shared(others)
        await session.mask(others, lost=[victim] if stage == "mask" else [])
        await session.unmask(others, lost=[victim])
        assert sizes_of_sums(leader) == [3] * (4 in consenting)

    SETTINGS[setting](script, 5, False, monkeypatch, consenting=(0, *consenting))


@pytest.mark.parametrize("consents", [False, True])
def test_a_leader_that_calls_consenting_sites_dead_does_not_isolate_another(consents, monkeypatch):
    """The sum of all, and one sum without each of the other three, would show the first site."""

    async def script(leader):
        for absent in (None, *leader.honest[1:]):
            await leader.add([member for member in leader.honest if member != absent])
            await leader.commit_loss()
        sums = [{value.member for value in values} for values in leader.oracle.sums()]
        assert sum(leader.honest[0] in members for members in sums) == (4 if consents else 3)

    SETTINGS["course"](script, 5, False, monkeypatch, consenting=(0, 2, 3, 4, *[1] * consents))


@pytest.mark.parametrize("consents", [False, True])
def test_a_site_that_has_restarted_still_knows_the_founders(consents, monkeypatch, tmp_path):
    async def script(leader):
        others = leader.honest[:-1]
        await leader.shared(leader.honest)
        await leader.kill(4)
        for number in (1, 2, 3):
            await leader.kill(number)
            leader.start(number)
            await asyncio.sleep(15)
        await leader.add(others)
        assert sizes_of_sums(leader) == [3] * consents

    SETTINGS["group"](script, 5, False, monkeypatch, consenting=[4] * consents, folder=tmp_path)


@pytest.mark.parametrize("consents", [False, True])
def test_a_leader_cannot_pass_a_newcomer_off_as_a_founder(consents, monkeypatch):
    """The newcomer has had no sum, and takes any list for the first one. So the founders have to refuse."""

    async def script(leader):
        (newcomer,) = leader.twins
        await leader.shared(leader.honest)
        await leader.add([*leader.honest, newcomer.peer_id])
        assert sizes_of_sums(leader) == [5] * consents

    SETTINGS["group"](script, 5, False, monkeypatch, consenting=[5] * consents, twins=1)
