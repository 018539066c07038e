"""With a server, a script has the peers' rule for repeated sums: each training enters one sum, and nothing else."""

import asyncio

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import AggregationAborted
from p2pfl.rounds.secure.masked_client import SecretTrainer
from p2pfl.sums.masked.leader import MaskedSum
from p2pfl.sums.masked.messages import Reveal
from tests.script.course_backend.test_courses import STAR, run
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
PRETRAINED = np.linspace(1, 2, 50, dtype=np.float32)


def training(run_name="first", step=0.25, rounds=3, policy=None):
    """Makes the same change in each round, as the absolute error does. Gives each round's start, and `counted`."""
    seen = []
    with p2pfl.Group(run=run_name, policy=policy) as group:
        for round in group.rounds(w := PRETRAINED.copy(), rounds):
            start = w.copy()
            w += step * (1 + group.index)
            round.average()
            seen.append((start, round.counted))
    return seen


def test_a_second_run_starts_from_the_scripts_own_weights(tmp_path, caplog):
    def twice():
        return training("first", rounds=1), training("second", rounds=1)

    for first, second in run(twice, STAR, folder=tmp_path).results:
        np.testing.assert_array_equal(first[0][0], PRETRAINED)
        np.testing.assert_array_equal(second[0][0], PRETRAINED)
    assert not caplog.messages
    assert {each.relative_to(tmp_path).parts[1:] for each in tmp_path.rglob("*.sums")} == {("state", "courses.sums")}


@pytest.mark.parametrize("step", [0.25, 0.0], ids=["the same change", "the same model"])
def test_a_training_that_repeats_itself_is_in_every_mean(step):
    for seen in run(lambda: training(step=step), STAR).results:
        assert [is_counted for _, is_counted in seen] == [True] * 3
        np.testing.assert_allclose([start for start, _ in seen], PRETRAINED + 2.5 * step * np.c_[:3], rtol=1e-6)


def test_a_training_enters_one_sum_also_after_a_restart(monkeypatch, tmp_path):
    """The server dies with the shares in hand, and asks for the same round again."""
    revealed = []

    async def noting(self, request, peer, reveal=SecretTrainer.reveal):
        seeds = await reveal(self, request, peer)
        revealed.append((peer.node.id, self._pledge.digest))
        return seeds

    async def hanging(self, recover=MaskedSum.recover_masks):
        await recover(self)
        if len(revealed) == 4:
            await asyncio.Future()

    monkeypatch.setattr(SecretTrainer, "reveal", Reveal.handler(noting))
    monkeypatch.setattr(MaskedSum, "recover_masks", hanging)
    results = run(lambda: training(rounds=1), STAR | outage(tmp_path, "server,20,0", "server,25,1")).results
    changes = [(site, name.rpartition("/")[2]) for site, name in revealed]
    assert len(changes) == len(set(changes)) == 8
    for index, (lost, repeated) in enumerate(results):
        np.testing.assert_array_equal(lost[0], PRETRAINED)
        np.testing.assert_array_equal(repeated[0], PRETRAINED + np.float32(0.25 * (1 + index)))
        assert not lost[1] and repeated[1]


def test_with_all_sites_a_lost_round_begins_at_the_global_model(monkeypatch):
    losses = [AggregationAborted("too few shares have come")]

    async def losing(self, recover=MaskedSum.recover_masks):
        await recover(self)
        if losses:
            raise losses.pop()

    monkeypatch.setattr(MaskedSum, "recover_masks", losing)
    for lost, repeated in run(lambda: training(rounds=1, policy=p2pfl.Policy(require="all-sites")), STAR).results:
        assert not lost[1] and repeated[1]
        np.testing.assert_array_equal(repeated[0], PRETRAINED)
