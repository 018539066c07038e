"""`rounds(..., local=...)` through restarts, damage, and full or slow disks."""

import asyncio
import copy
import errno
import itertools
import random
import shutil

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import ConfigError, InvalidTree
from p2pfl.errors import JournalError, PolicyError
from p2pfl.journal import disk
from p2pfl.script.local import state
from p2pfl.script.local.files import LocalFiles, SiteRanks
from p2pfl.script.local.objects import LocalObjects
from p2pfl.script.local.state import LocalStateBehind, LocalStateDamaged, LocalStateUnsaved
from p2pfl.script.local.unended import StartFile
from tests.peer_protocol.members import Hosts, until

pytestmark = pytest.mark.slow


def site(number):
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(3, 4), nn.Tanh(), nn.Linear(4, 1 + number))
    optimizer = torch.optim.AdamW(model.parameters(), 0.05)
    return (
        model,
        optimizer,
        torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.7),
        torch.Generator().manual_seed(number),
    )


def train(model, optimizer, generator):
    for _ in range(2):
        optimizer.zero_grad()
        inputs = torch.randn(8, 3, generator=generator)
        (model(inputs) - inputs.sum(1, keepdim=True)).square().mean().backward()
        optimizer.step()


def by_hand(rounds):
    """FedAvg of the first layers. Each site keeps its head, its optimizer and its schedule."""
    sites = [site(number) for number in range(3)]
    for _ in range(rounds):
        for model, optimizer, scheduler, generator in sites:
            train(model, optimizer, generator)
            scheduler.step()
        bodies = [copy.deepcopy(model[0].state_dict()) for model, *_ in sites]
        for model, *_ in sites:
            model[0].load_state_dict({name: sum(body[name] for body in bodies) / 3 for name in bodies[0]})
    return [model.state_dict() for model, *_ in sites]


async def test_sites_that_are_killed_in_a_training_end_as_an_undisturbed_loop_does(tmp_path):
    hanging = set()

    async def program(group, number):
        model, optimizer, scheduler, generator = site(number)
        async for each in group.rounds(model, 5, local=[optimizer, scheduler, model[2], generator]):
            train(model, optimizer, generator)
            if each.number == 3 and number not in hanging:
                hanging.add(number)
                await asyncio.Future()
            await each.average()
            assert set(group.latest) == {"0.weight", "0.bias"}
            scheduler.step()
        return model.state_dict()

    hosts = Hosts(3, tmp_path)
    for number in range(3):
        hosts.start(number, program)
    await until(lambda: len(hanging) == 3)
    for number in range(3):
        await hosts.kill(number)
    trained = await hosts.run(program)
    torch.testing.assert_close(trained, by_hand(5), atol=1e-5, rtol=0)
    torch.testing.assert_close(await hosts.run(program), trained, atol=0, rtol=0)  # a finished run has its heads
    assert not hosts.told(LocalStateBehind)
    assert len(list((tmp_path / "0").glob("local-state-*"))) == 2


def counting(count, then=None):
    """A program whose local state lists the rounds that it has ended. `then` follows each mean, and may return True."""

    async def program(group, number):
        model = {"w": np.zeros(2)}
        own = {"rounds": []}
        async for each in group.rounds(model, count, local=own):
            model["w"] += 1
            await each.average()
            if then is not None and then(each.number):
                break
            own["rounds"].append(each.number)
        return own["rounds"]

    return program


def alone(folder, **options):
    return Hosts(1, folder, masked=False, **options)


async def once_accepted(folder, program):
    """The result of a site that stops at each start, until it accepts the loss of its state."""
    for _ in range(2):
        (error,) = await alone(folder).run(program)
        assert isinstance(error, PolicyError) and error.rules == ("unsaved_state",), error
    hosts = alone(folder, accept="unsaved_state")
    (result,) = await hosts.run(program)
    assert not hosts.told(LocalStateBehind)
    return result


def saves(folder):
    return sorted((folder / "0").glob("local-state-*"))


async def killed_after_a_mean(tmp_path):
    hosts = alone(tmp_path / "live")
    await hosts.run(counting(5, lambda number: number == 2 and shutil.copytree(hosts.folder, tmp_path / "killed")))
    hosts.folder = tmp_path / "killed"
    return hosts


async def test_a_site_that_is_killed_after_a_mean_runs_that_round_again(tmp_path):
    hosts = await killed_after_a_mean(tmp_path)
    assert await hosts.run(counting(5)) == [[0, 1, 2, 3, 4]]
    assert not hosts.told(LocalStateBehind)


