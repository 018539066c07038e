import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.algorithms.server.fedswa import FEDSWA, FedSwaSettings, RunningAverage
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.families import build
from tests.rounds.kit import Played
from tests.rounds.quadratics import apart, quadratics
from tests.sweeps import sweep


def averaged(rounds, **settings):
    return Played(FEDSWA, FedSwaSettings(rounds=rounds, evaluate="none", **settings), build("star", 4)).play()


@pytest.mark.slow
def test_the_result_is_the_mean_of_the_last_models_of_federated_averaging():
    models = {
        rounds: Played(FEDAVG, FedAvgSettings(rounds=rounds, evaluate="none"), build("star", 4)).play().params[0]
        for rounds in range(1, 7)
    }
    for held in averaged(6, swa_start=0.5).params:
        torch.testing.assert_close(held, (models[4] + models[5] + models[6]) / 3)
    torch.testing.assert_close(averaged(6, swa_start=0.5, swa_every=2).params[0], (models[4] + models[6]) / 2)
    assert torch.equal(averaged(3, swa_start=0.9).params[0], models[3]), "the average of one"


def test_the_average_is_exact_and_survives():
    settings = FedSwaSettings(rounds=8, swa_start=0.25, swa_every=2)
    server, params = RunningAverage(settings), torch.zeros(1)
    found, sent = [], []
    for round in range(8):
        other = RunningAverage(settings)
        other.resume(server.state())
        server = other
        sent.append(server.broadcast(params, round).item())
        params = server.absorb(params, torch.tensor([2.0**round]), 1.0, round)
        found.append(params.item())
    assert sent == [0, 1, 2, 4, 8, 16, 32, 64], "training goes on as if nothing were averaged"
    assert found == pytest.approx([1, 2, 4, 4, (4 + 16) / 2, (4 + 16) / 2, (4 + 16 + 64) / 3, (4 + 16 + 64) / 3])


@pytest.mark.parametrize("wrong", [{"swa_start": 1.0}, {"swa_start": -0.1}, {"swa_every": 0}, {"quorum": 0.0}])
def test_settings_that_make_no_sense(wrong):
    with pytest.raises(ConfigError, match=rf"course\.{next(iter(wrong))} is .*; it must"):
        FedSwaSettings(**wrong)


@pytest.mark.slow
@pytest.mark.parametrize("seed", sweep(range(3), [0]))
def test_where_steps_are_noisy_the_average_is_nearer_to_the_optimum_than_the_last_model(seed):
    """Steps of one example each keep a model at a distance, in another direction every few rounds."""
    wanted, train = torch.randn(2, 16, generator=torch.Generator().manual_seed(seed)), TrainSpec(lr=0.5, batch_size=1)
    noisy = {"counts": [20, 20], "noise": 1.0, "seed": seed}
    last = quadratics(FEDAVG, FedAvgSettings(rounds=40, evaluate="none"), train, wanted, **noisy)
    mean = quadratics(FEDSWA, FedSwaSettings(rounds=40, evaluate="none", swa_start=0.25), train, wanted, **noisy)
    points = last.shards[1].dataset
    optimum = (points.y / points.x).mean(0)
    assert apart(mean.params[0], optimum) < 0.5 * apart(last.params[0], optimum)
