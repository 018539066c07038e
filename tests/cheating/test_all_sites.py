"""With all-sites at one site, a leader reads only sums of all hosts."""

import asyncio
import random
from functools import partial

import pytest

from p2pfl import Policy
from p2pfl.group.calls.all_sites import AllSitesRule
from tests.cheating.settings import SETTINGS
from tests.cheating.test_leaders import LEADERS, sizes_of_sums
from tests.cheating.test_random_leader import lead_at_random

pytestmark = pytest.mark.slow
ALL = Policy(require="all-sites", unequal_sums=True)  # a mock leader does not send the other members' weight
REFUSED = ("makes_short_lists", "names_different_sharers", "leaves_out_a_live_member")
"""These assert that members go on without a host, or ask for its excuse."""


@pytest.mark.costly(but=["is_honest"])
@pytest.mark.parametrize("name", [*LEADERS, *range(4)])
def test_no_leader_gets_a_sum_without_a_host(name, monkeypatch):
    script, options = LEADERS.get(name) or (partial(lead_at_random, random.Random(name)), {"twins": name % 2})

    async def lead(leader):
        leader.unnamed = {twin.peer_id for twin in leader.twins}
        if name in REFUSED:
            with pytest.raises(AssertionError):
                await script(leader)
        else:
            await script(leader)

    oracle = SETTINGS["group"](lead, 5, False, monkeypatch, policy=ALL, **options)
    assert not oracle.breaches() and all(len(values) == 4 for values in oracle.sums())


@pytest.mark.parametrize("policy", [ALL, None])
@pytest.mark.parametrize("restarts", [False, True])
def test_the_others_refuse_while_the_demanding_site_is_dead(policy, restarts, monkeypatch, tmp_path):
    async def script(leader):
        *others, dead = leader.honest
        session = await leader.shared(leader.honest)
        await leader.kill(4)
        if restarts:
            for number in (1, 2, 3):
                await leader.kill(number)
                leader.start(number)
                await asyncio.sleep(15)
            session = await leader.shared(others)
        await session.mask(others)
        await session.unmask(others, lost=[dead])
        assert sizes_of_sums(leader) == ([] if policy else [3])

    SETTINGS["group"](script, 5, False, monkeypatch, policy=policy, folder=tmp_path)


def test_a_site_adds_nothing_until_all_are_bound(monkeypatch):
    async def script(leader):
        assert (await leader.begin(leader.honest)).members == leader.honest[:-1]

    monkeypatch.setattr(AllSitesRule, "accept", lambda *_: asyncio.Future())
    SETTINGS["group"](script, 4, False, monkeypatch, policy=ALL)
