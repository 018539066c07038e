"""Nodes of a script's course that deviate from the protocol of its pooled calls."""

import asyncio
from dataclasses import replace

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import AggregationAborted, P2pflError, TooFewMembers
from p2pfl.script.course_backend.pooling.call_sum import CallSum
from p2pfl.script.course_backend.run.contributors import AskRecord
from p2pfl.script.course_backend.run.finished_runs import FetchFinal
from p2pfl.script.course_backend.run.messages import (
    AnswerCall,
    AskOutcome,
    CallOutcome,
    LoopVerdict,
    PooledCall,
    ScriptPlace,
    ScriptStage,
)
from p2pfl.script.course_backend.run.model_store import FetchMean
from p2pfl.script.course_backend.run.results import packed
from p2pfl.sums.trees.flat import FlatTree
from tests.script.course_backend.test_courses import CONSENT, RING, STAR, run, within
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
SUM = PooledCall("sum", "", FlatTree.of(1).layout.encoded.tobytes().decode())
QUESTIONS = [FetchFinal(), FetchMean(1), AskRecord(0), AskOutcome(ScriptPlace(), SUM)]
POOLING = within(lambda group: group.sum(0.5))


def with_cheating_site(cheat):
    """Site 2 acts while the others wait for it: first for its model, and then in a call."""

    async def site():
        async with p2pfl.Group() as group:
            async for round in group.rounds(np.zeros(1, np.float32), 2):
                round.state += 1
                for step in (round.average, lambda: group.sum(1)):
                    if (group.index, round.number) == (2, 0):
                        await asyncio.sleep(15)
                        await cheat(group.node.at(1))
                    total = await step()
                assert total == 4
            return round.state.item()

    assert run(site, RING).results == pytest.approx([2] * 4)


def test_a_site_cannot_forge_a_result():
    async def cheat(victim):
        forged = FlatTree.of(99)
        place = ScriptPlace(ScriptStage.LOOP, 0, is_after_mean=True)
        outcome = CallOutcome(place, SUM, (1,), (victim.id,), forged.content.tobytes())
        with pytest.raises(P2pflError):
            await victim.ask(AnswerCall(place, *packed(outcome)))

    with_cheating_site(cheat)


def test_a_site_cannot_end_another_ones_loop():
    async def cheat(victim):
        await victim.tell(LoopVerdict(ScriptPlace(ScriptStage.LOOP, 0).beyond, "left"))

    with_cheating_site(cheat)


@pytest.mark.parametrize("question", QUESTIONS, ids=lambda question: type(question).__name__)
def test_a_site_of_gossip_answers_no_question_for_a_server_or_of_a_false_adder(question):
    async def cheat(victim):
        with pytest.raises(P2pflError):
            await victim.ask(question)

    with_cheating_site(cheat)


@pytest.mark.parametrize("pretext", ["none", "restart", "lost shares"])
def test_a_site_gives_a_value_to_one_set_of_sites(pretext, monkeypatch, tmp_path):
    class Refused(Exception):
        pass

    async def again_without_one(self, members, fewest, masked=CallSum.masked):
        await masked(self, members, fewest)
        await asyncio.sleep(10)
        self._is_remade = pretext == "lost shares"
        with pytest.raises(AggregationAborted):
            await masked(self, members[1:], fewest)
        raise Refused(self.refusal)

    monkeypatch.setattr(CallSum, "masked", again_without_one)
    restarts = outage(tmp_path, *(f"{site},{change}" for change in ("5,0", "6,1") for site in range(4)))
    with pytest.raises(Refused, match="helped to reveal" if pretext == "none" else "other sites"):
        run(POOLING, STAR | CONSENT | (restarts if pretext == "restart" else {}))


def test_a_masked_site_gives_no_plain_value(monkeypatch):
    monkeypatch.setattr(CallSum, "masked", lambda self, members, fewest: self.plain(members))
    with pytest.raises(TooFewMembers, match="only to a masked sum"):
        run(POOLING, STAR)


def test_a_server_cannot_have_the_values_rounded(monkeypatch):
    def as_integer(self, members, fewest, masked=CallSum.masked):
        self._blank = replace(self._blank, call=self._blank.call.with_layout(FlatTree.of(0).layout))
        return masked(self, members, fewest)

    monkeypatch.setattr(CallSum, "masked", as_integer)
    with pytest.raises(TooFewMembers, match="narrower types"):
        run(POOLING, STAR)
