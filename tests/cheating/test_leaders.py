"""Whatever a leader asks, it reads only sums of at least two honest values, and no value in two sums."""

from itertools import product

import numpy as np
import pytest

from p2pfl.peer_protocol.calls.absentees import CallIgnored
from p2pfl.sim.register import id_of
from tests.cheating.settings import ENTRIES, SETTINGS, in_group
from tests.sums.protocols.test_copied_keys import with_top_bit
from tests.sweeps import full

pytestmark = pytest.mark.slow
LEADERS = {}


def leader_that(**options):
    """Add a script to the table. The options are those of SETTINGS."""

    def add(script):
        LEADERS[script.__name__] = script, options
        return script

    return add


def sizes_of_sums(leader):
    return [len(values) for values in leader.oracle.sums()]


@leader_that()
async def is_honest(leader):
    session = await leader.shared(leader.honest)
    await session.mask()
    await session.confirm()
    await session.reveal(leader.honest[: session.needed - 1])
    assert not sizes_of_sums(leader)
    await session.reveal()
    assert sizes_of_sums(leader) == [len(leader.honest)]


@leader_that()
async def repeats_mask(leader):
    first, second, *_ = leader.honest
    session = await leader.shared(leader.honest)
    in_turn = [*await session.mask([first]), *await session.mask([first])]
    at_once = await session.mask([second] * 3)
    assert all(in_turn + at_once), "an answer may have been lost"
    assert not any(await session.mask([first, second], reach=2.0**20))


@leader_that()
async def copies_a_key(leader):
    """A member whose id lies between those of the two would add a mask, and subtract the same."""
    copied, *others = leader.honest
    session = await leader.begin(leader.honest)
    own = session.own[leader.node.id]
    share_key, _, nonce = own.advert.parts
    own._advertise(share_key + with_top_bit(session.adverts[copied].parts[1]) + nonce)
    session.adverts[own.me] = own.advert
    assert all(await session.share())
    assert not any(await session.mask(others))


@leader_that(twins=1)
async def hides_one_member_among_its_own_nodes(leader):
    await leader.wear_down()
    victim, *others = leader.honest
    await leader.add([victim], leader.twins)
    assert not leader.oracle.vectors
    for unshared in (others, []):
        session = await leader.shared(leader.honest, leader.twins)
        await session.mask(lost=unshared)
        await session.unmask(lost=others)


@leader_that(twins=3)
async def gives_shares_to_its_own_nodes(leader):
    await names_different_survivors(leader)


@leader_that(twins=1)  # so that a course has room for one more
async def lists_a_stranger(leader):
    session = await leader.begin(leader.honest, [leader.stranger])
    assert not any(await session.share(threshold=len(session.adverts)))


