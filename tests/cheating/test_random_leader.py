"""A leader repeats, drops, reorders and alters the requests of several sessions, at random.

For more seeds: P2PFL_SEEDS=1000 pytest -m full tests/cheating/test_random_leader.py
"""

import random
from functools import partial

import pytest

from tests.cheating.settings import SETTINGS
from tests.peer_protocol.members import all_of
from tests.sweeps import SEEDS, sweep

pytestmark = pytest.mark.slow
SESSIONS = 6


def some(rng, items, least=0):
    return rng.sample(items, rng.randint(least, len(items)))


def altered_requests(rng, session, rate):
    """The requests that follow the shares, one for each member and stage."""
    members = session.members
    lost = some(rng, members)[: rng.choice([0, 0, 1, 2])]
    helpers = some(rng, members, min(max(0, session.needed), len(members)))
    stages = [(session.mask, members, []), (session.confirm, members, lost), (session.reveal, helpers, lost)]
    for stage, asked, missing in stages:
        for member in asked:
            for _ in range(rng.choice([0, 2, 3]) if rng.random() < rate else 1):
                changed = [
                    partial(stage, [member], some(rng, members, 1)[:2]),
                    partial(stage, [member, member], missing),
                    partial(session.mask, [member], reach=2.0 ** rng.randint(-20, 40)),
                    partial(session.mask, [member], are_equal=True),
                    partial(session.share, [member], rng.randint(0, len(session.adverts))),
                ]
                yield rng.choice(changed) if rng.random() < rate else partial(stage, [member], missing)


async def lead_at_random(rng, leader):
    await leader.wear_down()
    rate = rng.choice([0.02, 0.1, 0.3])
    delayed = []
    for _ in range(SESSIONS):
        members = rng.choice([leader.honest, some(rng, leader.honest, 1)])
        session = await leader.shared(members, rng.choice([[], leader.twins]))
        requests = list(altered_requests(rng, session, rate)) if session.rosters else []
        for request in delayed:
            requests.insert(rng.randint(0, len(requests)), request)
        delayed = []
        while requests:
            request = requests.pop(rng.randrange(len(requests)) if rng.random() < rate / 2 else 0)
            if rng.random() < rate / 2:
                delayed.append(request)
            elif requests and rng.random() < rate:
                await all_of(request(), requests.pop(0)())
            else:
                await request()
        if rng.random() < 0.5:
            await rng.choice([leader.claim_loss, leader.commit_loss])()
    await leader.commit_loss()
    await leader.give_up_call()
    await leader.add(leader.honest)


@pytest.mark.parametrize("seed", sweep(range(max(SEEDS, 8)), usual=range(8)))
def test_a_random_leader_reads_no_member_and_no_value_twice(seed, is_sliced, monkeypatch):
    rng = random.Random(f"{seed} {is_sliced}")
    play = list(SETTINGS.values())[seed % len(SETTINGS)]
    oracle = play(partial(lead_at_random, rng), rng.randint(3, 8), is_sliced, monkeypatch, twins=rng.choice([0, 0, 2]))
    assert not oracle.breaches()
    assert oracle.sums(), "members that refuse everything would show nothing"
