"""Torch modules in a group, as people have them: wrapped, in half precision, and on a device."""

import pytest
import torch
from torch import nn

from p2pfl.modules import checksums
from p2pfl.node.events import Note
from tests.learn.pretend_device import DEVICE, peak_memory
from tests.modules.wrappers import WRAPPERS
from tests.peer_protocol.members import Hosts, consenting
from tests.script.loop.test_rounds import by_hand, network, train
from tests.sweeps import full

pytestmark = pytest.mark.slow


@pytest.mark.filterwarnings("ignore:The .grad attribute of a Tensor")  # within torch.compile
async def test_hosts_may_differ_in_their_wrappers():
    wrappers = list(WRAPPERS.values())

    async def program(group, number):
        bare = network()
        model = wrappers[number](bare)
        async for each in group.rounds(model, 2):
            train(model, number, each.number)
            await each.average()
            assert len(group.contributors) == len(wrappers)
        assert set(group.latest) < set(network().state_dict())
        return [*bare.parameters(), *bare.buffers()]

    hosts = Hosts(len(wrappers))
    expected = network()
    expected.load_state_dict(by_hand(0, 2, [1] * len(wrappers)))
    for found in await hosts.run(program):
        torch.testing.assert_close(found, [*expected.parameters(), *expected.buffers()], atol=1e-5, rtol=0)
    assert hosts.troubles == []


async def test_a_module_is_read_as_it_is_in_each_round():
    async def program(group, number):
        model = nn.Linear(2, 1, bias=False)
        nn.init.zeros_(model.weight)
        async for each in group.rounds(model, 2):
            model.weight = nn.Parameter(model.weight.detach() + number)
            await each.average()
        return model.weight.tolist()

    assert await Hosts(3).run(program) == [[[2, 2]]] * 3


@pytest.mark.parametrize("dtype", [torch.bfloat16, full(torch.float16)])
async def test_half_weights_keep_a_progress_that_is_below_their_precision(dtype):
    """One of four members moves each weight to the next number. The nearest to their mean is the old one."""
    unit = torch.finfo(dtype).eps

    async def program(group, number):
        model = nn.Linear(64, 64, bias=False, dtype=dtype)
        nn.init.ones_(model.weight)
        async for each in group.rounds(model, 8):
            model.weight.detach().add_(unit * (number == 0))
            await each.average()
        assert model.weight.dtype == dtype
        return (model.weight.double().mean().item() - 1) / unit

    assert await Hosts(4).run(program) == pytest.approx([8 / 4] * 4, abs=0.15)


@consenting
async def test_a_member_whose_update_is_zero_is_told_once():
    """The second one has an optimizer for another model, so only its statistics move. The last one only watches."""

    async def program(group, number):
        model = network()
        async for each in group.rounds(model, 3):
            if number == 1:
                model(torch.randn(4, 3))
            elif number < 3:
                train(model, number, each.number)
            await each.average(weight=number < 3)

    hosts = Hosts(4)
    assert await hosts.run(program) == [None] * 4
    (note,) = hosts.troubles
    assert isinstance(note, Note) and "round 1 is exactly zero" in str(note)


@pytest.mark.smoke
@pytest.mark.parametrize("form", [lambda model: model, lambda model: dict(model.named_parameters())])
async def test_rounds_take_no_room_on_the_device_but_for_a_chunk_of_a_checksum(form, monkeypatch):
    monkeypatch.setattr(checksums, "_CHUNK", 256)
    model = nn.Sequential(*(nn.Linear(32, 32) for _ in range(4))).to(DEVICE)

    async def program(group, number):
        async for each in group.rounds(form(model), 2, momentum=0.5):
            model[0].bias.detach().fill_(each.number + 1)
            await each.average()

    with peak_memory() as peak:
        assert await Hosts(1, masked=False).run(program) == [None]
    assert peak.bytes <= 3 * 8 * 256 + 512  # the factors, two products and the sums; the model has 16,896
    assert model[0].bias.cpu().min() > 2
