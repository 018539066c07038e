"""A new leader finishes the sum that the last one had begun to reveal."""

import asyncio

import pytest

from p2pfl.consensus.held_sums import FinishableSum
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.rounds.election.finishing import SumTakenOver
from p2pfl.rounds.secure.masked_server import ModelShifted
from p2pfl.sums.sliced import slicing
from tests.rounds.election.peers import peers
from tests.sweeps import full

pytestmark = pytest.mark.slow
MASKED = "secagg+consistency"


def dies_while_revealing(monkeypatch, run, reached):
    """In the last round, the first leader asks only so many others to reveal, and dies."""
    ask_to_reveal = FinishableSum._ask_to_reveal

    async def fatal(state, members):
        if state.node.seat or state.round != 1:
            await ask_to_reveal(state, members)
            return
        await ask_to_reveal(state, sorted(members)[: 1 + reached])
        asyncio.get_running_loop().call_soon(lambda: run.world.kill(0, for_good=True))
        await asyncio.Event().wait()

    monkeypatch.setattr(FinishableSum, "_ask_to_reveal", fatal)
    return run


@pytest.mark.parametrize(
    ("n", "reached", "privacy", "is_sliced"),
    [(4, 3, MASKED, False), full(4, 1, MASKED, True), (5, 4, "secagg", True), full(7, 1, MASKED, False)],
)
def test_the_model_is_the_same_as_if_the_leader_had_lived(monkeypatch, n, reached, privacy, is_sliced):
    if is_sliced:
        monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    undisturbed = peers(n=n, privacy=privacy, rounds=2).run()
    run = dies_while_revealing(monkeypatch, peers(n=n, privacy=privacy, rounds=2), reached).run()
    assert [event.round for event in run.told(SumTakenOver)] == [2]
    assert [event.participants for event in run.told(RoundEnded)] == [n, n]
    assert {run.model(seat) for seat in range(1, n)} == {undisturbed.model(1)}
    assert not run.told(ModelShifted) and not run.told(UpdateMissing)


@pytest.mark.smoke
def test_a_sum_that_no_other_member_has_begun_to_reveal_is_made_anew(monkeypatch):
    run = dies_while_revealing(monkeypatch, peers(n=4, privacy=MASKED, rounds=2), reached=0).run()
    assert [event.participants for event in run.told(RoundEnded)] == [4, 3]
    assert not run.told(SumTakenOver) and not run.told(ModelShifted)
