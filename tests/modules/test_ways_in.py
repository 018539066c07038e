"""Each wrapper in each way in, beside a site with the bare model. Both have the same data, so both must end with the
weights of plain training. A course that runs the module itself is compared with the bare one's.
"""

from concurrent.futures import ThreadPoolExecutor
from functools import cache

import lightning
import pytest
import torch
import transformers
from torch import nn
from torch.utils.data import DataLoader

import p2pfl
from p2pfl.integrations import lightning as for_lightning
from p2pfl.integrations import transformers as for_transformers
from tests.end_to_end.process import free_port
from tests.integrations import test_callbacks
from tests.modules.wrappers import WRAPPERS
from tests.script.course_backend.stars import star

pytestmark = [
    pytest.mark.slow,
    *test_callbacks.pytestmark,
    pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor"),  # within torch.compile
]

ROUNDS, RATE = 2, 0.1
ROWS = torch.linspace(-1, 1, 8 * 64).reshape(8, 64).sin()


def network(wrapper="bare"):
    """Returns the bare module, and the wrapped one with the same tensors."""
    with torch.random.fork_rng([]):
        torch.manual_seed(0)
        model = nn.Sequential(nn.Flatten(), nn.Linear(64, 4), nn.BatchNorm1d(4), nn.Linear(4, 10))
    model[1].bias.requires_grad_(False)
    return model, WRAPPERS[wrapper](model)


def wrapped_network(wrapper):
    return network(wrapper)[1]


def loss_of(model, rows):
    return (model(rows) - 1).square().mean()


def train(model):
    optimizer = torch.optim.SGD(model.parameters(), RATE)
    optimizer.zero_grad()
    loss_of(model, ROWS).backward()
    optimizer.step()


def in_rounds(model, given, folder):
    with given as group:
        for each in group.rounds(model, ROUNDS):
            train(model)
            each.average()
            assert len(group.contributors) == 2


def in_transformers(model, given, folder):
    class Whole(nn.Module):
        def forward(self, rows):
            return {"loss": loss_of(self.net, rows)}

    whole = Whole()
    whole.net = model
    arguments = transformers.TrainingArguments(
        folder, num_train_epochs=ROUNDS, optim="sgd", learning_rate=RATE, lr_scheduler_type="constant",
        max_grad_norm=0, save_strategy="no", use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    callback = for_transformers.FederatedCallback(given, model=model)
    transformers.Trainer(whole, arguments, train_dataset=[{"rows": row} for row in ROWS], callbacks=[callback]).train()


def in_lightning(model, given, folder):
    class Whole(lightning.LightningModule):
        def training_step(self, rows):
            return loss_of(self.net, rows)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), RATE)

    whole = Whole()
    whole.net = model
    callback = for_lightning.FederatedCallback(given, model=model)
    trainer = lightning.Trainer(max_epochs=ROUNDS, callbacks=[callback], barebones=True, accelerator="cpu")
    trainer.fit(whole, DataLoader(ROWS, len(ROWS)))


@cache
def simulated(wrapper):
    model = {"name": f"{__name__}:wrapped_network", "parameters": {"wrapper": wrapper}}
    course = {"course": {"name": "fedavg", "rounds": ROUNDS}, "topology": {"n": 3}, "model": model}
    setup = p2pfl.prepare(p2pfl.from_mapping({**course, "data": {"source": "digits", "subsample": 0.1}}))
    layout = setup.model.layout
    return dict(zip(layout.schema, layout.views(p2pfl.simulate(setup).params), strict=True))


WAYS = {"rounds": in_rounds, "star": in_rounds, "transformers": in_transformers, "lightning": in_lightning}


@pytest.mark.pairings
@pytest.mark.slow
@pytest.mark.parametrize("wrapper", [name for name in WRAPPERS if name != "bare"])
@pytest.mark.parametrize("way", [*WAYS, "course"])
def test_a_wrapped_model_is_trained_as_the_bare_one(way, wrapper, tmp_path):
    if way == "course":
        torch.testing.assert_close(simulated(wrapper), simulated("bare"))
        return
    (expected, _), (other, _), (own, wrapped) = network(), network(), network(wrapper)
    for _ in range(ROUNDS):
        train(expected)
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(2)]
    groups = star(tmp_path, 2) if way == "star" else [p2pfl.Group(peers=hosts, listen=at, masked=False) for at in hosts]
    with ThreadPoolExecutor(1) as pool:
        beside = pool.submit(in_rounds, other, groups[0], tmp_path)
        WAYS[way](wrapped, groups[1], tmp_path)
        beside.result()
    for model in (other, own):
        torch.testing.assert_close(
            [*model.parameters(), *model.buffers()], [*expected.parameters(), *expected.buffers()]
        )
