import math
from dataclasses import replace

import pytest
import torch
from torch.nn import functional

from p2pfl.algorithms.personal.fedem import FEDEM, FedEmSettings, Weighing, mixture
from p2pfl.algorithms.personal.ifca import beginnings
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.data.dataset import Dataset, Shard
from p2pfl.data.specs import PartitionSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.sim.loop import run_virtual
from p2pfl.topology.families import build
from tests.rounds.by_hand import LR, is_close, local_of, served, small
from tests.rounds.kit import Played, fit
from tests.sweeps import sweep

pytestmark = pytest.mark.slow
COUNT, ROUNDS = 3, 3


def log_probabilities(model, params, shard):
    """Of each example's own class, and its gradient by `params` as a function of weights of the examples."""
    x, y = shard.dataset.batch(shard.indices)
    with model.using(params.clone(), training=True) as tensors:
        logs = functional.log_softmax(model.module(x), 1).gather(1, y[:, None])[:, 0]

        def slope(weights):
            found = torch.zeros_like(params)
            gradients = torch.autograd.grad((weights * logs).mean(), tensors, retain_graph=True)
            for view, g in zip(model.layout.views(found), gradients, strict=False):
                view.copy_(g)
            return found

        return logs.detach(), slope


def responsibilities(model, components, pi, shard):
    """(count, examples), and the slopes."""
    logs, slopes = zip(*(log_probabilities(model, each, shard) for each in components), strict=True)
    joint = torch.stack(logs).exp() * pi[:, None]
    return joint / joint.sum(0), slopes


def test_it_is_the_algorithm_of_the_paper():
    """By responsibilities example by example; two steps of all examples in a round."""
    played = small(FEDEM, FedEmSettings(rounds=ROUNDS, components=COUNT)).play()
    model, seats = played.model, list(played.shards)
    components = beginnings(played.learner(0), COUNT)
    pi = dict.fromkeys(seats, torch.full((COUNT,), 1 / COUNT))
    for _ in range(ROUNDS):
        ends = []
        for seat, shard in played.shards.items():
            pi[seat] = responsibilities(model, components, pi[seat], shard)[0].mean(1)
            mine = components
            for _ in range(2):
                q, slopes = responsibilities(model, mine, pi[seat], shard)
                mine = torch.stack([m + LR * slope(each) for m, slope, each in zip(mine, slopes, q, strict=True)])
            ends.append(mine)
        components = torch.stack(ends).mean(0)
    (server,) = played.world.seats[0].roles
    assert is_close(server.state()["central.components"], components)
    assert is_close(played.params[0], components[0])
    for seat, shard in played.shards.items():
        assert is_close(local_of(played, seat).state()["weights"], pi[seat])
        last = responsibilities(model, components, pi[seat], shard)[0].mean(1)
        assert is_close(played.params[seat], components[last.argmax()])
        found = run_virtual(local_of(played, seat).evaluate(played.learner(seat), components.flatten(), shard))
        mixed = mixture(model, COUNT)
        expected = evaluate(mixed.pack(components, last), mixed.model, shard)
        assert found.own["mixture_accuracy"] == expected.accuracy
        assert found.own["mixture_loss"] == pytest.approx(expected.loss, rel=1e-4)
        assert found.loss == pytest.approx(evaluate(played.params[seat], model, shard).loss, rel=1e-4)


def of_two_kinds(seed, clients=8, numbers=10):
    """Examples of two linear classifiers, of which each client has shares of its own: 30 to train on, 100 to test."""
    torch.manual_seed(seed)
    truth, rows = torch.randn(2, numbers), 130
    shares = torch.distributions.Dirichlet(torch.tensor([0.2, 0.2])).sample((clients,))
    kinds = torch.cat([torch.multinomial(share, rows, replacement=True) for share in shares])
    x, numbered = torch.randn(len(kinds), numbers), torch.arange(len(kinds))
    y, trains = ((x * truth[kinds]).sum(1) > 0).long(), numbered % rows < 30
    names = tuple(map(str, range(clients)))
    return Dataset("kinds", x, y, ("no", "yes"), numbered[trains], numbered[~trains], numbered // rows, names)


@pytest.mark.parametrize("seed", sweep(range(4), [0]))
def test_where_clients_have_mixtures_it_serves_them_better_than_one_model_for_all_and_than_alone(seed):
    """Under the paper's assumption: what clients hold differs in how much there is of each of a few distributions."""
    data = of_two_kinds(seed)
    given = {"data": data, "split": PartitionSpec("natural"), "topology": build("star", 9), "seed": seed}
    passes, train = 15, TrainSpec(lr=1.0, batch_size=10)
    one = Played(FEDAVG, FedAvgSettings(rounds=passes, evaluate="none"), train=train, **given).play()
    mixed = Played(FEDEM, FedEmSettings(rounds=passes, components=2), train=replace(train, lr=3.0), **given).play()
    components = mixed.world.seats[0].roles[0].state()["central.components"].flatten()
    found = []
    for seat, shard in one.shards.items():
        group = data.groups[shard.indices[0]]
        unseen = Shard(data, data.test_indices[data.groups[data.test_indices] == group])
        alone = fit(one.model.initial, one.model, shard, replace(train, epochs=passes), seed).params
        served = run_virtual(local_of(mixed, seat).evaluate(mixed.learner(seat), components, unseen))
        others = [evaluate(params, one.model, unseen).accuracy for params in (one.params[0], alone)]
        found.append([served.own["mixture_accuracy"], *others])
    own, common, alone = torch.tensor(found).mean(0).tolist()
    assert own > max(common, alone) + 0.03


def test_the_weights_survive_and_who_has_never_trained_begins_with_equal_ones():
    played = small(FEDEM, FedEmSettings(rounds=2, components=COUNT)).play()
    half, other, learner = local_of(played, 1), Weighing(mixture(played.model, COUNT)), played.learner(1)
    components = played.world.seats[0].roles[0].state()["central.components"]
    assert other.state()["weights"].tolist() == pytest.approx([1 / COUNT] * COUNT)
    assert not torch.equal(half.state()["weights"], other.state()["weights"])
    other.resume(half.state())
    assert torch.equal(served(other, learner, components.flatten()), played.params[1])


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("stored", "expected"),
    [([1.0, 1e-44, 0.0], [1.0, 0.0, 0.0]), ([math.nan] * COUNT, [1 / COUNT] * COUNT)],
    ids=["tiny", "lost"],
)
def test_a_component_that_a_client_has_no_use_for_does_not_cost_it_its_update(stored, expected):
    """The logarithm of such a weight has no finite slope, and earlier releases stored what came of that."""
    played = small(FEDEM, FedEmSettings(components=COUNT))
    half, learner = Weighing(mixture(played.model, COUNT)), played.learner(1)
    half.resume({"weights": torch.tensor(stored)})
    assert half.state()["weights"].tolist() == pytest.approx(expected)
    components = beginnings(learner, COUNT)
    components[1:, -1] -= 200  # of the last class these say that it cannot be, and so they are wrong for good
    components[1:, -2] += 200
    for round in range(3):
        trained = run_virtual(half.train(learner, components.flatten(), round))
        assert trained.vector.isfinite().all()
        assert half.state()["weights"].min() > 0


def test_settings():
    with pytest.raises(ConfigError, match=r"course.components is 0; it must be at least 1"):
        FedEmSettings(components=0)