async def test_a_kill_just_after_a_save_does_not_count_that_round_twice(tmp_path, monkeypatch):
    def copying_first(file):
        if next(rounds) == 2:
            shutil.copytree(hosts.folder, tmp_path / "killed")
        forget(file)

    forget, rounds = StartFile.forget, itertools.count()
    monkeypatch.setattr(StartFile, "forget", copying_first)
    hosts = alone(tmp_path / "live")
    await hosts.run(counting(5))
    hosts.folder = tmp_path / "killed"
    assert await hosts.run(counting(5)) == [[0, 1, 2, 3, 4]]
    assert not hosts.told(LocalStateBehind)


async def test_a_round_that_only_leads_to_a_pooled_call_leaves_no_trace(tmp_path):
    async def program(group, number):
        trained = []
        async for each in group.rounds({"w": np.zeros(1)}, 3, local=[trained]):
            trained.append(each.number)
            await each.average()
            if (number, each.number) == (2, 1) and not has_averaged.is_set():
                shutil.copytree(tmp_path / "2", tmp_path / "killed", ignore=shutil.ignore_patterns("*-start"))
                has_averaged.set()
                await asyncio.Future()
            assert await group.sum(1) == 3
        return trained

    has_averaged = asyncio.Event()
    hosts = Hosts(3, tmp_path, accept="unsaved_state")
    for number in range(3):
        hosts.start(number, program)
    await has_averaged.wait()
    await hosts.kill(2)
    hosts.start(2, program, folder=tmp_path / "killed")
    assert await hosts.outcomes() == [[0, 1, 2], [0, 1, 2], [0, 2]]


async def test_without_the_start_of_its_round_a_kill_after_a_mean_stops_the_site(tmp_path):
    hosts = await killed_after_a_mean(tmp_path)
    (hosts.folder / "0" / "local-state-1-start").unlink()
    assert await once_accepted(hosts.folder, counting(5)) == [0, 1, 3, 4]
    assert await hosts.run(counting(6)) == [[0, 1, 3, 4, 5]]


@pytest.mark.smoke
async def test_a_round_that_is_left_after_its_mean_is_saved_as_far_as_it_got(tmp_path):
    hosts = alone(tmp_path)
    await hosts.run(counting(3, lambda number: number == 1))
    assert await hosts.run(counting(3)) == [[0]] and not hosts.told(LocalStateBehind)
    assert await hosts.run(counting(4)) == [[0, 2, 3]]
    (behind,) = hosts.told(LocalStateBehind)
    assert behind.rounds == 0 and "left round 2" in str(behind)


async def test_a_member_that_misses_rounds_is_told_that_its_state_is_behind(tmp_path):
    async def program(group, number):
        numbers = []
        async for each in group.rounds({"w": np.zeros(1)}, 8, local=[numbers]):
            await asyncio.sleep(3 if (number, each.number) != (3, 2) else 70)
            await each.average()
            numbers.append(each.number)
        return numbers

    hosts = Hosts(4, tmp_path, may_be_left_out=True)
    late = (await hosts.run(program))[3]
    assert len(late) < 8 and late[-1] == 7
    assert hosts.told(LocalStateBehind)[-1].rounds == 8 - len(late)


@pytest.mark.smoke
async def test_a_damaged_or_missing_file_gives_its_name_and_a_cure(tmp_path):
    hosts = alone(tmp_path)
    await hosts.run(counting(3))
    older, newer = saves(tmp_path)
    newer.write_bytes(newer.read_bytes()[:-1])
    (error,) = await hosts.run(counting(4))
    assert newer.name in str(*hosts.told(LocalStateDamaged)) and error.rules == ("unsaved_state",)
    older.write_bytes(b"")
    (error,) = await hosts.run(counting(4))
    assert isinstance(error, JournalError) and newer.name in str(error) and saves(tmp_path) == [older, newer]
    pattern = str(error).partition("delete ")[2].split()[0]
    for path in tmp_path.glob(pattern.removeprefix(f"{tmp_path}/")):
        path.unlink()
    assert await once_accepted(tmp_path, counting(4)) == [3]


@pytest.mark.smoke
async def test_a_full_disk_loses_no_save_and_is_named_once(tmp_path, monkeypatch):
    def fill(number):
        def whole_file(path, **options):
            if path.name.startswith("local-state"):
                raise OSError(errno.ENOSPC, "No space left on device")
            return real(path, **options)

        if number == 2:
            monkeypatch.setattr(disk, "whole_file", whole_file)

    real = disk.whole_file
    hosts = alone(tmp_path)
    assert await hosts.run(counting(5, fill)) == [[0, 1, 2, 3, 4]]
    assert "No space left" in str(*hosts.told(LocalStateUnsaved))
    monkeypatch.undo()
    assert await once_accepted(tmp_path, counting(6)) == [0, 1, 5]


@pytest.mark.smoke
async def test_without_a_folder_nothing_is_saved_or_said():
    hosts = alone(None)
    assert await hosts.run(counting(2)) == [[0, 1]]
    assert not hosts.troubles


