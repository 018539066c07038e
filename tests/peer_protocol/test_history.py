"""`group.history`: each pooled number once, under its round, with who was counted."""

import asyncio
import errno
import logging

import msgspec
import numpy as np
import pytest

from p2pfl.course.status.stored_group import group_status
from p2pfl.journal import json_lines
from p2pfl.peer_protocol.status import history_file, pooled
from p2pfl.peer_protocol.status.curves import PooledCurves
from p2pfl.peer_protocol.status.history_file import HISTORY, HistoryFile, HistoryReader
from p2pfl.peer_protocol.status.pooled import HistoryIncomplete, PooledHistory, PooledResult
from tests.peer_protocol.members import Hosts, consenting, until
from tests.sweeps import full

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("one_thread")]
THREE = ["host0", "host1", "host2"]


def values(history, name):
    return [(each["round"], round(each["value"], 3)) for each in history if each["name"] == name]


def stored(home):
    reader = HistoryReader(home)
    reader.update()
    return reader.history


def training(count=3, **options):
    """After round n, the model is n, and the pooled loss 10 n."""

    async def program(group, number):
        await group.sum(1, name="rows")
        async for round in group.rounds({"w": np.zeros(2)}, count, **options):
            await asyncio.sleep(2)
            await group.average({"before": float(round.number)}, weight=1)
            await asyncio.sleep(2)
            round.state["w"] += 1
            await round.average()
            await asyncio.sleep(2)
            await group.average({"loss": 10.0 * (round.number + 1)}, weight=1)
        await group.average({"loss": -1.0}, weight=1)
        return group.history

    return program


@pytest.mark.parametrize("overlap", [full(False), True])
async def test_each_number_has_its_round_and_its_members_also_without_a_folder(overlap):
    hosts = Hosts(3)
    first, *others = await hosts.run(training(overlap=overlap))
    assert others == [first] * 2
    assert first[0] == {"name": "rows", "value": 3, "round": None, "loop": None, "step": 1, "counted": THREE}
    assert values(first, "loss") == [(1, 10), (2, 20), (3, 30), (None, -1)]
    assert values(first, "before") == [(1, 0), (2, 1), (3, 2)]
    assert values(first, "round.average") == [(1, 3), (2, 3), (3, 3)]
    hosts.groups[0].history[0]["counted"].clear()
    assert hosts.groups[0].history == first


@consenting
async def test_numbers_are_named_by_key_name_and_order_and_a_model_has_none():
    model = {"fc.weight": np.ones(3), **{f"bn{n}.num_batches_tracked": np.int64(1) for n in range(50)}}

    async def program(group, number):
        await group.start_from({"first": 1.0})
        for _ in range(2):
            async for round in group.rounds({"scalar": 0.0}, 1):
                await group.average(1.0, weight=1)
                await group.average(
                    {"loss": np.float16(2), "by": {"a": np.ones((1, 1))}, "round.average": 7.0}, weight=1
                )
                await round.average(weight=number)
                await group.sum(2**55 + 1)
                await group.average({"loss": 3.0, "model": model, "matrix": np.eye(2)}, weight=1)
                await group.average((4.0, 5.0), weight=1, name="pair")
                await group.average({"loss": 6.0}, weight=1, name="test")
                await group.average([0.0] * 129, weight=1)
        return group.history

    hosts = Hosts(4)
    history = (await hosts.run(program))[0]
    expected = {
        "value": 1, "by.a": 1, "loss": 2, "round.average (2)": 7, "round.average": 3, "value (2)": 2**57 + 4,
        "loss (2)": 3, "pair[0]": 4, "pair[1]": 5, "test.loss": 6,
    }  # fmt: skip
    assert [(each["loop"], each["name"]) for each in history] == [(loop, name) for loop in (1, 2) for name in expected]
    assert {each["name"]: each["value"] for each in history} == pytest.approx(expected)
    assert history[5]["value"] == 2**57 + 4
    assert history[4]["counted"] == ["host1", "host2", "host3"]
    assert ["129 single numbers" in str(each) for each in hosts.told(HistoryIncomplete)] == [True] * 4


