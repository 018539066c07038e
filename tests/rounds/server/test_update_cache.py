"""What is owed, by itself. What clients make of it is in test_outbox.py and test_arrays.py."""

from random import Random
from typing import Any

import numpy as np
import pytest

from p2pfl.journal.journal import Journal
from p2pfl.journal.state import State
from p2pfl.rounds.durable import RoundStore
from p2pfl.rounds.messages import MODEL, Update
from p2pfl.rounds.server.update_cache import UpdateCache
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.wire.tensor import Tensors, TensorSpec
from tests.rounds.test_durable import Told

SCHEMA = (TensorSpec(MODEL, "f32", (2,)),)


def pack(params: Tensors) -> State:
    return {"vector": np.frombuffer(params[MODEL], "<f4")}


def unpack(kept: State) -> Tensors:
    return Tensors(SCHEMA, (np.asarray(kept["vector"]).data,))


async def test_an_update_is_made_once_and_outlives_the_process() -> None:
    disk, made, node = SimulatedDisk(Random(0)), list[int](), Told()

    async def ask(owed: UpdateCache, round: int) -> Update:
        async def make() -> Update:
            made.append(round)
            return Update(round, unpack({"vector": np.full(2, len(made), np.float32)}), 3, None)

        told: Any = node
        return await owed.update(told, f"{round}/model", make)

    first = UpdateCache(RoundStore(Journal(disk, "run")), pack, unpack)
    assert first.kept is None
    before = [await ask(first, 4), await ask(first, 4)]
    again = UpdateCache(RoundStore(Journal(disk, "run")), pack, unpack)
    assert again.kept is not None
    assert [*before, await ask(again, 4)] == [before[0]] * 3
    assert made == [4]
    await ask(again, 5)
    assert made == [4, 5]


async def test_the_disk_is_read_once_and_not_in_each_round(monkeypatch: pytest.MonkeyPatch) -> None:
    disk, read, node = SimulatedDisk(Random(0)), list[str](), Told()
    look = disk.read

    def noted(name: str) -> bytes | None:
        read.append(name)
        return look(name)

    monkeypatch.setattr(disk, "read", noted)
    owed = UpdateCache(RoundStore(Journal(disk, "run")), pack, unpack)
    for round in range(5):

        async def make(round: int = round) -> Update:
            return Update(round, unpack({"vector": np.zeros(2, np.float32)}), 3, None)

        told: Any = node
        await owed.update(told, f"{round}/model", make)
    assert read == ["kept-update.safetensors", "kept-update.twin.safetensors"]
