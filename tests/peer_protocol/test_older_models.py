"""A group's folder keeps a few older models, at no cost in writes, and gives them up before its disk is full."""

import errno
import os
import shutil
from itertools import accumulate
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from p2pfl.errors import JournalError
from p2pfl.journal.disk import Folder
from p2pfl.peer_protocol.member import runs
from p2pfl.peer_protocol.member.older_models import OlderModels, member_disk, older_models_in, rounds_to_keep
from p2pfl.script.stored.group_model import stored_model
from tests.peer_protocol.folders import LARGE, counting, finished, round_of
from tests.peer_protocol.members import Hosts, consenting

pytestmark = pytest.mark.slow


def histories(rounds):
    """Each present round with the older ones, if a member never has more than the rule has chosen."""
    kept = set()
    for present in rounds:
        kept = rounds_to_keep(kept)
        yield present, sorted(kept, reverse=True)
        kept.add(present)


def test_the_ages_are_as_the_page_says():
    oldest = [present - kept[-1] for present, kept in histories(range(1000)) if present >= 200]
    assert sum(age > 50 for age in oldest) / len(oldest) == 0.8
    for present, kept in histories(range(1000)):
        assert len(kept) == (present > 0) + (present > 5) + (present > 30)
        for rounds, (least, most) in zip(kept, ((1, 5), (6, 30), (31, 130)), strict=False):
            assert least <= present - rounds <= most


def test_a_long_run_has_six_that_reach_far_back():
    for present, kept in histories(range(0, 125_000, 5)):
        assert len(kept) <= (3 if present <= 1000 else 6)
        for age in (1_130, 11_130):
            assert present <= age + 1_000 or present - kept[-1] > age


@pytest.mark.smoke
@given(st.lists(st.integers(1, 12), min_size=1, max_size=300))
@example([1] * 13 + [10] + [12] * 7 + [7, 12, 5, 1])
def test_a_member_that_misses_rounds_still_has_a_model_from_before_an_accident(gaps):
    """A member that misses rounds 100 to 106 keeps 107, so its oldest model is up to seven rounds younger."""
    seen, most_missed = [*accumulate(gaps)], max(gaps) - 1
    for present, kept in histories(seen):
        assert len(kept) <= (3 if present <= 1000 else 6)
        assert present == seen[0] or kept[-1] <= max(seen[0], present - 31 + most_missed)


async def test_the_folder_has_those_models_within_its_bound(tmp_path):
    ages = {}

    def look(number, rounds):
        if number == 1:
            model = stored_model(tmp_path / "1")
            ages[rounds] = [each.rounds for each in model.older]
            files = [path.stat() for path in (tmp_path / "1").glob("*.safetensors")]
            assert sum({file.st_ino: file.st_size for file in files}.values()) <= 9 * 4 * LARGE

    await finished(tmp_path, 32, LARGE, after_round=look)
    assert [ages[rounds] for rounds in (3, 7, 20, 32)] == [[0, 1, 2], [0, 4, 5], [0, 10, 15], [0, 25, 30]]
    for rounds in ages[32]:
        assert round_of(stored_model(tmp_path / "1", rounds).tensors["w"]) == rounds


async def test_keeping_them_writes_nothing(tmp_path, monkeypatch):
    written = []
    for name, method in (("_store", Folder._store), ("_store_over", Folder._store_over)):

        def counted(folder, file, content, durable, write=method):
            if not file.startswith("group."):  # the status goes by the real time
                written.append((id(content), file, content))  # `_store_over` may pass it on to `_store`
            write(folder, file, content, durable)

        monkeypatch.setattr(Folder, name, counted)

    async def bytes_in(folder):
        written.clear()
        await finished(folder, 11, LARGE)
        return sum(len(piece) for content in {each[0]: each[2] for each in written}.values() for piece in content)

    async def ignore(*_):
        pass

    with_older = await bytes_in(tmp_path / "with")
    monkeypatch.setattr(OlderModels, "note", ignore)
    assert with_older <= await bytes_in(tmp_path / "without") + 2_000  # names and times differ in length


