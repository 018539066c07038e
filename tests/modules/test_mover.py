"""Tensors cross between the host and a device in two pinned buckets, with one wait for each load."""

import pytest
import torch

from p2pfl.modules import mover
from p2pfl.modules.mover import copy_all, numbers_of, to_host
from tests.compute.test_hardware import real_device
from tests.learn.pretend_device import BACKEND, DEVICE

pytestmark = pytest.mark.slow
BUCKET = 1024  # bytes


@pytest.fixture(autouse=True)
def small_buckets(monkeypatch):
    monkeypatch.setattr(mover, "_BUCKET_BYTES", BUCKET)
    monkeypatch.setattr(mover, "_ALONE_BYTES", 0)


@pytest.fixture(params=["pretend", pytest.param("real", marks=pytest.mark.hardware)])
def device(request, monkeypatch):
    return DEVICE if request.param == "pretend" else torch.device(real_device(monkeypatch))


def test_tensors_of_all_kinds_arrive_in_both_directions(device):
    tensors = [
        torch.randn(3) > 0,
        torch.randn(700),
        torch.tensor(7),
        torch.empty(0, 4),
        torch.randn(1, 3, 900).bfloat16(),  # even one row is larger than a bucket
        torch.randn(40, 30).T,
        torch.randn(4, 6, 5, 5).contiguous(memory_format=torch.channels_last),
        torch.arange(999, dtype=torch.int16)[::3],
    ]
    there = [torch.empty_like(each, device=device) for each in tensors]
    copy_all(zip(there, tensors, strict=True))
    assert not BACKEND.pending
    torch.testing.assert_close([each.cpu() for each in there], tensors, rtol=0, atol=0)
    torch.testing.assert_close(to_host(there), tensors, rtol=0, atol=0)


@pytest.mark.parametrize("count", [1, 4, 256])
def test_the_waits_follow_the_bytes_and_not_the_tensors(count, monkeypatch):
    pinned = []
    monkeypatch.setattr(BACKEND.pinned, "add", lambda each, add=BACKEND.pinned.add: (pinned.append(each), add(each)))
    tensors = torch.randn(8 * BUCKET // 4).chunk(count)
    there = [torch.empty_like(each, device=DEVICE) for each in tensors]
    for move in (lambda: copy_all(zip(there, tensors, strict=True)), lambda: to_host(there)):
        pinned.clear()
        BACKEND.crossings.clear()
        before = BACKEND.waits
        move()
        assert BACKEND.waits - before == 8
        assert all(each.is_pinned for each in BACKEND.crossings)
        assert [each.nbytes() for each in pinned] == [BUCKET, BUCKET]


def test_numbers_take_one_wait_for_each_device():
    scalars = [torch.tensor(number).to(place) for number, place in enumerate([DEVICE, "pretend:1", "cpu"] * 3)]
    before = BACKEND.waits
    assert numbers_of(scalars) == list(range(9))
    assert BACKEND.waits - before == 2
