from random import Random

import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.algorithms.server.pfedhpo import PFEDHPO, PFedHpoSettings, PolicyLearning, data_features
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.rounds.payload import Payload
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import SingleUpdate
from tests.benchmarks.tuning import two_halves
from tests.rounds.by_hand import LR, is_close, small

pytestmark = pytest.mark.slow


@pytest.mark.smoke
def test_with_one_arm_the_last_quarter_is_federated_averaging_from_the_start():
    tuned = small(PFEDHPO, PFedHpoSettings(rounds=8, over={"lr": (LR,)})).play()
    assert is_close(tuned.params[0], small(FEDAVG, FedAvgSettings(rounds=2)).play().params[0])


def test_features_tell_the_halves_apart(tmp_path):
    shards = prepare(two_halves(tmp_path, 0, name="pfedhpo")).shards
    first, second, third = (data_features(shards[seat], 0) for seat in (1, 2, 3))
    assert 2 * (first - third).norm() < (first - second).norm()


def test_each_kind_of_client_gets_its_arm_and_restarts_change_nothing():
    model = small(PFEDHPO, PFedHpoSettings()).model
    down, up = Payload(model, theta=3, describe=1), Payload(model, tried=3, gain=1, features=32)

    def search(*, restarts):
        half, draw = PolicyLearning(down, up, range(1, 30), 0), Random(0)
        for round in range(30):
            updates = {}
            for seat in range(1, 9):
                (arm,) = draw.choices(range(3), half.theta(seat).tolist())
                gain, features = torch.tensor(0.5 * (arm == 2 * (seat % 2))), torch.full((32,), float(seat % 2))
                vector = up.join(params=model.initial, tried=torch.eye(3)[arm], gain=gain, features=features)
                updates[seat] = SingleUpdate(vector, 1)
            half.absorb_each(model.initial, updates, round)
            if restarts:
                state, half = half.state(), PolicyLearning(down, up, range(1, 30), 0)
                half.resume(state)
        return half

    half = search(restarts=False)
    last = [down.split(half.broadcast_to(model.initial, seat, 30))["theta"].tolist() for seat in (1, 2)]
    assert last == [[0, 0, 1], [1, 0, 0]]
    assert torch.equal(half.theta(1), search(restarts=True).theta(1))


@pytest.mark.parametrize("name", ["pfedhpo", "fts"])
def test_trials_need_a_constant_schedule(name):
    with pytest.raises(ConfigError, match=r"train\.schedule"):
        prepare(from_mapping({"course": {"name": name}, "train": {"schedule": "cosine"}}))
