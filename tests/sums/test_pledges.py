import os
from contextlib import suppress
from itertools import count
from random import Random

import pytest

from p2pfl.errors import AggregationAborted, JournalError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sums.masked.pledges import MaskedFor, Pledges
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord


@pytest.mark.slow
async def test_a_round_writes_no_more_than_an_earlier_one_and_no_basis_is_forgotten(tmp_path):
    def started():
        return Pledges(Journal(disk, "run"), SiteMinimums(record=SumRecord(tmp_path / "sums", "run")))

    disk = SimulatedDisk(Random(0))
    pledges = started()
    sizes = []
    for round in range(100, 140):
        await pledges.give(f"update{round}")
        await pledges.reveal(f"model{round}", "session")
        sizes.append(sum(len(disk.read(name)) for name in disk.names()))
    assert sizes[-1] == sizes[20]
    restarted = started()
    assert restarted.is_used("model100") and "update139" in restarted.given


@pytest.mark.slow
@pytest.mark.parametrize("has_file", [False, True])
@pytest.mark.parametrize("seed", range(6))
async def test_no_pledge_is_lost_in_a_power_failure(tmp_path, has_file, seed):
    def started():
        record = SumRecord(tmp_path / "sums", "run") if has_file else None
        return Pledges(Journal(disk, "run"), SiteMinimums(record=record))

    disk = SimulatedDisk(Random(seed), 0)
    pledges = started()
    for round in range(3):
        await pledges.give(f"update{round}")
        await pledges.reveal(f"model{round}", f"session{round}")
    await pledges.give("update3")
    disk.crash()
    pledges = started()
    assert list(pledges.given) == [f"update{round}" for round in range(4)]
    assert pledges.is_used("model2") and pledges.revealed_session == "session2"


async def test_a_run_folder_that_is_moved_to_another_host_has_its_pledges(tmp_path):
    disk = SimulatedDisk(Random(0), 0)
    pledges = Pledges(Journal(disk, "run"), SiteMinimums(record=SumRecord(tmp_path / "here", "run")))
    await pledges.give("update")
    await pledges.reveal("model", "session")
    moved = Pledges(Journal(disk, "run"), SiteMinimums(record=SumRecord(tmp_path / "there", "run")))
    assert moved.is_used("model") and "update" in moved.given


def test_the_vectors_of_another_run_are_not_this_runs(tmp_path):
    SumRecord(tmp_path / "sums", "other").give("update")
    assert not SumRecord(tmp_path / "sums", "run").given


@pytest.mark.parametrize(
    ("has_file", "limit", "reads_given", "expected"),
    [(True, 0, True, [0, 1, 2]), (True, 9, True, [1, 2, 3]), (False, 0, True, [0, 1, 2]), (False, 0, False, [0, 0, 1])],
)
async def test_each_pledge_takes_one_sync(tmp_path, monkeypatch, has_file, limit, reads_given, expected):
    minimums = SiteMinimums(record=SumRecord(tmp_path / "sums") if has_file else None, sessions_per_hour=limit)
    pledges = Pledges(Journal(Folder(tmp_path), "run"), minimums, reads_given=reads_given)
    await pledges.give("first")
    synced = []
    monkeypatch.setattr(os, "fsync", synced.append)
    pledges.begin("model")
    counts = [len(synced)]
    await pledges.give("update")
    counts.append(len(synced))
    await pledges.reveal("model", "session")
    assert [*counts, len(synced)] == expected


def of_a_group(disk):
    return Pledges(Journal(disk, "run"), SiteMinimums(), is_endless=True, reads_given=False)


def size_of_pledges(disk):
    return len(disk.read("kept-secagg.safetensors"))


@pytest.mark.slow
async def test_the_file_of_a_groups_pledges_stays_short_and_the_last_thousand_bases_outlast_restarts():
    disk = SimulatedDisk(Random(0), 0)
    sizes = []
    for step in range(1200):
        if step % 50 == 0:
            disk.crash()
            pledges = of_a_group(disk)
            assert all(pledges.is_used(f"{each:016}") for each in range(max(0, step - 1000), step))
        await pledges.give(f"value{step}")
        await pledges.reveal(f"{step:016}", "session")
        sizes.append(size_of_pledges(disk))
    assert max(sizes[100:]) <= max(sizes[:100]) + 16  # the number of the write gets more digits
    assert len(list(disk.names())) == 4


@pytest.mark.parametrize("failing", range(5))
async def test_the_pledges_of_a_release_are_moved_and_a_crash_meanwhile_loses_none(monkeypatch, failing):
    disk = SimulatedDisk(Random(failing), 0)
    bases = [f"{step:016}" for step in range(900)]
    await Journal(disk, "run").keep("secagg", {"given": " ".join(bases), "revealed": "", "models": " ".join(bases)})
    writes = count()
    write = disk.write

    async def write_or_fail(name, *content):
        if next(writes) == failing:
            raise JournalError("the power is off")
        await write(name, *content)

    monkeypatch.setattr(disk, "write", write_or_fail)
    with suppress(AggregationAborted):
        await of_a_group(disk).give("value")
    disk.crash()
    monkeypatch.undo()
    await of_a_group(disk).give("value")
    assert size_of_pledges(disk) < 1000
    assert all(map(of_a_group(disk).is_used, bases))


async def test_one_damaged_file_of_earlier_bases_loses_none_and_two_stop_the_member():
    disk = SimulatedDisk(Random(0), 0)
    pledges = of_a_group(disk)
    for step in range(150):
        await pledges.reveal(str(step), "session")
    await disk.write("kept-secagg-earlier.safetensors", b"rubbish")
    assert all(map(of_a_group(disk).is_used, map(str, range(150))))
    await disk.write("kept-secagg-earlier.twin.safetensors", b"rubbish")
    with pytest.raises(JournalError):
        of_a_group(disk)


def test_many_models_do_not_make_a_member_forget_one_that_it_has_masked():
    pledges = Pledges(None, SiteMinimums(), is_endless=True)
    for number in range(1100):
        pledges.note_masked(f"model{number}", MaskedFor(None, is_dispensable=True), outlives_process=True)
    assert pledges.is_used("model0")


@pytest.mark.parametrize("seed", range(6))
async def test_the_revealed_step_outlasts_a_power_failure_beside_a_record_too(tmp_path, seed):
    def started():
        return Pledges(Journal(disk, "run"), SiteMinimums(record=SumRecord(tmp_path / "sums", "run")))

    disk = SimulatedDisk(Random(seed), 0)
    pledges = started()
    for step in range(5):
        await pledges.reveal(f"value{step}", "session", step)
    disk.crash()
    with pytest.raises(AggregationAborted):
        started().begin("another value", step=4)
