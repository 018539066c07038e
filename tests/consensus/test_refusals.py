"""A member refuses chains, states, tensors and recipes that are not what it has asked for."""

import asyncio
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import Mock

import numpy as np
import pytest

from p2pfl.consensus.chain_transfer import VotersShown, fetch_chain
from p2pfl.consensus.held_sums import DecodedSum, FinishableSum
from p2pfl.consensus.messages import Dissent, Follow
from p2pfl.consensus.recipe_checks import wrong_in_recipe
from p2pfl.consensus.replica import Derivation, Fetch, ProposedState, Replica, StateDescribed
from p2pfl.consensus.snapshots import RoundStep, TensorHash
from p2pfl.consensus.voter import Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import (
    AggregationAborted,
    ImpossibleValue,
    LinkClosed,
    RemoteError,
    RemoteProtocolError,
    RequestOutdated,
)
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.sums.sliced.recipe import Recipe
from tests.consensus.certificates import RUN, certificate, committed, named, peer
from tests.consensus.test_driver_io import staged
from tests.sums.session import play

PEER = SimpleNamespace(id="peer", node=SimpleNamespace(expect=lambda spec: None, spawn=asyncio.create_task))


async def test_a_chain_must_come_in_time_and_end():
    async def endless(request):
        return VotersShown(VoterChain(), has_more=True)

    with pytest.raises(LinkClosed, match="in time"):
        await fetch_chain(lambda request: asyncio.sleep(3600), 0)
    with pytest.raises(RemoteProtocolError, match="without an end"):
        await fetch_chain(endless, 0)


async def test_a_member_obeys_only_its_leader():
    async with staged(0, [1, 2]) as stage:
        with pytest.raises(RequestOutdated, match="is not the leader"):
            await stage.driver.obey(stage.node.at(1))


@pytest.mark.parametrize("round", [0, 5])
async def test_only_objections_to_the_present_round_depose_a_leader(round):
    async with staged(0, [1, 2]) as stage:
        for voter in (1, 2):
            await stage.ask(voter, Dissent(term=1, round=round))
        assert stage.driver.leads == (round == 5)


async def test_a_round_that_the_leader_no_longer_gives_is_outdated():
    async def gone(kind, content):
        raise RemoteError("leader", "fetch", "it has a newer state")

    async with staged(1, [0, 2]) as stage:
        stage.write = gone
        with pytest.raises(RemoteError, match="no longer gives that round"):
            await stage.ask(0, Follow(1, committed()))


async def test_the_request_of_a_member_that_has_left_is_outdated():
    last = committed(voters=named(0, 1, 2), seats=named(0, 1, 2))
    async with staged(1, [0], Voter(RUN, committed=last), is_open=True) as stage:
        with pytest.raises(RequestOutdated, match="has left or restarted"):
            await stage.driver.asker(SimpleNamespace(id=peer(2), seat=None, label="seat 2"))


async def test_a_round_is_not_learnt_while_nobody_shows_its_voters():
    last = committed(voters=named(0, 1, 2), seats=named(0, 1, 2))
    async with staged(1, [0, 2], Voter(RUN, committed=last), is_open=True) as stage:
        with pytest.raises(RemoteError, match="who has voted"):
            await stage.ask(0, Follow(1, committed(5, voters=last.voters, seats=last.seats)))
        assert stage.driver.committed == last


@pytest.mark.parametrize("change", [{"count": 0}, {"clients": 0}, {"round": -1}, {"num_examples": -1}], ids=str)
def test_a_round_has_updates_and_no_negative_numbers(change):
    step = RoundStep("base", 0, TensorHash("mean", "u8", (1,)), count=1, num_examples=0, clients=1)
    with pytest.raises(ImpossibleValue):
        replace(step, **change)


# -- states ------------------------------------------------------------------------------------------------------------


async def holding(value, answer=None):
    """A replica, and the one state that it holds. Its peers reply with what `answer` returns."""
    consensus = SimpleNamespace(asker=lambda peer: asyncio.sleep(0), ask=lambda peer, request: answer())
    consensus.committed = consensus.endorsed = None
    keeper = SimpleNamespace(consensus=consensus, most_bytes=100, hash_in=lambda certificate: certificate.state)
    replica = Replica(None, ByteArrays(), keeper)
    snapshot = await replica.snapshot({"params": np.full(4, value, np.uint8)})
    replica.add(snapshot)
    return replica, snapshot.manifest


