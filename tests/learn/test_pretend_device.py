"""The pretend device refuses what real ones refuse, takes what they take, and waits where they wait."""

import multiprocessing
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor

from tests.learn.pretend_device import BACKEND, DEVICE, peak_memory


def fused_step(x: Tensor, step: Tensor) -> None:
    optimizer = torch.optim.Adam([x], fused=True)
    optimizer.state[x] = {"step": step, "exp_avg": torch.zeros_like(x), "exp_avg_sq": torch.zeros_like(x)}
    x.grad = torch.ones_like(x)
    optimizer.step()


REFUSED: dict[str, tuple[Callable[[Tensor], Any], str]] = {
    "a vector of the host": (lambda x: x + torch.ones(3), "same device"),
    "another device": (lambda x: x + x.to("pretend:1"), "same device"),
    "a sum into a number of the host": (lambda x: torch.zeros(()).add_(x.sum()), "same device"),
    "a stack with a number of the host": (lambda x: torch.stack([x.sum(), torch.zeros(())]), "same device"),
    "indices for the host": (lambda x: torch.ones(3)[x.long()], "same device"),
    "index_select by the host": (lambda x: x.index_select(0, torch.tensor([0])), "same device"),
    "values of the host": (lambda x: x.index_put_((x.long(),), torch.ones(3)), "same device"),
    "a fused step counted on the host": (lambda x: fused_step(x, torch.zeros(())), "same device"),
    "a generator of the host": (lambda x: x.normal_(generator=torch.Generator()), "generator"),
    "a draw by a generator of the host": (
        lambda x: torch.randn(3, device=x.device, generator=torch.Generator()),
        "generator",
    ),
    "numpy": (np.asarray, "to numpy"),
    "float64": (lambda x: x.double(), "float64"),
    "a sum in float64": (lambda x: x.sum(dtype=torch.float64), "float64"),
    "float64 from the host": (lambda x: torch.ones(1, dtype=torch.float64).to(x.device), "float64"),
}
WAITS: dict[str, tuple[Callable[[Tensor], Any], int]] = {
    "a number of the host": (lambda x: x.mul_(torch.tensor(2.0)) + torch.tensor(1.0, dtype=torch.float64), 0),
    "a fused step": (lambda x: fused_step(x, x.new_zeros(())), 0),
    "indices": (lambda x: x[x.long()], 0),
    "indices of the host": (lambda x: x[torch.tensor([0])], 1),
    "a mask": (lambda x: x[x > 0], 1),
    "item": (lambda x: x.sum().item(), 1),
    "a condition": (lambda x: bool(x.any()), 1),
    "unique": (lambda x: x.unique(), 1),
    "tolist": (lambda x: x.tolist(), 1),
    "text": (lambda x: f"{x.sum():.1f}", 1),
    "float64 on the host": (lambda x: x.cpu().double().numpy(), 1),
}


@pytest.mark.parametrize("case", REFUSED)
def test_it_refuses(case: str) -> None:
    operation, reason = REFUSED[case]
    with pytest.raises((RuntimeError, TypeError), match=reason):
        operation(torch.ones(3).to(DEVICE))


@pytest.mark.parametrize("case", WAITS)
def test_it_counts_the_waits_of_the_host(case: str) -> None:
    (operation, waits), x = WAITS[case], torch.ones(3).to(DEVICE)
    before = BACKEND.waits
    operation(x)
    assert BACKEND.waits - before == waits


def test_it_measures_the_peak_of_memory() -> None:
    with peak_memory() as peak:
        half = torch.ones(1000).to(DEVICE)[:500]  # a view keeps all 4000 bytes
        for _ in range(3):
            (half + 1).mul_(2)
    assert peak.bytes == 4000 + 2000


def differentiate() -> None:
    torch.ones(1, requires_grad=True).sum().backward()


@pytest.mark.slow
@pytest.mark.parametrize("present", [False, True])
def test_a_fork_cannot_differentiate_on_a_host_with_a_device(present: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(BACKEND, "present", present)
    differentiate()
    child = multiprocessing.get_context("fork").Process(target=differentiate)
    child.start()
    child.join()
    assert child.exitcode == int(present)


def test_ranges_and_identities_are_made_on_the_device() -> None:
    for make in (partial(torch.arange, 3), partial(torch.arange, 1, 7, 2.0), partial(torch.eye, 2)):
        made = make(device=DEVICE)
        assert (made.device, made.shape, made.tolist()) == (DEVICE, make().shape, make().tolist())


def test_a_shape_that_changes_in_place_changes_on_the_device() -> None:
    matrix = torch.ones(2, 3, device=DEVICE)
    assert (torch.ones(2, device=DEVICE) @ matrix).shape == (3,)
    assert matrix.t_().unsqueeze_(0).shape == (1, 3, 2)
