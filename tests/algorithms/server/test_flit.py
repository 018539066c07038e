from dataclasses import replace

import pytest
import torch
from torch.nn import functional

from p2pfl.algorithms.server.flit import FLIT, FlitSettings, FocusedTask
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.backends import fit_one
from p2pfl.learn.training.batches import step_rows
from p2pfl.learn.training.progress import Checkpoints
from p2pfl.learn.training.train import Fit
from p2pfl.rounds.learner import seed_of
from tests.rounds.by_hand import small

TRAIN = TrainSpec(steps=3, lr=0.3, batch_size=8)
LOGISTIC = {"model_spec": ModelSpec("logistic"), "train": TRAIN}


def logits(w, x):
    return x @ w[:640].view(10, 64).T + w[640:]


def unsteadiness(w, x, seed):
    said = logits(w, x).softmax(1).detach()
    start = torch.randn(x.shape, generator=torch.Generator().manual_seed(seed))
    start = (start / start.norm(dim=1, keepdim=True)).requires_grad_()
    functional.cross_entropy(logits(w.detach(), x + 0.001 * start), said, reduction="sum").backward()
    worst = start.grad / start.grad.norm(dim=1, keepdim=True)
    return functional.cross_entropy(logits(w, x + 2.5 * worst), said, reduction="none")


def by_hand(received, shard, seed, settings):
    w, omega = received, None
    for rows, step_seed in step_rows(shard, TRAIN, seed):
        w = w.detach().requires_grad_()
        x, y = shard.dataset.x[rows].flatten(1), shard.dataset.y[rows]
        loss, before = (functional.cross_entropy(logits(each, x), y, reduction="none") for each in (w, received))
        phi = loss + settings.against_received * (loss - before).relu()
        if settings.vat:
            v, before = (unsteadiness(each, x, step_seed) for each in (w, received))
            phi, loss = phi + settings.vat * (v + settings.against_received * (v - before).relu()), loss + v
        omega = phi.mean().item() if omega is None else 0.8 * omega + 0.2 * phi.mean().item()
        ((1 - (-phi / omega).exp() + 1e-7) ** settings.focus * loss).mean().backward()
        w = (w - TRAIN.lr * w.grad).detach()
    return w


@pytest.mark.slow
@pytest.mark.parametrize(
    "variant",
    [{}, {"vat": 0.5}, {"vat": 0.5, "focus": 0.0}, {"against_received": False, "focus": 2.0}],
    ids=["FLIT", "FLIT+", "FedVAT", "FedFocal"],
)
def test_it_is_the_algorithm_of_the_paper(variant):
    settings = FlitSettings(rounds=2, **variant)
    played = small(FLIT, settings, **LOGISTIC).play()
    w = played.model.initial
    for round in range(2):
        seeds = {seat: seed_of(played.seed, "fit", round, seat) for seat in played.shards}
        w = torch.stack([by_hand(w, shard, seeds[seat], settings) for seat, shard in played.shards.items()]).mean(0)
    assert not played.missing and torch.allclose(played.params[0], w, atol=2e-4 if settings.vat else 1e-6)


@pytest.mark.slow
def test_a_training_that_continues_from_a_checkpoint_has_its_omega(tmp_path):
    class Crashing(FocusedTask):
        steps = 0

        def loss(self, outputs, batch):
            self.steps += 1
            assert self.steps < 3, "the crash"
            return super().loss(outputs, batch)

    settings = FlitSettings(vat=0.5)
    played = small(FLIT, settings, **LOGISTIC)
    model, saving = played.model, Checkpoints(str(tmp_path), 0.0)
    work = Fit(model.initial, model, played.shards[1], replace(TRAIN, steps=4), 1)
    whole = fit_one(replace(work, task=FocusedTask(model, model.initial, settings)))
    with pytest.raises(AssertionError, match="the crash"):
        fit_one(replace(work, task=Crashing(model, model.initial, settings), checkpoints=saving))
    rest = fit_one(replace(work, task=Crashing(model, model.initial, settings), checkpoints=saving))
    assert torch.equal(rest.params, whole.params)


def test_only_the_training_pass_moves_running_statistics():
    played = small(FLIT, FlitSettings(), model_spec=ModelSpec("tests.rounds.kit:Normalised"))
    model, size = played.model, played.model.layout.trainable_numel
    work, received = Fit(model.initial, model, played.shards[1], TRAIN, 1), model.initial.clone()
    focused = fit_one(replace(work, task=FocusedTask(model, received, FlitSettings(vat=0.5))))
    assert torch.allclose(focused.params[size:], fit_one(work).params[size:]) and torch.equal(received, model.initial)


def test_adversarial_training_needs_a_loss_that_it_knows():
    played = small(FLIT, FlitSettings(vat=0.5), model_spec=ModelSpec("logistic", loss="torch.nn.functional:nll_loss"))
    with pytest.raises(ConfigError, match=r"course\.vat"):
        played.roles(1, played.compute)
