import asyncio
import os
from random import Random

import numpy as np
import pytest

from p2pfl.journal import held as held_module
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.disk import Disk, Folder
from p2pfl.journal.journal import Commit, Journal
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.loop import run_virtual
from p2pfl.sums.vectors import vector_hash

SIZE = 1 << 16


def array(value: int) -> np.ndarray:
    return np.full(SIZE, value, np.uint8)


class Holder:
    """Saves states, and wants the last one while it saves the next."""

    def __init__(self, disk: Disk) -> None:
        self.journal = Journal(disk, "run")
        self.files = list(self.journal.held.states())

    async def hold(self, **values: int) -> None:
        state = {name: array(value) for name, value in values.items()}
        hashes = {name: vector_hash(each) for name, each in state.items()}
        self.files = [await self.journal.held.save(state, hashes, self.files)]

    async def commit(self, rounds: int, *, final: bool = False) -> None:
        certificate = Certificate("run", rounds - 1, 1, vector_hash(array(rounds)), ())
        await self.journal.commit(Commit(rounds, {"params": array(rounds)}, certificate, final=final))


def held(disk: Disk) -> list[dict[str, int]]:
    states = Journal(disk, "run").held.states().values()
    return [{name: int(each[0]) for name, each in state.items()} for state in states]


def models_in(disk: Disk, prefix: str = "") -> int:
    return sum(len(disk.read(name)) for name in disk.names() if name.startswith(prefix)) // SIZE


async def test_an_array_that_has_not_changed_is_stored_once_and_stays():
    disk = SimulatedDisk(Random(0), 0)
    holder = Holder(disk)
    await holder.hold(model=1, best=1)
    assert models_in(disk) == 1
    for step in range(2, 9):
        await holder.hold(model=1, metrics=step)
        assert {"model": 1, "metrics": step} in held(disk)
    assert models_in(disk) == 3


async def test_a_round_names_its_held_model_and_takes_one_sync_with_it(tmp_path, monkeypatch):
    disk, synced = Folder(tmp_path), []
    holder = Holder(disk)
    for rounds in range(1, 8):
        if rounds == 4:
            monkeypatch.setattr(os, "fsync", synced.append)
        await holder.hold(params=rounds)
        await holder.commit(rounds)
    assert (len(synced), models_in(disk, "round-"), models_in(disk)) == (4, 0, 3)
    assert Journal(disk, "run").last().state["params"][0] == 7


async def test_the_models_of_the_last_two_rounds_stay():
    disk = SimulatedDisk(Random(0), 0)
    holder = Holder(disk)
    for rounds in (1, 2):
        await holder.hold(params=rounds)
        await holder.commit(rounds)
    (newest,) = holder.files
    for later in (3, 4, 5):
        await holder.hold(params=later)
    assert Journal(disk, "run").last().rounds == 2
    disk.rot(newest)
    journal = Journal(disk, "run")
    assert journal.last().state["params"][0] == 1
    assert f"{newest} is skipped" in journal.damage[0]


async def test_the_result_of_a_run_needs_no_held_state():
    disk = SimulatedDisk(Random(0), 0)
    holder = Holder(disk)
    await holder.hold(params=1)
    await holder.commit(1, final=True)
    assert models_in(disk, "round-") == 2


async def test_nothing_relies_on_a_file_that_a_killed_process_may_not_have_synced():
    disk = SimulatedDisk(Random(0), 0)
    await Holder(disk).hold(params=1)
    holder = Holder(disk)
    await holder.commit(1)
    await holder.hold(params=1, other=2)
    assert models_in(disk) == 4


@pytest.mark.slow
@pytest.mark.parametrize("torn", [False, True])
def test_a_crash_at_any_moment_leaves_the_last_saved_state(torn):
    async def lives(seed: int) -> None:
        rng = Random(seed)
        disk = SimulatedDisk(rng, 0.005)
        disk.torn = torn
        saved: dict[str, int] = {}

        async def write() -> None:
            holder = Holder(disk)
            while True:
                state = {**saved, rng.choice("abc"): rng.randrange(6)}
                await holder.hold(**state)
                saved.update(state)

        for _ in range(3):
            task = asyncio.create_task(write())
            await asyncio.sleep(rng.uniform(0.01, 0.06))
            task.cancel()
            disk.crash()
            assert saved in held(disk)

    for seed in range(10):
        run_virtual(lives(seed))


async def test_a_large_state_whose_saving_is_cancelled_is_not_written_twice(monkeypatch):
    monkeypatch.setattr(held_module, "HUGE_BYTES", SIZE)
    disk = SimulatedDisk(Random(0), 1.0)
    holder = Holder(disk)
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(0.5):
            await holder.hold(params=1)
    async with asyncio.timeout(0.75):
        await holder.hold(params=1)
    assert held(disk) == [{"params": 1}]


async def test_huge_states_of_other_models_are_not_read_but_the_arrays_that_a_wanted_one_shares_are(monkeypatch):
    monkeypatch.setattr(held_module, "HUGE_BYTES", SIZE)
    disk = SimulatedDisk(Random(0))
    holder = Holder(disk)
    await holder.hold(params=1)
    await holder.hold(params=2, earlier=1)
    (state,) = Journal(disk, "run").held.states({vector_hash(array(2))}).values()
    assert {name: each[0] for name, each in state.items()} == {"params": 2, "earlier": 1}