async def test_a_program_without_rounds_has_each_step(tmp_path):
    async def program(group, number):
        while group.step < 3:
            await group.sum({"rows": group.step})
        return group.history

    history = (await Hosts(3, tmp_path).run(program))[0]
    assert [(each["step"], each["round"], each["value"]) for each in history] == [
        (n + 1, None, 3 * n) for n in range(3)
    ]


@pytest.mark.parametrize("step", [5, 6, full(7)], ids=["before the mean", "after the mean", "after the loss"])
async def test_a_restart_of_all_gives_no_duplicate_and_no_wrong_round(tmp_path, step):
    hosts = Hosts(3, tmp_path)
    for number in range(3):
        hosts.start(number, training())
    await until(lambda: len(hosts.groups) == 3 and all(group.step == step for group in hosts.groups.values()))
    for number in range(3):
        await hosts.kill(number)
    for _ in range(2):  # the second start finds a finished run
        for history in await hosts.run(training()):
            skipped = 2 if step == 6 else 0  # the rest of the round whose mean was saved
            assert values(history, "loss") == [*((n, 10 * n) for n in (1, 2, 3) if n != skipped), (None, -1)]
            assert values(history, "before") == [(1, 0), (2, 1), (3, 2)]
            assert values(history, "round.average") == [(1, 3), (2, 3), (3, 3)]
            assert values(history, "rows") == [(None, 3)]
    assert not hosts.told(HistoryIncomplete)
    lines = (tmp_path / "0" / HISTORY).read_text().splitlines()
    assert len(lines) == len(stored(tmp_path / "0").results)


@consenting
async def test_a_member_that_was_away_has_a_gap_and_the_others_say_who_was_counted(tmp_path):
    hosts = Hosts(4, tmp_path)
    for number in range(4):
        hosts.start(number, training(9))
    await until(lambda: len(hosts.groups) == 4 and hosts.groups[3].step == 4)
    await hosts.kill(3)
    await until(lambda: hosts.groups[0].step >= 16)
    hosts.start(3, training(9))
    whole, _, _, own = await hosts.outcomes()
    assert [each for each in own if each["round"] and each not in whole] == []
    rounds = [round for round, _ in values(own, "loss")]
    assert {1, 9} <= set(rounds) and not {2, 3, 4} & set(rounds)
    counted = {each["round"]: each["counted"] for each in whole if each["name"] == "round.average"}
    assert (counted[1], counted[3], counted[9]) == ([*THREE, "host3"], THREE, [*THREE, "host3"])


async def test_a_damaged_or_missing_file_is_named_and_its_cure_works(tmp_path):
    hosts = Hosts(3, tmp_path)
    await hosts.run(training(2))
    files = [tmp_path / str(number) / HISTORY for number in range(3)]
    lines = files[0].read_bytes().splitlines(keepends=True)
    files[0].write_bytes(b"".join([*lines[:3], b'\xff{"step": "x"}\n', *lines[4:]]))
    files[1].unlink()
    files[2].write_bytes(b"".join(lines) + lines[0][:9])  # a crash has cut it, which is no damage
    damaged, missing, whole = await hosts.run(training(3))
    told = sorted(map(str, hosts.told(HistoryIncomplete)))
    assert len(told) == 2 and all(str(file) in text and "copy" in text for file, text in zip(files, told, strict=False))
    assert (values(damaged, "loss")[0], values(missing, "loss")[0]) == ((2, 20), (3, 30))
    files[1].write_bytes(files[2].read_bytes())
    assert values((await hosts.run(training(3)))[1], "loss") == values(whole, "loss")
    assert len(hosts.told(HistoryIncomplete)) == 2


async def test_a_new_run_does_not_inherit_the_history_of_a_deleted_one(tmp_path):
    await Hosts(3, tmp_path).run(training(3))
    for file in tmp_path.glob("*/*"):
        if file.name not in (HISTORY, "group.lock"):
            file.unlink()
    assert values((await Hosts(3, tmp_path).run(training(1)))[0], "before") == [(1, 0)]
    assert values(stored(tmp_path / "0").numbers(), "before") == [(1, 0)]


