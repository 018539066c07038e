"""A script on a device: what crosses to the host and back, on which thread, and how often the host waits."""

import asyncio
import threading
from functools import partial

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import Group
from p2pfl.errors import PolicyError
from p2pfl.modules.checksums import FrozenChecksums, checksums_of
from p2pfl.script.backend.settings import LoopSettings
from p2pfl.script.local.files import SiteRanks
from p2pfl.script.loop.devices import ScriptDevices
from p2pfl.script.loop.script_state import ScriptState
from p2pfl.script.stop_checks.watching.probe import TensorProbe
from p2pfl.sums.trees.flat import FlatTree
from tests.end_to_end.process import free_port
from tests.learn.pretend_device import BACKEND, DEVICE
from tests.peer_protocol.members import Hosts
from tests.script.course_backend.users_nodes import OnUsersNodes, new_group, run_sites

pytestmark = pytest.mark.slow
SAMPLE = 4 * 256  # bytes that a probe reads at most


def network(depth=2, device=DEVICE):
    torch.manual_seed(0)
    return nn.Sequential(*(nn.Linear(48, 48, bias=False) for _ in range(depth))).to(device)


def step(model, optimizer, number=0):
    optimizer.zero_grad()
    x = torch.arange(48, dtype=torch.float32, device=model[0].weight.device) + number
    model(x.cos()).square().sum().backward()
    optimizer.step()


def adamw(model):
    return torch.optim.AdamW(model.parameters(), foreach=False)


def only_site(program, folder=None):
    return Hosts(1, folder, masked=False).run(program)


async def costs(group, count, depth):
    """The copies, in models, and the waits of the third round. Only the second site has a device."""
    model = network(depth, DEVICE if group.index == 1 else "cpu")
    optimizer = adamw(model)
    size = sum(each.nbytes for each in model.parameters())
    marks = {}

    def mark(name):
        copies = [each for each in BACKEND.crossings if each.nbytes > SAMPLE]
        marks[name] = len(copies), BACKEND.waits
        return copies

    async for round in group.rounds(model, count):
        copies = mark(("start", round.number))
        step(model, optimizer, group.index)
        mark(("trained", round.number))
        await round.average()
        mark(("averaged", round.number))
        if count is None and round.number == 3:
            await group.finish()
    if group.index != 1:
        return None
    assert all(each.is_pinned and each.thread != threading.get_ident() for each in copies[marks["start", 0][0] :])
    (first, before), (middle, _), (last, after) = marks["trained", 2], marks["averaged", 2], marks["start", 3]
    during = sum(each.nbytes for each in copies[first:middle])
    return during / size, sum(each.nbytes for each in copies[middle:last]) / size, after - before


def costs_in(place, count, depth, folder):
    found = []

    async def site():
        async with new_group() as group:
            found.append(await costs(group, count, depth))

    settings = {"nodes": 3, "train_seconds": 0.01} | ({"topology.family": "star"} if place == "star" else {})
    run_sites(OnUsersNodes(place), site, settings, folder)
    (result,) = filter(None, found)
    return result


@pytest.mark.parametrize("count", [4, None])
@pytest.mark.parametrize("place", ["peers", "star"])
def test_a_round_moves_two_models_and_the_moments_with_waits_that_ignore_the_tensors(place, count, tmp_path):
    few, many = (costs_in(place, count, depth, tmp_path / str(depth)) for depth in (3, 9))
    assert few == many
    assert few[:2] == (2 + 2, 0)  # the model there and back, and the two moments beside the mean; then nothing
    assert few[2] <= 52  # a probe's sample is one, and so is a look at an idle device


async def test_the_moments_travel_while_the_mean_waits_for_another_site(tmp_path):
    async def program(group, number):
        model = network(device="cpu" if number else DEVICE)
        optimizer = adamw(model)
        async for round in group.rounds(model, 1):
            step(model, optimizer)
            if number == 0:
                BACKEND.crossings.clear()
            await asyncio.sleep(1 + 5 * number)
            moved = sum(each.nbytes for each in BACKEND.crossings if each.is_pinned)
            await round.average()
        return moved / sum(each.nbytes for each in model.parameters())

    assert await Hosts(3, tmp_path).run(program) == [0, 3, 3]


@pytest.mark.parametrize("count", [3, None])
async def test_a_restart_gets_the_moments_as_the_script_has_left_them_after_the_mean(count, tmp_path):
    left = []

    async def program(group, number):
        model = network()
        optimizer = adamw(model)
        async for round in group.rounds(model, count):
            moments = [state[name] for state in optimizer.state.values() for name in ("exp_avg", "exp_avg_sq")]
            if round.number == 1:
                left.append([each.cpu() for each in moments])
                raise InterruptedError
            step(model, optimizer)
            await round.average()
            moment = optimizer.state[model[0].weight]["exp_avg"]
            moment.data.copy_(moment.flip(0))  # neither its version nor its sum shows that

    for _ in range(2):
        assert isinstance(*await only_site(program, tmp_path), InterruptedError)
    assert len(left[0]) == 4
    torch.testing.assert_close(left[1], left[0], rtol=0, atol=0)


