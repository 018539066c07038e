"""sent.jsonl is rotated, and its readers lose and double nothing."""

import asyncio
import json
from pathlib import Path

import numpy as np
import pytest

from p2pfl import run_virtual
from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.course.status.sent import SentRecord, read_sent
from p2pfl.journal import sent_files
from p2pfl.journal.sent_files import SentFile, newest_sent, sent_totals
from p2pfl.studies.jobs.store import JobRecord
from tests.peer_protocol.members import Hosts

ENDLESS = {"course": {"name": "fedavg", "rounds": 10**12}}


class Killed(BaseException):
    pass


@pytest.fixture(autouse=True)
def short_files(monkeypatch):
    monkeypatch.setattr(sent_files, "_FULL_BYTES", 1000)
    monkeypatch.setattr(sent_files, "_RETRY_BYTES", 100)


def line(round, to="a"):
    return json.dumps({"time": round, "round": round, "what": "model update", "to": [to], "bytes": 7})


def write(folder, rounds, **options):
    file = SentFile(folder, **options)
    try:
        for round in rounds:
            file.rotate_if_full()
            file.add(line(round))
            file.add(line(round, "b"))
    finally:
        file.close()


def earlier(folder):
    return sorted(folder.glob("sent-earlier/*.jsonl"))


def assert_has(folder, last):
    items = newest_sent(folder, 1000)
    assert [(item.round, item.to) for item in items] == [(round, ["a", "b"]) for round in range(last, 0, -1)]
    assert [(each.items, each.rounds, each.bytes) for each in sent_totals(folder)] == [(last, last, 14 * last)]


def test_all_lines_stay_and_pages_cross_files(tmp_path):
    write(tmp_path, range(1, 60))
    write(tmp_path, range(60, 101))
    assert_has(tmp_path, 100)
    assert max(path.stat().st_size for path in tmp_path.rglob("*.jsonl")) < 1200
    for skip in range(0, 120, 7):
        assert [item.round for item in newest_sent(tmp_path, 20, skip)] == [*range(100, 0, -1)][skip : skip + 20]


async def test_a_start_reads_only_the_newest_files(tmp_path, monkeypatch):
    with RunFolder(tmp_path, ENDLESS, "run") as folder:
        write(folder.path, range(1, 201))
        read = set()
        real = Path.open
        monkeypatch.setattr(Path, "open", lambda path, *more, **named: read.add(path) or real(path, *more, **named))
        record = SentRecord()
        record.open(folder)
    assert read.isdisjoint(earlier(folder.path)[:-4])
    assert (record.count, record.since) == (200, 1)
    assert [item.round for item in record.latest] == [*range(200, 180, -1)]
    assert record.answer(may_show_rows=False).answer == "200 updates"


@pytest.mark.parametrize("step", ["make_owned_folder", "totals_of", "sync", "whole_file"])
def test_a_crash_in_a_rotation_loses_and_doubles_nothing(tmp_path, monkeypatch, step):
    def die(*_):
        raise Killed

    write(tmp_path, range(1, 31))
    with monkeypatch.context() as patch, pytest.raises(Killed):
        patch.setattr(sent_files, step, die)
        patch.setattr(SentFile, "close", lambda file: file._lines.close())
        write(tmp_path, range(31, 60))
    last = newest_sent(tmp_path, 1)[0].round
    assert_has(tmp_path, last)
    write(tmp_path, range(last + 1, 80))
    assert_has(tmp_path, 79)


def test_a_line_that_a_crash_has_cut_does_not_spoil_the_next(tmp_path):
    (tmp_path / "sent.jsonl").write_text(line(1)[:20])
    write(tmp_path, [1])
    assert_has(tmp_path, 1)


def test_a_file_that_cannot_be_renamed_grows_until_it_can(tmp_path, monkeypatch, caplog):
    def refuse(*_):
        raise PermissionError(13, "another program has it open")

    with monkeypatch.context() as patch:
        patch.setattr(Path, "rename", refuse)
        write(tmp_path, range(1, 31))
    assert "cannot be rotated" in caplog.text and not earlier(tmp_path)
    write(tmp_path, [31])
    assert len(earlier(tmp_path)) == 1
    assert_has(tmp_path, 31)


