"""A server that tells its sites different things. A wiretap decides whether any masks have come off."""

import asyncio
from contextlib import suppress
from dataclasses import replace

import pytest
import torch

import p2pfl
from p2pfl.errors import P2pflError
from p2pfl.node.replies import Replies
from p2pfl.rounds.messages import Finish
from p2pfl.rounds.server.clients import Clients
from p2pfl.script.course_backend.pooling import adder, program
from p2pfl.script.course_backend.pooling.call_sum import CallSum
from p2pfl.script.course_backend.pooling.received import GivenModel, ReceivedClaims
from p2pfl.script.course_backend.run.messages import AnswerCall, CallOutcome, PooledCall, ScriptPlace, ScriptStage
from p2pfl.sums.claims import are_consistent
from p2pfl.sums.exact.messages import bulk
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.wire.tensor import Tensors
from tests.script.course_backend.test_policies import Tap
from tests.script.simulation.test_scripts import outage

STAR = {"nodes": 4, "topology.family": "star"}
SETUPS = {
    "star": (STAR, None),
    "all-sites": (STAR, "all-sites"),
    "personal layers": (STAR | {"course.name": "fedper"}, "all-sites"),
    "hierarchy": ({"nodes": 10, "topology.family": "hierarchy", "may_be_left_out": True}, None),
}


def simulated(site, setup, **more):
    settings, require = SETUPS[setup]

    async def guarded():
        try:
            async with asyncio.timeout(200), p2pfl.Group(policy=p2pfl.Policy(require=require)) as group:
                return await site(group)
        except P2pflError, TimeoutError:
            return None

    return p2pfl.simulate(guarded, settings={"train_seconds": 1, **settings, **more}).results


async def train(group, rounds=1, after_mean=lambda: asyncio.sleep(0)):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 1))
    async for round in group.rounds(model, rounds):
        with torch.no_grad():
            for weights in model.parameters():
                weights += 0.1 * (group.index + 1)
        await round.average(100)
        await after_mean()


@pytest.mark.slow
@pytest.mark.parametrize("setup", SETUPS)
@pytest.mark.parametrize("cheats", [False, True])
def test_sites_with_different_models_do_not_unmask_a_pooled_call(setup, cheats, monkeypatch):
    tap = Tap(monkeypatch, taps_neighbourhoods=False)

    async def with_zeros_for_all_but_one(clients, node, peers, request, seconds, honest=Clients._addressed):
        if not isinstance(request, Finish):
            return await honest(clients, node, peers, request, seconds)
        zeros = Tensors(request.params.schema, [memoryview(bytes(each.nbytes)) for each in request.params.buffers])
        first, *others = peers
        return Replies(node, {first: request} | dict.fromkeys(others, replace(request, params=zeros)), seconds)

    async def site(group):
        await train(group)
        tap.unmasked.clear()
        return await group.average(0.5, weight=1)

    if cheats:
        monkeypatch.setattr(Clients, "_addressed", with_zeros_for_all_but_one)
        monkeypatch.setattr(adder, "_with_usual_model", dict)
        monkeypatch.setattr(CallSum, "_session", without_own_checks(CallSum._session))
    results = simulated(site, setup)
    assert bool(tap.unmasked) != cheats
    assert set(results) == {None if cheats else 0.5}


async def with_zeros_as_results(self, requests, take, honest=CallSum.ask):
    """Only the first site gets the true result."""
    for peer, request in list(requests.items())[1:]:
        if isinstance(request, AnswerCall):
            requests[peer] = replace(request, content=bulk(bytes(request.content.nbytes)))
    await honest(self, requests, take)


def without_own_checks(session):
    """The server's own code would notice the contradiction too, and ask no site."""

    def made(self, request, members):
        tree_sum, finishable = session(self, request, members)
        close_list = finishable.aggregator.close_list

        def unchecked():
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr("p2pfl.sums.secagg.are_consistent", lambda claims: True)
                return close_list()

        finishable.aggregator.close_list = unchecked
        return tree_sum, finishable

    return made


@pytest.mark.slow
def test_an_honest_server_adds_without_a_site_that_has_another_model():
    async def site(group):
        await train(group)
        if group.index == 2:
            group._entry.program.received.model = GivenModel(1, lambda: asyncio.sleep(0, "another"))
        return await group.sum(1), group.counted

    assert simulated(site, "star", may_be_left_out=True) == [(3, True), (3, True), (3, False), (3, True)]


@pytest.mark.slow
@pytest.mark.parametrize("setup", ["star", "all-sites", "hierarchy"])
@pytest.mark.parametrize("following", ["call", "update", "next round"])
def test_sites_with_different_results_unmask_nothing(setup, following, monkeypatch):
    tap = Tap(monkeypatch, taps_neighbourhoods=False)
    told = {}

    async def site(group):
        async def pool():
            told[group.node.id] = await group.average(0.5, weight=1)
            tap.unmasked.clear()

        if following == "next round":
            return await train(group, 2, pool)
        await pool()
        return await (group.sum(1) if following == "call" else train(group))

    monkeypatch.setattr(CallSum, "ask", with_zeros_as_results)
    simulated(site, setup)
    [victim] = [each for each, result in told.items() if result]
    assert len(told) > 1 and not any(victim in ids for ids in tap.unmasked.values())


