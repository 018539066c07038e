"""The modes that a caller has set for torch change neither a simulation nor a loaded model."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor

import p2pfl
from p2pfl.cli.main import main
from tests.learn.pretend_device import DEVICE

pytestmark = pytest.mark.slow
SMALL = {"topology.n": 3, "data.subsample": 0.05, "train.optimizer": "AdamW", "train.precision": "bfloat16"}


@contextmanager
def default_device() -> Iterator[None]:
    torch.set_default_device(DEVICE)
    try:
        yield
    finally:
        torch.set_default_device(None)


MODES: dict[str, Callable[[], AbstractContextManager[object]]] = {
    "no_grad": torch.no_grad,
    "inference_mode": torch.inference_mode,
    "autocast": partial(torch.autocast, "cpu", torch.bfloat16),
    "default device": default_device,
}


def modes() -> tuple[object, ...]:
    return torch.is_grad_enabled(), torch.is_autocast_enabled("cpu"), torch.empty(1).device


def simulated() -> Tensor:
    outcome = p2pfl.simulate("digits", settings=SMALL | {"train.batch_size": 8}, rounds=2)
    return next(outcome.module().parameters())


def test_the_callers_modes_change_nothing_and_stay(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    options = [word for name, value in SMALL.items() for word in (f"--{name}", str(value))]
    assert main(["simulate", "digits", "--course.rounds", "1", "--run", "one", *options]) == 0
    expected = simulated(), next(p2pfl.load_run("runs/one").parameters())
    for name, mode in MODES.items():
        with mode():
            before = modes()
            found = simulated(), next(p2pfl.load_run("runs/one").parameters())
            assert modes() == before, name
        assert all(map(torch.equal, found, expected, strict=True)), name
        assert not any(each.is_inference() for each in found), name
