from dataclasses import replace

import pytest

from p2pfl.algorithms.personal.baselines import LOCAL, LocalSettings
from p2pfl.algorithms.personal.ditto import DITTO, DittoSettings
from p2pfl.algorithms.personal.fedper import FEDPER, LGFEDAVG, FedPerSettings, LgFedAvgSettings
from p2pfl.algorithms.personal.fedproto import FEDPROTO, FedProtoSettings
from p2pfl.algorithms.personal.fedrep import FEDREP, FedRepSettings
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.algorithms.server.hierarchical import HIERARCHICAL, HierarchicalSettings
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.specs import TrainSpec
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.families import build
from tests.rounds.by_hand import LR, WHOLE, descend, is_close, mask_of, small
from tests.rounds.kit import Played

pytestmark = pytest.mark.slow


def test_the_global_model_is_tuned_for_each_client_and_knows_nothing_of_it():
    settings = FedAvgSettings(rounds=2, evaluate="both")
    plain = small(FEDAVG, settings).play()
    found = small(FEDAVG, replace(settings, finetune_epochs=3)).play()
    assert found.params[0].equal(plain.params[0])
    for seat, shard in found.shards.items():
        assert is_close(found.params[seat], descend(found.model, plain.params[0], shard, 3))
    assert found.metric("client_loss")[-1] < found.metric("loss")[-1]
    assert found.metric("loss") == plain.metric("loss")


def test_a_learning_rate_of_its_own():
    found = small(FEDAVG, FedAvgSettings(rounds=1, finetune_epochs=2, finetune_lr=2 * LR)).play()
    for seat, shard in found.shards.items():
        assert is_close(found.params[seat], descend(found.model, found.params[0], shard, 2, 2.0))


def test_any_course_can_be_tuned():
    settings = DittoSettings(rounds=2)
    own = small(DITTO, settings).play()
    found = small(DITTO, replace(settings, finetune_epochs=2)).play()
    for seat, shard in found.shards.items():
        assert is_close(found.params[seat], descend(found.model, own.params[seat], shard, 2))


def test_clients_below_an_edge_are_tuned():
    topology = build("hierarchy", 7)
    settings = HierarchicalSettings(rounds=1, finetune_epochs=2, evaluate="clients")
    found, plain = (
        Played(HIERARCHICAL, each, topology, train=WHOLE).play()
        for each in (settings, replace(settings, finetune_epochs=0))
    )
    assert found.params[0].equal(plain.params[0])
    assert found.metric("client_loss")[-1] < plain.metric("client_loss")[-1]


@pytest.mark.parametrize(
    ("course", "settings"),
    [
        (FEDPER, FedPerSettings()),
        (FEDREP, FedRepSettings()),
        (LGFEDAVG, LgFedAvgSettings()),
        (FEDPROTO, FedProtoSettings()),
        (LOCAL, LocalSettings()),
    ],
    ids=lambda given: getattr(given, "name", ""),
)
@pytest.mark.parametrize("epochs", [0, 2])
def test_a_client_that_never_trains_tunes_the_initial_values_in_the_servers_model(course, settings, epochs):
    """Fine-tuning, where it is set, comes on top, as for all other clients."""
    played = small(course, replace(settings, rounds=2, evaluate="clients", unseen=0.34, finetune_epochs=epochs)).play()
    (server,) = played.world.seats[0].roles
    (newcomer,) = server._clients.unseen
    tuned = descend(played.model, played.params[0], played.shards[newcomer], 5 + epochs)
    assert is_close(played.params[newcomer], tuned)
    expected = evaluate(played.params[newcomer], played.model, played.shards[newcomer])
    assert played.metric("unseen_accuracy")[-1] == expected.accuracy


def test_settings():
    assert FedAvgSettings().finetuning(TrainSpec()) is None
    with pytest.raises(ConfigError, match=r"course.finetune_epochs is -1; it must not be negative"):
        FedAvgSettings(finetune_epochs=-1)


def test_tensors_that_are_reset_are_drawn_anew_and_trained_alone():
    settings = FedAvgSettings(rounds=2, finetune_epochs=3, finetune_reset=("3.*",))
    drawn = small(FEDAVG, replace(settings, finetune_lr=1e-30)).play()
    found = small(FEDAVG, settings).play()
    head, common, start = mask_of(found.model, "3"), found.params[0], drawn.params[1]
    assert common.equal(small(FEDAVG, FedAvgSettings(rounds=2)).play().params[0])
    for other in (common, found.model.initial):
        assert (start != other)[head == 1].all()
    assert start[head == 1].abs().max() <= 6**-0.5  # the range of nn.Linear with six inputs
    for seat, shard in found.shards.items():
        assert found.params[seat][head == 0].equal(common[head == 0])
        assert is_close(found.params[seat], descend(found.model, start, shard, 3, head))


@pytest.mark.smoke
def test_a_pattern_that_resets_nothing_is_refused():
    with pytest.raises(ConfigError, match=r"course\.finetune_reset has 'head"):
        prepare(from_mapping({"course": {"name": "fedavg", "finetune_epochs": 1, "finetune_reset": ["3.*", "head.*"]}}))
