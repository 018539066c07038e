import numpy as np
import pytest
import torch

from p2pfl.algorithms.personal.fts import FTS, DrawRelay, FtsSettings, ThompsonTraining, arm_features, posterior_draw
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.strategy import SingleUpdate
from tests.rounds.by_hand import gradient, is_close, local_of, small

pytestmark = pytest.mark.slow
RATES = (0.001, 0.01, 0.1, 0.5)


def test_draws_have_the_posterior_of_the_paper():
    rng = np.random.default_rng(0)
    features, gains = rng.normal(size=(3, 4)) / 4, np.array([-1.0, 0.0, 1.0]) * 1.5**0.5
    drawn = np.array([posterior_draw(features, 5 + 2 * gains, rng) for _ in range(4000)])
    inverse = np.linalg.inv(features.T @ features + 0.01 * np.eye(4))
    assert drawn.mean(0) == pytest.approx(inverse @ features.T @ gains, abs=0.05)
    assert np.cov(drawn.T) == pytest.approx(0.01 * inverse, abs=0.05)


def test_features_approximate_a_gaussian_kernel_over_the_order_of_the_values():
    settings = FtsSettings(over={"lr": (1.0, 0.001, 0.01, 0.1)})
    kernel = np.mean([(rows := arm_features(settings, seed)) @ rows[1] for seed in range(50)], axis=0)
    assert kernel == pytest.approx(np.exp(-((np.array([3, 0, 1, 2]) / 3 / 0.3) ** 2) / 2), abs=0.04)


def test_a_client_tries_each_arm_and_ends_with_the_best_model():
    played = small(FTS, FtsSettings(rounds=4, alone=1, over={"lr": RATES})).play()
    for seat, shard in played.shards.items():
        models = []
        for rate in RATES:
            models.append(played.model.initial)
            for _ in range(2):
                models[-1] = models[-1] - rate * gradient(played.model, models[-1], shard)
        assert sorted(arm for arm, _ in local_of(played, seat).trials) == [0, 1, 2, 3]
        assert is_close(played.params[seat], min(models, key=lambda each: evaluate(each, played.model, shard).loss))


@pytest.mark.smoke
def test_the_first_trial_after_the_sharing_follows_the_draw_of_the_next_client():
    settings = FtsSettings(rounds=3, alone=2, over={"lr": tuple(0.001 * 1.5**n for n in range(15))})
    played = small(FTS, settings).play()
    draws = played.world.seats[0].roles[0].state()["central.draws"].double().numpy()
    for seat in (1, 2, 3):
        *before, (arm, _) = local_of(played, seat).trials
        scores = arm_features(settings, 0) @ draws[seat % 3]
        scores[[tried for tried, _ in before]] = -np.inf
        assert arm == scores.argmax()
    again = ThompsonTraining(None, None, (), 2)
    again.resume(local_of(played, 1).state())
    assert again.trials == local_of(played, 1).trials


@pytest.mark.smoke
def test_each_other_draw_is_offered_once_even_after_a_restart():
    model = small(FTS, FtsSettings()).model
    parts, offers = Payload(model, params=1, draw=100), []
    state = {}
    for round in range(4):
        relay = DrawRelay(parts, Payload(model))
        relay.resume(state)
        offers.append(relay.broadcast_to(model.initial, 2, round)[-1].item())
        updates = {seat: SingleUpdate(torch.full((101,), float(seat + 10 * round)), 1) for seat in (1, 2, 3)}
        relay.absorb_each(model.initial, updates, round)
        state = relay.state()
    assert offers == [0, 3, 1, 0]
