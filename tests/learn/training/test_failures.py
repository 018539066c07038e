"""A backend or a device that fails is reported, and the failed attempt keeps no memory."""

import logging
import weakref
from collections.abc import Callable
from dataclasses import replace
from typing import NoReturn

import pytest
import torch
from torch import Tensor, nn

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ComputeError
from p2pfl.learn.model import LOSSES, Model
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training import backends, private
from p2pfl.learn.training.accelerator import Accelerator
from p2pfl.learn.training.backends import fit_all, fit_one
from p2pfl.learn.training.placement import fit_there
from p2pfl.learn.training.private import PrivateSteps
from p2pfl.learn.training.train import Fit, fit_plainly
from tests.learn.pretend_device import DEVICE

DATA = Dataset("d", torch.linspace(-1, 1, 72).view(12, 6), torch.arange(12) % 3, (), torch.arange(12), torch.arange(0))
BACKENDS = {"cohort": "together", "functional": "fit_functional"}


def jobs(count: int, tier: str = "auto", *, there: bool = True) -> list[Fit]:
    model = Model.of(nn.Linear(6, 3), LOSSES["cross_entropy"], *DATA.batch(torch.arange(3)))
    spec, accelerator = TrainSpec(steps=2, batch_size=4, tier=tier), Accelerator(DEVICE) if there else None
    return [Fit(model.initial, model, DATA.train, spec, seed, accelerator=accelerator) for seed in range(count)]


def broken(*_: object) -> NoReturn:
    raise NotImplementedError("no such kernel")


def hoarding(held: list[weakref.ref[Tensor]]) -> Callable[..., NoReturn]:
    """A computation that makes a tensor, and then runs out of memory."""

    def compute(*_: object) -> NoReturn:
        activations = torch.ones(3, device=DEVICE)
        held.append(weakref.ref(activations))
        raise torch.OutOfMemoryError("out of memory")

    return compute


def warnings_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.WARNING]


@pytest.mark.slow
@pytest.mark.parametrize("there", [False, True])
@pytest.mark.parametrize("tier", BACKENDS)
def test_a_broken_backend_is_reported_once(tier, there, monkeypatch, caplog):
    fits = jobs(3, tier, there=there)
    fit_all(fits)
    assert not warnings_of(caplog), "the backend works on this device"
    monkeypatch.setattr(backends, BACKENDS[tier], broken)
    for _ in range(2):
        for work, found in zip(fits, fit_all(fits), strict=True):
            assert torch.equal(found.params, fit_there(fit_plainly, work).params)
    (said,) = warnings_of(caplog)
    assert f"{tier} failed on {DEVICE if there else 'cpu'}" in said and "no such kernel" in said and "plain" in said


def test_a_backend_that_fails_only_for_groups_is_reported(monkeypatch, caplog):
    together = backends.together
    monkeypatch.setattr(backends, "together", lambda chain, fits: (broken if fits[1:] else together)(chain, fits))
    assert [found.steps for found in fit_all(jobs(2))] == [2, 2]
    (said,) = warnings_of(caplog)
    assert "no such kernel" in said and "plain" not in said


def test_the_fault_of_a_client_is_not_blamed_on_the_backend(caplog):
    good, other = jobs(2)
    found = fit_all([good, replace(other, shard=replace(DATA, y=DATA.y + 3).train)])
    assert [isinstance(each, Exception) for each in found] == [False, True]
    assert not warnings_of(caplog)


def test_the_plain_tier_has_the_memory_of_the_failed_backend(monkeypatch):
    held, alive = [], []
    monkeypatch.setattr(backends, "together", hoarding(held))
    monkeypatch.setattr(backends, "fit_plainly", lambda work: alive.append(held[0]()) or fit_plainly(work))
    assert fit_one(jobs(1)[0]).steps == 2
    assert alive == [None]


def test_a_second_attempt_has_the_memory_of_the_first():
    (work,), held, alive = jobs(1), [], []

    def full(there: Fit) -> NoReturn:
        held.append(weakref.ref(there.drift))
        raise torch.OutOfMemoryError("out of memory")

    work.accelerator.tidy = lambda: alive.append(held[0]())
    assert fit_there(full, replace(work, drift=torch.zeros_like(work.params))).steps == 2
    assert alive == [None]


def test_an_error_that_is_kept_holds_no_memory_of_the_device(monkeypatch):
    (work,), held = jobs(1, "plain"), []
    monkeypatch.setattr(backends, "fit_plainly", hoarding(held))
    (error,) = fit_all([replace(work, spec=replace(work.spec, batch_size=1))])
    assert isinstance(error, ComputeError)
    assert [each() for each in held] == [None]


@pytest.mark.smoke
@pytest.mark.parametrize("there", [False, True])
def test_a_failed_method_of_dp_sgd_is_reported(there, monkeypatch, caplog):
    monkeypatch.setattr(private, "shares_of", broken)
    work = replace(jobs(1, there=there)[0], private=PrivateSteps(1.0, 1.0))
    with caplog.at_level(logging.DEBUG, "p2pfl.compute"):
        assert fit_one(work).steps == fit_one(work).steps == 2
    (record,) = (record for record in caplog.records if "no such kernel" in record.getMessage())
    assert (record.levelno == logging.WARNING) is there
