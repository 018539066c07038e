"""With `course.secagg.bits = 16`, masked updates take half the bytes, and masks follow the members' processors."""

from itertools import cycle

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.consensus.replica import Replica
from p2pfl.crypto import masks
from p2pfl.sums.protocols import enlisting
from p2pfl.sums.secagg import AdvertisedKeys
from p2pfl.sums.sliced import slicing

pytestmark = pytest.mark.slow
PEERS = {"coordinator": "elect"}


def network():
    torch.manual_seed(0)
    return nn.Sequential(nn.Linear(201, 201), nn.ReLU(), nn.Linear(201, 2))


def trained(bits, topology=None, tables=None, **course):
    """The change of the first layer in one round, and the bytes that were sent."""
    topology = {"n": 4} | (topology or {})
    inputs = torch.randn(topology["n"], 8, 201, generator=torch.Generator().manual_seed(1))
    data = {seat: (x, (x[:, 0] > 0).long(), x, (x[:, 0] > 0).long()) for seat, x in enumerate(inputs)}
    common = {"name": "fedavg", "rounds": 1, "server_trains": True, "evaluate": "none", "privacy": "secagg"}
    tables = {
        "course": common | {"secagg": {"bits": bits}} | course,
        "topology": topology,
        "partition": {"scheme": "own"},
        "data": {"standardise": False},
        "train": {"steps": 1},
    } | (tables or {})
    outcome = p2pfl.simulate(tables, model=network(), data=data)
    assert {each.participants for each in outcome.rounds} == {4}
    return (outcome.module()[0].weight - network()[0].weight).detach(), outcome.bytes


@pytest.fixture
def slices(monkeypatch):
    """Peers add by slices, and each has to unmask the sum itself."""

    async def refuse(*asked):
        raise AssertionError("a follower has fetched a whole tensor")

    monkeypatch.setattr(slicing, "SLICED_FROM", 1)
    monkeypatch.setattr(Replica, "fetch", refuse)


@pytest.mark.parametrize("place", ["server", "peers", "slices"])
def test_16_bits_halve_the_masked_updates_and_miss_the_mean_by_less_than_a_percent(place, request):
    if place == "slices":
        request.getfixturevalue("slices")
    course = {} if place == "server" else PEERS
    exact, all_bytes = trained(0, **course)
    rounded, fewer_bytes = trained(16, **course)
    assert 0 < (rounded - exact).norm() < 0.01 * exact.norm()
    updates = 6 if place == "slices" else 3  # each of the three others sends one, and gets the slices of one
    assert all_bytes - fewer_bytes > updates * 2 * exact.numel()


@pytest.mark.parametrize("privacy", ["additive", "threshold"])
def test_shares_keep_their_words(privacy):
    exact, all_bytes = trained(0, privacy=privacy)
    rounded, same_bytes = trained(16, privacy=privacy)
    assert (rounded - exact).norm() < 0.01 * exact.norm()
    assert same_bytes == pytest.approx(all_bytes, rel=0.01)


@pytest.mark.usefixtures("slices")
def test_followers_unmask_with_the_cipher_of_the_session(monkeypatch):
    changes = []
    for have_aes in ([True], [True, True, True, False]):
        monkeypatch.setattr(enlisting, "aes_available", cycle(have_aes).__next__)
        changes.append(trained(0, **PEERS)[0])
    assert torch.equal(*changes)


@pytest.mark.smoke
@pytest.mark.parametrize("has_aes", [False, True])
def test_a_server_without_aes_instructions_gets_masks_that_it_can_draw_quickly(monkeypatch, has_aes):
    streams = []
    fill = masks.fill_by_aegis
    monkeypatch.setattr(masks, "fill_by_aegis", lambda *given: streams.append(fill(*given)))
    monkeypatch.setattr(enlisting, "aes_available", lambda: has_aes)
    monkeypatch.setattr(AdvertisedKeys, "has_aes", True)
    trained(0)
    assert bool(streams) == has_aes