async def test_a_local_object_that_holds_the_model_does_not_bring_old_weights_back(tmp_path):
    class Checkpoint:
        def __init__(self, model):
            self.state_dict = lambda: {"weight": torch.zeros(1, 1)}
            self.load_state_dict = model.load_state_dict

    async def program(group, number):
        model = nn.Linear(1, 1, bias=False)
        nn.init.zeros_(model.weight)
        async for each in group.rounds(model, 2, local=[Checkpoint(model)]):
            model.weight.data += 1
            await each.average()
        return model.weight.item()

    hosts = alone(tmp_path)
    assert await hosts.run(program) == await hosts.run(program) == [2]


@pytest.mark.smoke
async def test_what_local_cannot_keep_at_its_site_is_refused_before_any_round(tmp_path):
    model = nn.Sequential(nn.Embedding(3, 2), nn.Linear(2, 3))
    model[1].weight = model[0].weight

    async def program(group, number):
        for shared, local, kind, words in (
            (model, [model[1]], ConfigError, r"tied to 0\.weight"),
            (model.state_dict(), [{"head": model[1]}], ConfigError, r"local has 0\.weight, which is a leaf"),
            (model, [model], InvalidTree, "nothing to share"),
            (model, [{"file": tmp_path}], ConfigError, r"local\[0\]\['file'\] is a \w*Path"),
        ):
            with pytest.raises(kind, match=words):
                async for _ in group.rounds(shared, 1, local=local):
                    pytest.fail("a round has begun")

    assert await alone(tmp_path).run(program) == [None]


@pytest.mark.smoke
def test_the_files_of_another_run_or_number_of_ranks_are_not_loaded(tmp_path):
    def files(origin="run", size=1):
        return LocalFiles(tmp_path, 1, origin, SiteRanks(0, size))

    assert files(size=2).write(LocalObjects([{}]).file) == ""
    assert files(size=2).read() is not None
    with pytest.raises(ConfigError, match="local was saved by 2 ranks"):
        files().read()
    with pytest.raises(JournalError, match="earlier run"):
        files("later", size=2).read()


def test_a_forked_child_that_drops_its_copy_of_the_loop_saves_nothing(tmp_path, monkeypatch):
    local = state.LocalState(LocalObjects([{}]), SiteRanks(), pytest.fail)
    local.restore(state.LoopPlace(str(tmp_path), 1, "run"), (), 0, goes_on=True)
    with monkeypatch.context() as child:
        child.setattr(state.os, "getpid", lambda: 0)
        local.leave(has_averaged=True)
    assert not list(tmp_path.iterdir())
    local.leave(has_averaged=True)
    assert len(list(tmp_path.iterdir())) == 1


def test_each_note_gives_the_whole_lag_also_after_a_restart(tmp_path):
    told = []
    for numbers in ([0, 3, 5], [6], [9, 9, 12]):  # by process; a lost mean repeats a round
        local = state.LocalState(LocalObjects([{}]), SiteRanks(), told.append)
        local.restore(state.LoopPlace(str(tmp_path), 1, "run"), (), numbers[0], goes_on=True)
        for number in numbers:
            local.begin_round(number)
            local.end_round()
    assert [each.rounds for each in told] == [2, 3, 5, 6] and "6 rounds older" in str(told[-1])


def on(device):
    """A tensor in host memory that names another device."""
    members = {"device": torch.device(device), "cpu": lambda self: self.as_subclass(torch.Tensor)}
    return torch.ones(2).as_subclass(type("Elsewhere", (torch.Tensor,), members))


@pytest.mark.parametrize(
    ("saved", "model", "wanted"),
    [
        ("cuda:0", "cuda:0", "cuda:0"),
        ("cuda:0", "cuda:1", "cuda:1"),
        ("cuda:0", "cpu", "cpu"),
        ("cpu", "cuda:1", "cpu"),
        ("cuda:1", "cuda:0", "cuda:1"),
        ("cuda:2", "cuda:1", "cuda:1"),
        ("cuda:2", "cpu", "cpu"),
    ],
)
def test_state_follows_a_model_that_leaves_the_first_of_two_gpus(saved, model, wanted, tmp_path, monkeypatch):
    def run(own, device, seed):
        generator = random.Random(seed)
        monkeypatch.setattr("p2pfl.script.local.objects.default_generators", lambda: {device: generator})
        local = state.LocalState(LocalObjects([own]), SiteRanks(), lambda _: None)
        local.restore(state.LoopPlace(str(tmp_path), 1, "run"), [on(device)], 0, goes_on=True)
        local.end_round()
        return generator.random()

    monkeypatch.setattr(torch.cuda, "device_count", lambda: 2)
    monkeypatch.setattr("p2pfl.modules.tensor_facts.tensor_of", lambda facts, raw, device, shards: device)
    restored = {}
    assert run({"control": on(saved)}, "cuda:0", 1) == run(restored, model, 2)
    assert restored == {"control": wanted}