async def test_an_endless_loop_undoes_moments_that_are_not_finite():
    async def program(group, number):
        model = network()
        optimizer = adamw(model)
        seen = []
        async for round in group.rounds(model, None):
            if round.number:
                seen.append(optimizer.state[model[1].weight]["exp_avg_sq"].cpu())
            if round.number == 2:
                break
            step(model, optimizer)
            if round.number == 1:
                optimizer.state[model[1].weight]["exp_avg_sq"].fill_(torch.inf)
            await round.average()
        return seen

    ((before, after),) = await only_site(program)
    assert before.any() and before.equal(after)


@pytest.mark.parametrize("edit", [lambda weight: weight.flip(0), torch.neg], ids=["places", "signs"])
async def test_an_edit_after_the_mean_is_found(edit):
    async def program(group, number):
        model = network()
        async for round in group.rounds(model, 2):
            step(model, adamw(model))
            await round.average()
            model[1].weight.data.copy_(edit(model[1].weight.data))

    (error,) = await only_site(program)
    assert isinstance(error, PolicyError) and "1.weight" in str(error)


def test_a_checksum_knows_the_places_of_chunks_and_signs_that_cancel():
    values = torch.tensor([1.0, -1.0, 2.0, 3.0])
    tensors = dict(enumerate([values, -values, values.roll(2), values.bfloat16(), values > 0, values[:0]]))
    found = checksums_of({key: each.to(DEVICE) for key, each in tensors.items()}, is_ordered=True)
    assert len(set(found.values())) == len(tensors)
    assert found == checksums_of(tensors, is_ordered=True)


def test_frozen_weights_are_checked_with_one_wait():
    frozen = dict(network(5).state_dict())
    watch = FrozenChecksums(frozen)
    frozen["3.weight"].mul_(2)
    before = BACKEND.waits
    assert watch.changed(frozen) == ["3.weight"]
    assert BACKEND.waits - before == 1


def test_a_probe_reads_the_device():
    weight = network()[0].weight
    assert torch.isin(torch.tensor(TensorProbe(weight, None, bool, is_brief=True)._read(weight)), weight.cpu()).all()


async def test_a_round_waits_for_a_training_on_another_stream():
    async def program(group, number):
        model = network()
        async for round in group.rounds(model, 1):
            BACKEND.elsewhere.append(partial(model[0].weight.detach().fill_, 0.125))
            await round.average()
        return group.latest["0.weight"].cpu().unique().tolist()

    assert await only_site(program) == [[0.125]]


@pytest.mark.sockets
def test_a_blocking_call_waits_for_the_stream_of_its_caller(tmp_path):

    host = f"127.0.0.1:{free_port()}"
    value = torch.zeros(3, device=DEVICE)
    with Group(peers=[host], listen=host, folder=tmp_path, masked=False) as group:
        BACKEND.elsewhere.append(partial(value.fill_, 2))
        assert group.sum(value).tolist() == [2] * 3


async def test_a_pooled_call_waits_once_in_each_direction():
    async def program(group, number):
        tree = {
            "many": [torch.full((5,), float(each)).to(DEVICE) for each in range(20)],
            "mask": torch.tensor(3).to(DEVICE),
        }
        before = BACKEND.waits
        total = await group.sum(tree)
        assert BACKEND.waits - before == 2
        assert {each.device for each in (*total["many"], total["mask"])} == {DEVICE}
        return [each.tolist()[0] for each in total["many"]], total["mask"].tolist()

    assert await only_site(program) == [(list(range(20)), 3)]


@pytest.mark.parametrize("device", [DEVICE, "cpu"], ids=["device", "cpu"])
def test_a_call_knows_the_device_of_a_metric_and_of_a_collection(device):
    tm = pytest.importorskip("torchmetrics")
    metric = tm.MeanAbsoluteError().to(device)
    for given in (metric, tm.MetricCollection({"mae": metric})):
        assert bool(ScriptDevices(partial(list, [given]))) == (device is DEVICE)


async def test_a_cancellation_waits_for_the_thread_that_writes():
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    devices = ScriptDevices(lambda: [torch.zeros(1, device=DEVICE)])
    cancelled = threading.Event()

    def work():
        loop.call_soon_threadsafe(lambda: (task.cancel(), cancelled.set()))
        return cancelled.wait(10)

    assert await devices.run(work)
    with pytest.raises(asyncio.CancelledError):
        await asyncio.sleep(1)
    assert task.uncancel() == 0


async def test_a_load_that_is_still_to_begin_gives_way_to_the_end_of_its_loop():
    model = network()
    first = FlatTree.of(model.state_dict())
    script = ScriptState(model, LoopSettings(2, 0, 32, overlap=False), SiteRanks(), print)
    zeros = np.zeros_like(first.content)
    async with script.taking_over():
        asyncio.get_running_loop().call_soon(script.leave)
        await script.load(first, zeros)
        assert model[0].weight.any()
        await script.load(first, zeros)  # a loop that was left before it opened may be entered again
        assert not model[0].weight.any()


async def test_overlap_gives_the_model_of_the_cpu():
    async def program(device, group, number):
        model = network(device=device)
        async for round in group.rounds(model, 5, overlap=True):
            for weight in model.parameters():
                weight.detach().add_(number / 8)
            await round.average()
        return [each.cpu() for each in model.parameters()]

    there, here = [await Hosts(3).run(partial(program, device)) for device in (DEVICE, "cpu")]
    torch.testing.assert_close(there, here)