async def test_a_model_that_has_not_changed_is_found_in_an_earlier_file(tmp_path):
    async def program(group, number):
        model = await group.start_from({"w": np.ones(LARGE, np.float32)})
        async for round in group.rounds(model, 3):
            model["w"] += round.number
            await round.average()

    await Hosts(3, tmp_path).run(program)
    assert [round_of(stored_model(tmp_path / "0", rounds).tensors["w"]) for rounds in range(4)] == [1, 1, 2, 4]


async def test_a_new_run_has_none_of_the_run_whose_files_were_deleted(tmp_path):
    await finished(tmp_path, 4)
    for path in [*tmp_path.glob("*/kept-*"), *tmp_path.glob("*/vote-*")]:
        path.unlink()
    await finished(tmp_path, 1, size=5)
    assert [model.rounds for model in older_models_in(tmp_path / "0")] == [0, 1]


@pytest.mark.smoke
async def test_without_hard_links_a_member_warns_once(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(Path, "hardlink_to", refuse)
    await finished(tmp_path, 3)
    assert caplog.text.count("no hard links") == 3
    assert stored_model(tmp_path / "0").older == []


async def test_those_of_all_runs_go_while_there_is_still_room(tmp_path, monkeypatch, caplog):
    await finished(tmp_path, 2, run="earlier")
    monkeypatch.setattr(shutil, "disk_usage", lambda _: SimpleNamespace(free=(1 << 24) + 3 * 4 * LARGE))
    await finished(tmp_path, 2, LARGE)
    assert not [*tmp_path.rglob("older-model-*")]
    assert caplog.text.count("nearly full") == 3


def full_until_none_is_left(folder, write):
    def limited(*arguments):
        if older_models_in(folder):
            raise JournalError("no room") from OSError(errno.EDQUOT, "quota")
        write(*arguments)

    return limited


@pytest.mark.parametrize("method", ["_store", "_store_over"])
async def test_a_write_that_finds_the_disk_full_gets_their_room(method, tmp_path, monkeypatch):
    await finished(tmp_path, 2)
    disk = member_disk(tmp_path / "0/runs/other")
    disk.path.mkdir(parents=True)
    monkeypatch.setattr(Folder, method, full_until_none_is_left(tmp_path / "0", getattr(Folder, method)))
    await (disk.write if method == "_store" else disk.overwrite)("file", b"content")
    assert disk.read("file") == b"content"


async def test_a_start_on_a_full_disk_gets_their_room(tmp_path, monkeypatch):
    hosts = await finished(tmp_path, 2)

    def check(folder):
        if older_models_in(folder):
            raise OSError(errno.ENOSPC, "full")

    monkeypatch.setattr(runs, "check_writable", check)
    assert await hosts.run(counting(3)) == [3] * 3


@consenting
async def test_a_disk_that_stays_full_loses_no_saved_state(tmp_path, monkeypatch, caplog):
    """Each write of host 1 tears its file and fails, from the end of round 2 on."""

    def fail(folder, name, content, durable, write=Folder._store_over):
        if folder.path != tmp_path / "1":
            return write(folder, name, content, durable)
        write(folder, name, [b"\0" * 100], durable)
        raise JournalError(f"{name} cannot be written") from OSError(errno.ENOSPC, "full")

    def fill(number, rounds):
        if (number, rounds) == (1, 2):
            monkeypatch.setattr(Folder, "_store_over", fail)

    hosts = Hosts(4, tmp_path, latency=0.01)
    outcomes = await hosts.run(counting(3, seconds=1, after_round=fill))
    assert isinstance(outcomes.pop(1), JournalError) and outcomes == [3] * 3
    assert round_of(stored_model(tmp_path / "1").tensors["w"]) == 2
    assert "Traceback" not in caplog.text
    monkeypatch.undo()
    assert await hosts.run(counting(4, seconds=1)) == [4] * 4
