import copy

import pytest
import torch
from torch import nn
from torch.nn import functional

from p2pfl.compute.job import OutputsJob
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.outputs import evaluated_batches, outputs_for
from p2pfl.learn.model import Model
from p2pfl.learn.prototypes import LinearHead, PulledTask, class_sums

DATA = load_dataset(DataSpec(subsample=0.05), 0)
X, Y = DATA.batch(DATA.train_indices[:12])


def normalised(*, bias: bool = True) -> Model:
    body = nn.Sequential(nn.Conv2d(1, 2, 5), nn.BatchNorm2d(2), nn.ReLU(), nn.Flatten())
    return Model.of(nn.Sequential(body, nn.Linear(32, 10, bias=bias)), functional.cross_entropy, X, Y)


def test_the_new_last_layer_predicts_the_nearest_known_prototype() -> None:
    model = normalised()
    head = LinearHead.of(model)
    assert (head.classes, head.width) == (10, 32)
    features = outputs_for(model.initial, model, DATA.train, head.name).features
    prototypes, known = features[:10], (torch.arange(10) % 2).float()
    logits = outputs_for(head.nearest(model, model.initial, prototypes, known), model, DATA.train).values
    assert logits.argmax(1).equal(2 * torch.cdist(features, prototypes[1::2]).argmin(1) + 1)
    with pytest.raises(ConfigError, match=r"course\.predict"):
        head.nearest(without := normalised(bias=False), without.initial, prototypes, known)


@pytest.mark.parametrize(("count", "least"), [(7, 1), (513, 1), (513, 2), (1100, 1)])
def test_sums_are_by_class(count: int, least: int) -> None:
    features, labels = torch.rand(count, 4), torch.arange(count) % 3
    expected = torch.zeros(5, 4).index_add_(0, labels, features) / count
    torch.testing.assert_close(class_sums(features, labels, 5, least), expected)


def test_outputs_as_in_training_leave_the_statistics_as_they_are() -> None:
    model = normalised()
    params = model.initial.clone()
    found = OutputsJob(params, model, DATA.train, "1", seed=3)()
    assert params.equal(model.initial)
    assert found.targets.sort().values.equal(DATA.train.labels.sort().values)
    assert not torch.allclose(found.features.sum(0), outputs_for(params, model, DATA.train, "1").features.sum(0))


@pytest.mark.parametrize(
    ("module", "loss"),
    [(nn.Sequential(nn.Flatten(), nn.Linear(64, 10)), nn.MultiMarginLoss()),
     (nn.Sequential(nn.Flatten(), nn.Linear(64, 10), nn.LayerNorm(10)), functional.cross_entropy)],
)  # fmt: skip
def test_what_has_no_prototypes(module: nn.Module, loss) -> None:
    with pytest.raises(ConfigError, match=r"prototypes need .*linear layer"):
        LinearHead.of(Model.of(module, loss, X, Y))


def test_a_copy_of_the_module_that_runs_meanwhile_gives_no_features() -> None:
    """Another thread copies and runs the module, with its hooks, to choose a tier."""
    model = normalised()
    expected = outputs_for(model.initial, model, DATA.train, "1").features

    def run_a_copy(module, inputs, outputs) -> None:
        copy.deepcopy(module[1])(torch.zeros(3, 32))

    model.module.register_forward_hook(run_a_copy)
    assert outputs_for(model.initial, model, DATA.train, "1").features.equal(expected)
    task = PulledTask(model.task, LinearHead.of(normalised()), torch.zeros(10, 32), torch.ones(10), 1.0)
    batch = next(iter(evaluated_batches(model, DATA.train)))
    assert len(task.outputs(model.module, batch)[1]) == len(batch.targets)
