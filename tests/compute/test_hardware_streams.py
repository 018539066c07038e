"""A script trains on a stream of its own, which lags behind Python: `make test-gpu`."""

from contextlib import suppress

import pytest
import torch
from torch import nn

from p2pfl import Group
from tests.compute.test_hardware import real_device
from tests.end_to_end.process import free_port

pytestmark = [pytest.mark.slow, pytest.mark.hardware, pytest.mark.sockets]
WIDTH = 4096  # a weight then fills four buckets
ROUNDS = 3
STEP = 2**-10


@pytest.fixture
def device(monkeypatch):
    """Its current stream is a new one."""
    kind = real_device(monkeypatch)
    backend = torch.get_device_module(kind)
    if not hasattr(backend, "Stream"):
        pytest.skip("needs a device with streams")
    with backend.stream(backend.Stream()):
        yield torch.device(kind)


def lag(device):
    """Give the stream work for much longer than a call needs to begin."""
    matrix = torch.eye(WIDTH, device=device)
    for _ in range(100):
        matrix = matrix @ matrix


def alone(folder):
    host = f"127.0.0.1:{free_port()}"
    return Group(peers=[host], listen=host, folder=folder, masked=False)


class LaggingTraining:
    """Each step lowers all weights, and raises the momentum by 1."""

    def __init__(self, device):
        self.model = nn.Linear(WIDTH, WIDTH, bias=False, device=device)
        self.weight = nn.init.zeros_(self.model.weight)
        self.optimizer = torch.optim.SGD([self.weight], lr=STEP, momentum=1)

    def step(self):
        lag(self.weight.device)
        self.weight.grad = torch.ones_like(self.weight)
        self.optimizer.step()

    def check(self):
        assert self.optimizer.state[self.weight]["momentum_buffer"].unique().tolist() == [ROUNDS]
        assert self.weight.unique().tolist() == pytest.approx([-STEP * sum(range(ROUNDS + 1))])


def test_blocking_rounds_and_their_restart(device, tmp_path):
    for last in (1, ROUNDS):
        training = LaggingTraining(device)
        with suppress(InterruptedError), alone(tmp_path) as group:
            for round in group.rounds(training.model, ROUNDS):
                if round.number == last:
                    raise InterruptedError
                training.step()
                round.average()
    training.check()


async def test_asynchronous_rounds(device, tmp_path):
    training = LaggingTraining(device)
    async with alone(tmp_path) as group:
        async for round in group.rounds(training.model, ROUNDS):
            training.step()
            await round.average()
    training.check()


def test_a_blocking_pooled_call(device, tmp_path):
    value = torch.zeros(WIDTH, device=device)
    with alone(tmp_path) as group:
        lag(device)
        assert group.sum(value.add_(2)).unique().tolist() == [2]
