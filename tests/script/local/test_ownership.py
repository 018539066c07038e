"""A loop restores its own optimizers and no others, into the tensors that exist, or stops for what its folder lacks."""

import asyncio
import copy
import gc
import math
import shutil
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from torch import nn

from p2pfl.errors import PolicyError
from tests.peer_protocol.members import Hosts, until
from tests.script.local.test_optimizers import Plain, outcome
from tests.script.loop.test_skips import both, sites, succeeded

pytestmark = pytest.mark.slow


def is_stop(error):
    return isinstance(error, PolicyError) and error.rules == ("unsaved_state",)


class OnCopy(Plain):
    """Its optimizer has no tensor of the model, and also trains a scale of the loss."""

    def build(self):
        self.copy = copy.deepcopy(self.model)
        self.scale = nn.Parameter(torch.zeros(()))
        self.optimizer = torch.optim.Adam([*self.copy.parameters(), self.scale], self.rate)

    def train(self, round):
        self.copy.load_state_dict(self.model.state_dict())
        for _ in range(2):
            self.optimizer.zero_grad()
            loss = (self.copy(self.inputs) - self.inputs.sum(1, keepdim=True)).square().mean()
            (loss / self.scale.exp() + self.scale).backward()
            self.optimizer.step()
        self.model.load_state_dict(self.copy.state_dict())


async def test_two_learners_in_one_process_do_not_restore_each_other(tmp_path):
    async def start(count, is_named):
        gc.collect()
        scripts = [OnCopy(number, count) for number in range(2)]
        async with asyncio.TaskGroup() as tasks:
            for script in scripts:
                script.local = [script.optimizer] * is_named
            runs = [tasks.create_task(outcome(tmp_path / str(at), each)) for at, each in enumerate(scripts)]
        return [run.result() for run in runs]

    await start(3, is_named=False)
    errors = await start(6, is_named=False)
    assert all(is_stop(each) and "several of the Adam" in str(each) for each in errors), errors
    wanted = [OnCopy(number).by_hand().model.state_dict() for number in range(2)]
    torch.testing.assert_close(await start(6, is_named=True), wanted)


async def test_another_learner_beside_a_loop_is_not_saved(tmp_path):
    class Beside(Plain):
        def train(self, round):
            super().train(round)
            pool.submit(self.other.train, round).result()

    for count in (3, 6):
        script = Beside(count=count)
        script.other = OnCopy()
        with ThreadPoolExecutor(1) as pool:
            trained = await outcome(tmp_path, script)
    torch.testing.assert_close(trained, Plain().by_hand().model.state_dict())
    assert script.other.optimizer.state[script.other.scale]["step"] == 6


async def test_a_copy_that_trains_in_a_thread_of_no_loop_must_be_named(tmp_path):
    class InThread(OnCopy):
        def train(self, round):
            with ThreadPoolExecutor(1) as pool:
                pool.submit(super().train, round).result()

    assert is_stop(await outcome(tmp_path / "unnamed", InThread()))
    for count in (3, 6):
        script = InThread(count=count)
        script.local = [script.optimizer]
        trained = await outcome(tmp_path / "named", script)
    torch.testing.assert_close(trained, OnCopy().by_hand().model.state_dict())


async def test_two_optimizers_of_equal_copies_must_be_named(tmp_path):
    script = Plain()
    critics = [OnCopy(), OnCopy()]
    script.train = lambda round: [Plain.train(script, round), *(each.train(round) for each in critics)]
    assert is_stop(await outcome(tmp_path, script))


def addresses(optimizer):
    moments = [tensor for state in optimizer.state.values() for tensor in state.values()]
    return [each.data_ptr() for each in (optimizer.param_groups[0]["lr"], *moments)]


class Captured(Plain):
    """As before the capture of a CUDA graph, it has a tensor for its rate, and has made a step."""

    def build(self):
        self.rate = torch.tensor(0.1)
        self.optimizer = torch.optim.Adam(self.model.parameters(), self.rate)
        self.loss().mul(0).backward()
        self.optimizer.step()
        self.held = [tensor for state in self.optimizer.state.values() for tensor in state.values()]
        self.captured = addresses(self.optimizer)

    def train(self, round):
        self.rate.fill_(0.1 * 0.5**round)
        super().train(round)


async def test_a_restart_restores_into_the_tensors_that_exist(tmp_path):
    await outcome(tmp_path, Captured(count=3))
    script = Captured()
    torch.testing.assert_close(await outcome(tmp_path, script), Captured().by_hand().model.state_dict())
    assert addresses(script.optimizer) == script.captured


async def test_a_bad_batch_is_undone_in_the_tensors_that_exist():
    async def program(group, number):
        script = Captured(number)
        total = torch.zeros(())
        clean = script.inputs
        inputs = iter([clean, clean * (math.nan if number == 0 else 1)])
        async for round in group.rounds(script.model, local={"total": total}):
            script.inputs = next(inputs, clean)
            script.train(round.number)
            total += script.loss().detach()
            await round.average()
            if round.number == 2:
                await group.finish()
        return addresses(script.optimizer) == script.captured and all(
            each.isfinite().all() for each in (total, *script.held)
        )

    assert succeeded(await Hosts(3, may_be_left_out=True).run(program)) == [True] * 3


@pytest.mark.parametrize("momentum", [0, 0.9])
async def test_only_an_optimizer_with_a_state_needs_its_files(momentum, tmp_path):
    for count in (3, 6):
        for path in tmp_path.glob("0/local-state-*"):
            path.unlink()
        script = Plain(count=count)
        script.optimizer = torch.optim.SGD(script.model.parameters(), 0.1, momentum=momentum)
        gc.collect()
        result = await outcome(tmp_path, script)
    assert is_stop(result) == bool(momentum)


@both
@pytest.mark.parametrize("backed_up", [0, 2])
async def test_a_folder_that_lacks_the_state_of_counted_rounds_stops_its_site(topology, backed_up, tmp_path):
    async def program(group, number):
        script = Plain(number)
        async for round in group.rounds(script.model, 6, local=[script.model[2]]):
            if (number, round.number) == (1, backed_up):
                shutil.copytree(tmp_path / "1", tmp_path / "backup")
            if (number, round.number) == (1, 4) and not is_lost.is_set():
                is_lost.set()
                await asyncio.Future()
            trained.append((number, round.number))
            script.train(round.number)
            await round.average()

    is_lost = asyncio.Event()
    trained = []
    async with sites(topology, 3, tmp_path, may_be_left_out=False) as hosts:
        for number in range(3):
            hosts.start(number, program)
        await is_lost.wait()
        await hosts.kill(1)
        restored = hosts.start(1, program, folder=tmp_path / "backup")
        await until(restored.done)
        assert is_stop(restored.exception()) and (1, 4) not in trained
        hosts.start(1, program)
        succeeded(await hosts.outcomes())
