"""Members refuse a leader's request that does not belong to the sum, and a leader refuses answers that do not fit."""

from dataclasses import replace

import numpy as np
import pytest

from p2pfl.consensus.held_sums import FetchClosedSum, HoldAndReveal
from p2pfl.errors import AggregationAborted
from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.calls.step_members import StepMembers
from p2pfl.peer_protocol.calls.step_messages import BeginSum, FetchTree
from p2pfl.sums.masked.messages import Mask
from p2pfl.sums.sliced import slicing
from p2pfl.sums.sliced.recipe import Slice
from tests.peer_protocol.members import Hosts, once

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]


def errors_of(monkeypatch, kind, request=lambda honest: honest, reply=lambda honest: honest):
    """The leader's first requests of this kind are preceded by altered ones. The list gets the errors of those."""
    ask, errors = StepMembers.ask, []

    async def twice(self, requests, take):
        if not errors and all(isinstance(each, kind) for each in requests.values()):
            altered = {peer: request(each) for peer, each in requests.items()}
            found = await ask(self, altered, lambda peer, answer: take(peer, reply(answer)))
            errors.extend([*map(str, found), *["no error"] * (len(requests) - len(found))])
        return await ask(self, requests, take)

    monkeypatch.setattr(StepMembers, "ask", twice)
    return errors


def add_one(group, number):
    return group.sum(1)


@pytest.mark.parametrize(
    ("kind", "wrong", "said"),
    [
        (BeginSum, lambda begin: FetchTree(begin.ticket), "without a mask"),
        (BeginSum, lambda begin: replace(begin, version=begin.version + 1), "its call has ended"),
        (Mask, lambda mask: FetchClosedSum(mask.session), "has not got that sum"),
        (HoldAndReveal, lambda hold: replace(hold, total=None, slices=(Slice(0, "", 0, 1),)), "not added by slices"),
    ],
    ids=["plain value", "other state", "open sum", "slices"],
)
async def test_each_member_refuses_and_the_sum_is_still_right(monkeypatch, kind, wrong, said):
    errors = errors_of(monkeypatch, kind, wrong)
    assert await Hosts(3).run(add_one) == [3] * 3
    assert {said in error for error in errors} == {True}


async def test_members_that_skip_outliers_need_the_totals_that_find_them(monkeypatch):
    async def program(group, number):
        async for round in group.rounds(np.zeros(2), 1, outliers="skip"):
            round.state = round.state + number
            await round.average()

    errors = errors_of(monkeypatch, Mask, lambda mask: replace(mask, ranges=b""))
    assert await Hosts(3).run(program) == [None] * 3
    assert ["totals that find outliers" in error for error in errors] == [True] * 3


@pytest.mark.parametrize("change", [{"weight": -1.0}, {"content": np.zeros(1, np.uint8)}], ids=["weight", "size"])
async def test_a_leader_adds_no_plain_value_that_does_not_fit(monkeypatch, change):
    errors = errors_of(monkeypatch, FetchTree, reply=lambda tree: replace(tree, **change))
    assert await Hosts(2, masked=False).run(add_one) == [2] * 2
    assert ["does not fit the layout" in error for error in errors] == [True] * 2


async def test_a_sum_whose_slices_have_all_been_lost_is_repeated(monkeypatch):
    lost = []

    async def lose(real):
        lost.append(await real())
        return None, []

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    once(monkeypatch, slicing.Slicing, "total", lose)
    totals = await Hosts(3).run(lambda group, number: group.sum(np.ones(400)))
    assert lost and [set(total.tolist()) for total in totals] == [{3}] * 3


@pytest.mark.smoke
async def test_a_step_without_any_fitting_value_is_repeated(monkeypatch):
    ask, spoiled = StepMembers.ask, []

    async def spoiling(self, requests, take):
        if spoiled:
            return await ask(self, requests, take)
        spoiled.extend(await ask(self, requests, lambda peer, tree: take(peer, replace(tree, weight=0.0))))
        return spoiled

    monkeypatch.setattr(StepMembers, "ask", spoiling)
    assert await Hosts(1, masked=False).run(add_one) == [1]
    assert spoiled


async def test_a_value_whose_sum_is_being_revealed_is_given_no_more(monkeypatch):
    spend, calls = GroupCall.spend, []
    monkeypatch.setattr(GroupCall, "spend", lambda call: (spend(call), calls.append(call)))
    assert await Hosts(3).run(add_one) == [3] * 3
    with pytest.raises(AggregationAborted, match="in a sum already"):
        _ = calls[0].addend
