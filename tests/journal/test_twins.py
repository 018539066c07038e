import asyncio
import os
from random import Random

import numpy as np
import pytest

from p2pfl.errors import JournalError
from p2pfl.journal.disk import UNFINISHED, Folder
from p2pfl.journal.journal import Journal
from p2pfl.journal.state import dump
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.loop import run_virtual

VOTES = ("kept-vote.safetensors", "kept-vote.twin.safetensors")


async def voted(terms: int, seed: int = 0) -> SimulatedDisk:
    disk = SimulatedDisk(Random(seed), 0)
    journal = Journal(disk, "run")
    for term in range(1, terms + 1):
        await journal.keep("vote", {"term": term})
    return disk


@pytest.mark.slow
@pytest.mark.parametrize("name", ["vote", "update"])
def test_a_crash_at_any_moment_leaves_the_last_saved_state_or_the_next(name):
    async def lives(seed: int) -> None:
        rng = Random(seed)
        disk = SimulatedDisk(rng, 0.005)
        saved = 0

        async def write() -> None:
            nonlocal saved
            journal = Journal(disk, "run")
            while True:
                await journal.keep(name, {"term": saved + 1, "filling": "x" * rng.randrange(3)})
                saved += 1

        for _ in range(4):
            task = asyncio.create_task(write())
            await asyncio.sleep(rng.uniform(0, 0.04))
            task.cancel()
            disk.crash()
            found = (Journal(disk, "run").intact(name) or {"term": 0})["term"]
            assert found in (saved, saved + 1)
            saved = found

    for seed in range(25):
        run_virtual(lives(seed))


@pytest.mark.parametrize("terms", [1, 2, 3])
@pytest.mark.parametrize("file", VOTES)
async def test_a_destroyed_file_never_brings_an_earlier_vote_back(terms, file):
    disk = await voted(terms)
    await disk.write(file, b"rubbish")
    journal = Journal(disk, "run")
    assert journal.intact("vote") == {"term": terms}
    assert [file in sentence for sentence in journal.damage] == [True]
    for each in VOTES:
        await disk.write(each, UNFINISHED + b"rubbish")
    with pytest.raises(JournalError):
        journal.intact("vote")


async def test_nor_does_a_turned_bit_after_a_power_failure():
    for seed in range(20):
        disk = await voted(3, seed)
        disk.crash()
        disk.rot(VOTES[0])
        assert Journal(disk, "run").intact("vote") == {"term": 3}


@pytest.mark.parametrize("name", ["vote", "update"])
async def test_the_one_file_of_an_earlier_format_is_continued(name):
    disk = SimulatedDisk(Random(0), 0)
    await disk.write(f"kept-{name}.safetensors", *dump({"term": 7}))
    journal = Journal(disk, "run")
    assert journal.intact(name) == {"term": 7}
    for term in (8, 9):
        await journal.keep(name, {"term": term})
        assert Journal(disk, "run").intact(name) == {"term": term}
    assert journal.names() == [name]
    await journal.drop(name)
    assert not list(disk.names())


async def test_an_update_that_a_kill_has_interrupted_is_no_damage():
    disk = SimulatedDisk(Random(0), 0)
    await Journal(disk, "run").keep("update", {"round": 1})
    await disk.write("kept-update.twin.safetensors", UNFINISHED + b"half of it")
    journal = Journal(disk, "run")
    assert (journal.kept("update"), journal.damage) == ({"round": 1}, [])


@pytest.mark.parametrize("name", ["vote", "update"])
async def test_a_state_takes_one_sync(tmp_path, monkeypatch, name):
    journal, synced = Journal(Folder(tmp_path), "run"), []
    for round in range(5):
        if round == 2:
            monkeypatch.setattr(os, "fsync", synced.append)
        await journal.keep(name, {"params": np.full(3, round)})
    assert len(synced) == 3
    assert Journal(Folder(tmp_path), "run").kept(name)["params"][0] == 4