@consenting
async def test_the_history_outlasts_the_loss_of_a_majority(tmp_path):
    hosts = Hosts(6, tmp_path)
    await hosts.run(training(1))
    hosts.tasks.clear()
    for number in range(3):
        hosts.start(number, training(2), gone=hosts.addresses[3:])
    assert values((await hosts.outcomes())[0], "round.average") == [(1, 6), (2, 3)]


@pytest.mark.parametrize("fails", ["opening", "writing"])
async def test_a_full_disk_stops_only_the_file(tmp_path, monkeypatch, caplog, fails):
    def full(*_, **__):
        raise OSError(errno.ENOSPC, "No space left on device")

    if fails == "opening":
        monkeypatch.setattr(history_file, "whole_file", full)
    else:
        disk = type("Full", (), {"write": full, "close": lambda _: None})
        monkeypatch.setattr(history_file, "Lines", lambda path, mode: on(disk(), json_lines.Lines(path, mode)))

    def on(file, lines):
        lines.close()
        lines._file = file
        return lines

    with caplog.at_level(logging.WARNING):
        history = (await Hosts(3, tmp_path).run(training()))[0]
    assert len(values(history, "loss")) == 4
    assert caplog.text.count(str(tmp_path / "0" / HISTORY)) == 1


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["loss", "loss {}"])
def test_the_file_is_bounded_and_keeps_the_latest_rounds_whole(tmp_path, monkeypatch, name):
    monkeypatch.setattr(pooled, "MOST_BYTES", 20_000)
    history = PooledHistory()
    file = HistoryFile(tmp_path, history, is_equal=False)
    follower = HistoryReader(tmp_path)
    for n in range(1, 2001):
        history.add(result := PooledResult(n, 1, n, {name.format(n): 0.5}, ("a", "b")))
        file.add(result)
        assert (tmp_path / HISTORY).stat().st_size <= 20_000
        follower.update()
        assert n in follower.history and not follower.fault
    file.close()
    assert stored(tmp_path).numbers() == history.numbers()
    rounds = [each["round"] for each in history.numbers()]
    assert rounds[-100:] == list(range(1901, 2001))
    assert (rounds[0] == 1) == (name == "loss")


def test_an_endless_loop_has_a_bound_of_its_own_and_thins_no_other_loop(monkeypatch):
    monkeypatch.setattr(pooled, "_ENDLESS_BYTES", 10_000)
    results = [
        PooledResult(n, 1 if n <= 200 else 3, n, {"loss": 9.0 if n == 301 else 0.5}, ("a",), is_endless=n > 200)
        for n in range(1, 1001)
    ]
    kept = PooledHistory(results).results
    assert kept[:200] == results[:200] and kept[-45:] == results[-45:] and results[300] in kept
    assert sum(len(each.line) for each in kept[200:]) <= 10_000


@pytest.mark.smoke
def test_a_long_curve_is_bounded_and_keeps_its_jumps():
    curves = PooledCurves()
    for n in range(1, 5001):
        loss = {777: 1e29, 778: -3.0}.get(n, 1 / n)
        curves.add(PooledResult(n, 1, n, {"loss": loss, f"once {n}": 0}, ("a",), ("b",) * (n == 777)))
    (loop,) = curves.shown()
    points = {point.round: msgspec.structs.astuple(point)[1:] for point in loop.curves[0].points}
    assert len(points) <= 240 and len(loop.curves) == 200
    assert (points[1], points[777], points[778], points[5000]) == ((1, ""), (1e29, "b"), (-3, ""), (1 / 5000, ""))


async def test_a_file_that_has_lost_its_last_rounds_is_named(tmp_path):
    hosts = Hosts(3, tmp_path)
    await hosts.run(training(6))
    file = tmp_path / "0" / HISTORY
    lines = file.read_bytes().splitlines(keepends=True)
    file.write_bytes(b"".join(lines[: len(lines) // 2]))
    assert [f"{file} ends after" in row.meaning for row in group_status(file.parent).troubles] == [True]
    assert not group_status(tmp_path / "1").troubles
    await hosts.run(training(7))
    assert f"{file} ends after" in str(*hosts.told(HistoryIncomplete))