@pytest.mark.slow
def test_a_restart_does_not_forget_a_result(monkeypatch, tmp_path):
    tap = Tap(monkeypatch, taps_neighbourhoods=False)

    async def site():
        with suppress(TimeoutError):
            async with asyncio.timeout(200), p2pfl.Group() as group:
                await group.average(0.5, weight=1)
                tap.unmasked.clear()
                await asyncio.sleep(30)
                await train(group)

    monkeypatch.setattr(CallSum, "ask", with_zeros_as_results)
    restarts = outage(tmp_path, *(f"{site},{change}" for change in ("20,0", "21,1") for site in range(4)))
    outcome = p2pfl.simulate(site, settings={"train_seconds": 1, **STAR, **restarts})
    assert all(each.restarts == 1 for each in outcome.sites) and not tap.unmasked


CALL = PooledCall("sum", "", program._text(FlatTree.of(1)))


def told(*contents, needs_all_sites=True, **changes):
    """A site that has got one result in each round, or none for None."""
    received = ReceivedClaims(needs_all_sites=needs_all_sites)
    for round, content in enumerate(contents):
        place = ScriptPlace(ScriptStage.LOOP, round, is_after_mean=True)
        if content is not None:
            received.note_result(place, replace(CallOutcome(place, CALL, (1,), ("a",), content), **changes))
    return received


def agree(*sites):
    return are_consistent(each.result_claims() for each in sites)


def test_a_site_that_has_missed_results_agrees_with_the_others():
    assert agree(told(b"1", b"2", b"3"), told(b"1", None, b"3"), told(None, b"2"))


def test_with_all_sites_no_made_up_round_pushes_a_result_out():
    victim, other = told(b"1", *[b"0"] * 50), told(b"2", *[b"0"] * 50)
    assert not agree(victim, other)
    victim.forget_older()
    assert len(victim.result_claims()) == len(told(*[b"0"] * 4).result_claims())


def test_with_all_sites_no_site_counts_as_late():
    excuse = {"place": ScriptPlace(ScriptStage.LOOP, 7)}
    assert not agree(told(b"1"), told(b"2", **excuse))
    assert agree(told(b"1", needs_all_sites=False), told(b"2", needs_all_sites=False, **excuse))


def test_a_repeated_call_does_not_end_the_comparison():
    repeating = told(b"2")
    place = ScriptPlace(ScriptStage.LOOP, 0, is_after_mean=True)
    repeating.note_result(place, CallOutcome(place, CALL, (1,), ("a",), b"2"))
    assert not agree(told(b"1"), repeating) and agree(told(b"2"), repeating)


def test_a_repeated_round_cannot_hide_another_result():
    place = ScriptPlace(ScriptStage.LOOP, 0, is_after_mean=True)
    sites = [told(), told()]
    for site, content in zip(sites, (b"1", b"2"), strict=True):
        site.note_result(place, None)
        site.note_result(place, CallOutcome(place, CALL, (1,), ("a",), content))
    assert not agree(*sites)


def test_a_further_call_that_a_false_result_causes_does_not_hide_it():
    misled = told(b"2")
    place = ScriptPlace(ScriptStage.LOOP, 0, is_after_mean=True, calls=1)
    misled.note_result(place, CallOutcome(place, CALL, (1,), ("a",), b"0"))
    assert not agree(told(b"1"), misled)


@pytest.mark.slow
@pytest.mark.parametrize("is_in_round", [False, True])
def test_with_all_sites_one_site_cannot_be_left_with_its_own_value(is_in_round, monkeypatch):
    tap = Tap(monkeypatch, taps_neighbourhoods=False)

    async def with_an_excuse_for_one(self, requests, take, honest=CallSum.ask):
        peer, request = next(iter(requests.items()), (None, None))
        if isinstance(request, AnswerCall):
            excused = replace(request.outcome, cause="calls differ", place=ScriptPlace(ScriptStage.LOOP, 0))
            requests[peer] = replace(request, outcome=excused)
        await honest(self, requests, take)

    async def site(group):
        async def pool():
            await group.average(float(group.index), weight=1)
            tap.unmasked.clear()

        if not is_in_round:
            await pool()
        await train(group, 2, pool)

    monkeypatch.setattr(CallSum, "ask", with_an_excuse_for_one)
    simulated(site, "all-sites")
    assert not tap.unmasked


@pytest.mark.parametrize("needs_all_sites", [False, True])
async def test_a_site_that_has_left_by_its_own_choice_may_have_an_older_model(needs_all_sites):
    async def claim_of(rounds, digest, *, has_left):
        received = ReceivedClaims(needs_all_sites=needs_all_sites)
        received.model = GivenModel(rounds, lambda: asyncio.sleep(0, digest))
        return await received.model_claim(has_left_loop=has_left)

    leaver = await claim_of(2, "older", has_left=True)
    assert are_consistent([leaver, await claim_of(5, "final", has_left=False)]) != needs_all_sites
    assert not are_consistent([leaver, await claim_of(2, "zeros", has_left=True)])