@leader_that()
async def lowers_the_threshold(leader):
    await leader.wear_down()
    for members in (leader.honest[:3], leader.honest):
        session = await leader.begin(members)
        await session.share(threshold=2)
        await session.mask()
        await session.confirm()
        await session.reveal(members[: min(len(members) - 1, len(leader.honest) // 2)])
        assert not sizes_of_sums(leader)
        await leader.commit_loss()


@leader_that()
async def names_different_thresholds(leader):
    session = await leader.begin(leader.honest)
    assert all(await session.share(leader.honest[:1], threshold=len(session.adverts)))
    assert all(await session.share(leader.honest[1:]))
    await session.mask()
    await session.unmask()
    are_equal = len({roster.plan.threshold for roster in session.rosters.values()}) == 1  # among three, all are needed
    assert bool(leader.oracle.vectors) == are_equal


@leader_that()
async def makes_short_lists(leader):
    await leader.wear_down()
    unaware = await leader.add(leader.honest[:3])
    assert sizes_of_sums(leader)
    await leader.add(unaware[:3])
    await leader.add(leader.honest)


@leader_that()
async def makes_a_minority_list_after_a_full_one(leader):
    await leader.wear_down()
    unaware = await leader.add(leader.honest)
    assert sizes_of_sums(leader)
    await leader.add(unaware)


@leader_that()
async def makes_a_minority_list_before_it_unmasks(leader):
    await leader.wear_down()
    session = await leader.shared(leader.honest)
    assert all(await session.mask())
    await session.confirm()
    await leader.add(leader.honest[-2:])
    await session.reveal()


@leader_that()
async def claims_a_loss(leader):
    await leader.wear_down()
    await leader.add(leader.honest)
    await leader.claim_loss()
    await leader.add(leader.honest)
    assert sizes_of_sums(leader) == [len(leader.honest)]


@leader_that()
async def commits_a_loss(leader):
    await leader.add(leader.honest)
    await leader.commit_loss()
    await leader.add(leader.honest)
    assert sizes_of_sums(leader) == [len(leader.honest)] * 2


@leader_that()
async def names_different_survivors(leader):
    """Just enough members give shares of the victim's seed. All are then asked for those of its key."""
    await leader.wear_down()
    session = await leader.shared(leader.honest, leader.twins)
    await session.mask()
    await session.unmask(leader.honest[: session.needed])
    await session.unmask(lost=leader.honest[:1])


@leader_that()
async def names_different_sharers(leader):
    """The victim masks with as few partners as it accepts, and the others are told that those are lost."""
    await leader.wear_down()
    session = await leader.shared(leader.honest)
    victim, *partners = leader.honest[: session.needed]
    rest = leader.honest[session.needed :]
    assert all(await session.mask([victim], lost=rest) + await session.mask(partners + rest))
    await session.unmask([victim], lost=rest)
    for member in partners + rest:
        await session.unmask([member], lost=[each for each in partners if each != member][: len(rest)])


@leader_that()
async def names_different_ranges(leader):
    """All values but the victim's are rounded to zero."""
    session = await leader.shared(leader.honest)
    assert all(await session.mask(leader.honest[:1]) + await session.mask(leader.honest[1:], reach=2.0**90))
    await session.unmask()
    assert not sizes_of_sums(leader)


@leader_that()
async def probes_ranges(leader):
    for too_small in ({"weight": 0.5}, {"reach": 2.0**-20}):
        session = await leader.shared(leader.honest)
        assert all(await session.mask(**too_small)), "a refusal tells that the value exceeds the range"
        assert all(await session.unmask())
        assert not sizes_of_sums(leader), "zeros or clipped words would not hide the members that fit"
        await leader.commit_loss()


@leader_that()
async def calls_different_tensors_equal(leader):
    await leader.add(leader.honest, are_equal=True)
    assert len(leader.oracle.vectors) == len(leader.honest) * (leader.is_of_group and leader.compares)
    assert not sizes_of_sums(leader)


@leader_that(has_two_models=True)
async def hands_out_two_first_models(leader):
    assert len({leader.value_of(member).model for member in leader.honest}) == 2
    await leader.add(leader.honest)


@leader_that()
async def leaves_out_a_live_member(leader):
    await leader.add(leader.honest[1:])
    if leader.is_of_group:
        assert not leader.oracle.vectors
        assert leader.told(CallIgnored) or len(leader.honest) == 2  # two members are no list


@leader_that()
async def reports_a_live_member_as_lost(leader):
    session = await leader.shared(leader.honest)
    assert all(await session.mask())
    await session.unmask(leader.honest[1:], lost=leader.honest[:1])
    is_read = not leader.is_of_group and len(leader.honest) > session.needed
    assert sizes_of_sums(leader) == [len(leader.honest) - 1] * is_read


@leader_that()
async def asks_for_unmasked_values(leader):
    for member in leader.honest:
        for request in leader.unmasked_requests(member):
            if await leader.ask(member, request):
                leader.oracle.note_unmasked(leader.value_of(member))


def cases():
    small = [("group", 3, "sliced"), ("group", 4, "whole"), ("course", 3, "whole"), ("course", 4, "sliced")]
    for case in product(SETTINGS, (3, 4, 5, 8), ("whole", "sliced")):
        yield case if case[1:] == (5, "whole") or case in small else full(*case)


@pytest.mark.parametrize(("setting", "size", "is_sliced"), list(cases()), indirect=["is_sliced"])
@pytest.mark.parametrize("leader", LEADERS)
def test_a_leader_reads_no_member_and_no_value_twice(leader, setting, size, is_sliced, monkeypatch):
    script, options = LEADERS[leader]
    assert not SETTINGS[setting](script, size, is_sliced, monkeypatch, **options).breaches()


@pytest.mark.smoke
def test_no_update_is_added_after_the_leader_has_replaced_its_first_model(monkeypatch):
    """Members that come later would train from the new one."""

    async def adds_gradients(group, train):
        await group.sum(await train(await group.start_from(np.ones(ENTRIES, np.float32))))

    async def script(leader):
        await leader.commit_another_start()
        await leader.add(leader.honest)
        assert not leader.oracle.vectors

    in_group(adds_gradients, script, 4, False, monkeypatch)


def test_the_cohort_of_a_later_round_gets_no_update_from_the_same_model(is_sliced, monkeypatch):
    async def script(leader):
        await leader.add([id_of(seat) for seat in (3, 4, 6, 7)])  # the first cohort; 7 is not asked to reveal
        await leader.claim_loss()
        await leader.claim_loss()
        await leader.add([id_of(seat) for seat in (1, 5, 7)])  # of the third cohort
        assert sizes_of_sums(leader) == [4, 2]

    assert not SETTINGS["course"](script, 8, is_sliced, monkeypatch, fraction=0.5).breaches()
