import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.data.specs import PartitionSpec
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.batches import batches
from p2pfl.rounds.batchwise import by_batch, step_on_a_batch
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.server.settings import FedAvgSettings
from tests.rounds.by_hand import small


@pytest.mark.slow
@pytest.mark.parametrize(
    "train",
    [TrainSpec(epochs=2, batch_size=7), TrainSpec(steps=9, batch_size=7), TrainSpec(batch_size=7, drop_last=True)],
    ids=["epochs", "steps", "drop_last"],
)
@pytest.mark.parametrize("shift", ["none", "noise"])
def test_the_batches_are_those_of_training(train, shift):
    split = PartitionSpec(shift=shift, shift_strength=0.5 if shift == "noise" else 0.0)
    learner = small(FEDAVG, FedAvgSettings(), train=train, split=split).learner(2)
    expected = list(batches(learner.shard, train, seed_of(learner.seed, "fit", 3, 2)))
    found = [batch.shard for batch in by_batch(learner, 3)]
    assert len(found) == len(expected)
    for shard, (x, y) in zip(found, expected, strict=True):
        of_shard = shard.dataset.batch(shard.indices)
        assert torch.equal(of_shard[0], x) and torch.equal(of_shard[1], y)


async def test_a_step_on_a_batch_is_of_all_of_it():
    learner = small(FEDAVG, FedAvgSettings(), train=TrainSpec(lr=0.3, batch_size=7, drop_last=True)).learner(1)
    batch = next(by_batch(learner, 0))
    found = await batch.fit(learner.model.initial, 0, train=step_on_a_batch(learner.train))
    assert (found.steps, found.num_examples) == (1, 7)