def test_lines_wait_while_no_new_file_can_be_made(tmp_path, monkeypatch):
    def refuse(*_):
        raise OSError(28, "No space left on device")

    file = SentFile(tmp_path)
    monkeypatch.setattr(sent_files, "Lines", refuse)
    for round in range(1, 31):
        file.rotate_if_full()
        file.add(line(round))
        file.add(line(round, "b"))
    monkeypatch.undo()
    file.close()
    assert_has(tmp_path, 30)


def test_a_rotation_while_a_reader_begins_hides_nothing(tmp_path, monkeypatch):
    write(tmp_path, range(1, 21))
    real = sent_files._numbers

    def overtaken(folder):
        numbers = real(folder)
        monkeypatch.setattr(sent_files, "_numbers", real)
        write(tmp_path, range(21, 41))
        return numbers

    monkeypatch.setattr(sent_files, "_numbers", overtaken)
    assert_has(tmp_path, 40)


def test_archived_files_stay_in_the_totals_and_their_numbers_are_not_used_again(tmp_path):
    write(tmp_path, range(1, 51))
    archived = earlier(tmp_path)
    for path in archived:
        path.unlink()
    write(tmp_path, range(51, 101))
    assert sent_totals(tmp_path)[0].items == 100
    assert earlier(tmp_path)[0] > archived[-1]


@pytest.mark.parametrize("creates", [False, True], ids=["nocreate", "create"])
def test_logrotate_may_rename_and_compress_the_open_file(tmp_path, creates):
    path = tmp_path / "sent.jsonl"
    archived = []
    file = SentFile(tmp_path)
    for round in range(1, 10):
        file.rotate_if_full()
        file.add(line(round))
        if round % 3 == 0:
            moved = path.rename(tmp_path / "sent.jsonl.1")
            if creates:
                path.touch()
            archived += moved.read_text().splitlines()
            moved.unlink()
    file.close()
    assert archived == [line(round) for round in range(1, 10)]


def test_damaged_totals_are_made_again(tmp_path):
    write(tmp_path, range(1, 51))
    (tmp_path / "sent-earlier/totals.json").write_text("{")
    assert_has(tmp_path, 50)
    write(tmp_path, [])
    assert json.loads((tmp_path / "sent-earlier/totals.json").read_text())["last"] == len(earlier(tmp_path))


def test_the_long_file_of_a_release_opens_with_its_totals(tmp_path):
    total = (
        '{"time":9,"round":9,"what":"model update: the total of rounds 1 to 9","to":["c"],"recipients":1,"bytes":63,'
        '"epsilon":null,"kind":"model update","since":1,"first_round":1,"rounds":9,"items":9}'
    )
    (tmp_path / "sent.jsonl").write_text("\n".join([total, *map(line, range(10, 101)), ""]))
    before = (read_sent(tmp_path), sent_totals(tmp_path))
    write(tmp_path, [])
    assert earlier(tmp_path) and (read_sent(tmp_path), sent_totals(tmp_path)) == before
    assert [(each.items, each.bytes, each.to) for each in before[1]] == [(100, 700, ["c", "a"])]


def test_a_file_that_several_processes_write_is_not_rotated(tmp_path):
    write(tmp_path, range(1, 31), is_shared=True)
    write(tmp_path, [31], is_shared=True)
    assert not earlier(tmp_path)


def test_a_new_run_of_the_same_name_begins_without_the_earlier_files(tmp_path):
    (tmp_path / "run").mkdir()
    write(tmp_path / "run", range(1, 51))
    with RunFolder(tmp_path, ENDLESS, "run") as folder:
        assert not sent_totals(folder.path)


def test_the_file_of_a_job_is_rotated(tmp_path):
    record = object.__new__(JobRecord)
    record.folder = tmp_path
    for _ in range(50):
        record.note_sent("sums", ["east"], 3)
    assert earlier(tmp_path) and sent_totals(tmp_path)[0].bytes == 150


@pytest.mark.slow
def test_a_group_keeps_the_lines_of_all_steps_over_a_restart(tmp_path):
    async def program(group, number):
        for _ in range(6):
            await group.sum(np.ones(3))
        await asyncio.sleep(1)
        return group.step

    async def twice():
        hosts = Hosts(3, tmp_path)
        await hosts.run(program)
        return await hosts.run(program)

    last = run_virtual(twice())[0]
    for folder in tmp_path.iterdir():
        assert earlier(folder)
        assert {item.round for item in read_sent(folder)} >= set(range(1, last + 1))