async def test_what_is_not_held_is_outdated():
    replica, manifest = await holding(1)
    with pytest.raises(RequestOutdated):
        replica["another hash"]
    with pytest.raises(RequestOutdated):
        await replica.give(Fetch(replace(manifest.tensors["params"], hash="another hash")), PEER)


async def test_a_peer_cannot_describe_another_state():
    _, other = await holding(2)
    replica, _ = await holding(1, lambda: asyncio.sleep(0, StateDescribed(other, None)))
    with pytest.raises(RemoteProtocolError, match="another state"):
        await replica.obtain("wanted hash", PEER)


async def test_a_peer_cannot_send_another_tensor():
    giver, other = await holding(2)
    replica, manifest = await holding(1, lambda: giver.give(Fetch(other.tensors["params"]), PEER))
    assert (await replica.fetch(other.tensors["params"], PEER)).tolist() == [2] * 4
    for wanted in (manifest.tensors["params"], replace(other.tensors["params"], shape=(2, 2))):
        with pytest.raises(RemoteProtocolError, match="another tensor"):
            await replica.fetch(wanted, PEER)


async def test_a_sum_must_have_the_members_that_this_node_has_seen_in_it():
    replica, manifest = await holding(1)
    seen = Derivation(members=frozenset("abc"))
    proposed = SimpleNamespace(base=None, round=0, snapshot=replica[manifest.hash], derivation=seen)
    assert ProposedState.wrong_in_masked_sum(proposed, certificate(), "abd", bool) == ["the sites"]


async def test_a_certificate_must_name_the_model_in_its_state():
    replica, manifest = await holding(1)
    with pytest.raises(RemoteProtocolError, match="another model"):
        await replica.hold(replace(certificate(), state=manifest.hash, signatures={peer(0): "signed"}), None)


# -- recipes -----------------------------------------------------------------------------------------------------------


@pytest.mark.smoke
@pytest.mark.parametrize(
    "fault", ["padded mask", "sign", "short mask", "no seed", "short seed", "other seed", "stranger"]
)
def test_a_recipe_must_prove_its_masks(fault):
    session = play(5, lost={"mask": [4]}, active=False)
    session.run()
    server, roster = session.server, session.server.roster
    masks = tuple(server.removed)
    honest = Recipe(
        (), "nonce", "model", roster.sum_id, masks, roster.ranges, roster.cipher, lost_seeds=tuple(server.lost_seeds)
    )
    assert wrong_in_recipe(honest, roster, server.survivors, server.commitments) == []

    (seed, _), *others = masks
    change = {
        "padded mask": {"masks": ((seed + b"\0", False), *others)},  # the same number, but another stream
        "sign": {"masks": ((seed, True), *others)},
        "short mask": {"masks": ((seed[:-1], False), *others)},
        "no seed": {"lost_seeds": ()},
        "short seed": {"lost_seeds": (server.lost_seeds[0][:-1],)},
        "other seed": {"lost_seeds": (seed,)},
        "stranger": {"lost_seeds": (*server.lost_seeds, seed)},
    }[fault]
    commitments = server.commitments | ({"stranger": bytes(32)} if fault == "stranger" else {})
    assert wrong_in_recipe(replace(honest, **change), roster, server.survivors, commitments) == ["the masks"]


# -- the sum of a lost leader ------------------------------------------------------------------------------------------


async def test_a_leader_takes_over_no_sum_that_nobody_has_and_no_result_of_another_size():
    async def ask(requests, take):
        await take(holder, DecodedSum([], b"", None, np.zeros(3, np.uint8), None))

    node = SimpleNamespace(id="leader", expect=lambda *specs: None)
    holder = Mock(id="holder")
    session = FinishableSum(node, play(3).server, [], ask)
    with pytest.raises(AggregationAborted, match="no site has kept"):
        await session.take_over([])
    with pytest.raises(RemoteProtocolError, match="does not fit"):
        await session.take_over([holder], result_bytes=(4, None))
