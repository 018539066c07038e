"""Two pasts of a run meet, after most members have restored a backup. One wins, or the smaller side stops."""

import asyncio
import shutil
from dataclasses import replace

import numpy as np
import pytest

from p2pfl.consensus import seating
from p2pfl.errors import CourseError
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.reporter import StatusReporter
from p2pfl.peer_protocol.member import forks
from p2pfl.peer_protocol.member.forks import CommittedPast, RunForked
from tests.peer_protocol.members import Hosts, consenting, until

ROUNDS = 5
PAST = CommittedPast(commits=10, version=5, stamps=((1, 7),), state="a")


@pytest.mark.parametrize(
    ("other", "is_fork"),
    [
        (PAST, False),
        (CommittedPast(), False),
        (replace(PAST, commits=11), False),
        (CommittedPast(12, 7, ((1, 7), (6, 8)), "b"), False),
        (CommittedPast(12, 7, ((1, 7), (5, 8)), "b"), True),
        (CommittedPast(10, 4, ((1, 7),), "b"), True),
        (CommittedPast(12, 4, ((1, 7),), "b"), True),
        (CommittedPast(9, 4, ((1, 7),), "b"), False),
        (CommittedPast(9, 4, ((1, 7),), "b", unproven_rounds=10), True),
    ],
)
def test_pasts_contradict_unless_one_can_lead_to_the_other(other, is_fork):
    assert PAST.contradicts(other) == other.contradicts(PAST) == is_fork


class Fork:
    """A round adds 1 before the restore, and 10 after it. The backup is from after the first round."""

    def __init__(self, folder, count, **options):
        self.hosts = Hosts(count, folder / "run", latency=0.03, **options)
        self.backup = folder / "backup"
        self.gain = 1
        self.rounds = 0

    async def script(self, group, number):
        model = {"w": np.zeros(4)}
        async for each in group.rounds(model, ROUNDS):
            await asyncio.sleep(10)
            model["w"] += self.gain
            trained = model["w"][0]
            await each.average()
            assert not each.counted or model["w"][0] == pytest.approx(trained)
            pooled = await group.average(float(model["w"][0]), weight=1, name="w")
            assert not group.counted or pooled == pytest.approx(model["w"][0])
            self.rounds = each.number + 1
        return round(model["w"][0])

    def start(self, *numbers):
        for number in numbers:
            self.hosts.start(number, self.script)

    async def reach(self, rounds):
        await until(lambda: self.rounds >= rounds)
        await asyncio.sleep(2)

    async def run_first_past(self, rounds):
        self.start(*range(len(self.hosts.addresses)))
        await self.reach(1)
        shutil.copytree(self.hosts.folder, self.backup)
        await self.reach(rounds)
        for number in list(self.hosts.tasks):
            await self.hosts.kill(number)
        self.gain, self.rounds = 10, 1

    def restore(self, *numbers):
        for name in map(str, numbers):
            shutil.rmtree(self.hosts.folder / name)
            shutil.copytree(self.backup / name, self.hosts.folder / name)
        self.start(*numbers)

    async def assert_stops(self, *numbers):
        for number in numbers:
            with pytest.raises(CourseError, match="backup"):
                async with asyncio.timeout(700):
                    await self.hosts.tasks[number]
        assert self.hosts.told(RunForked)


@consenting
@pytest.mark.slow
async def test_a_member_that_meets_another_past_in_an_election_stops_and_its_cure_works(tmp_path):
    fork = Fork(tmp_path, 4)
    await fork.run_first_past(3)
    fork.restore(0, 1, 2)
    await fork.reach(3)
    await fork.hosts.kill(0)
    fork.start(3)
    await fork.assert_stops(3)
    fork.restore(3)
    assert await fork.hosts.outcomes() == [41] * 3


@consenting
@pytest.mark.slow
async def test_members_that_have_finished_another_past_give_no_second_result(tmp_path):
    fork = Fork(tmp_path, 5)
    await fork.run_first_past(ROUNDS)
    fork.restore(0, 2, 4)
    await fork.reach(ROUNDS - 1)
    fork.start(1, 3)
    await fork.assert_stops(1, 3)
    assert (await fork.hosts.outcomes())[::2] == [41] * 3


@pytest.mark.slow
async def test_members_that_take_the_longer_past_and_end_at_once_do_not_stop_its_holder(tmp_path, monkeypatch):
    monkeypatch.setattr(forks, "_ASKING_SECONDS", 500)  # so they are gone before it asks again
    fork = Fork(tmp_path, 4, masked=False)
    await fork.run_first_past(ROUNDS)
    fork.restore(1, 2, 3)
    await fork.reach(2)
    fork.start(0)
    assert await fork.hosts.outcomes(1000) == [ROUNDS] * 4


@pytest.mark.slow
async def test_a_restored_leader_takes_the_rounds_that_it_only_lacks(tmp_path):
    fork = Fork(tmp_path, 4, patience=1000)
    await fork.run_first_past(4)
    fork.restore(0, 1, 2)
    await asyncio.sleep(3)
    await fork.hosts.kill(0)
    fork.start(0, 3)
    assert await fork.hosts.outcomes(60) == [14] * 4
    assert not fork.hosts.told(RunForked)


@pytest.mark.slow
async def test_a_bare_majority_that_restarts_votes_out_none_of_its_own(tmp_path):
    fork = Fork(tmp_path, 5, masked=False)
    await fork.run_first_past(1)
    fork.start(0, 1, 2)
    assert await fork.hosts.outcomes() == [41] * 3
    assert not fork.hosts.told(RunForked)


@pytest.mark.slow
async def test_a_value_from_a_replaced_model_does_not_count_in_the_result_of_the_other_past(tmp_path, monkeypatch):
    fork = Fork(tmp_path, 4, masked=False)
    propose = Commits.propose

    async def hang_at(version):
        """Return once the leader has the values for this version, which it never commits."""
        reached = asyncio.Event()

        async def hang(commits, node, state, recipe=None):
            if state.version == version and not reached.is_set():
                reached.set()
                await asyncio.Future()
            await propose(commits, node, state, recipe)

        monkeypatch.setattr(Commits, "propose", hang)
        await reached.wait()

    first = asyncio.create_task(fork.run_first_past(3))
    await hang_at(7)  # the first past ends with the mean of round 3, and so still has the number of round 2
    fork.rounds = 3
    await first
    monkeypatch.setattr(seating, "changed_voters", lambda voters, *_: voters)  # so the first past stays the longer one
    fork.restore(0, 1, 2)
    await hang_at(5)  # the number of round 2
    await fork.hosts.kill(0)
    fork.start(3)
    assert await fork.hosts.outcomes() == [23] * 3


@pytest.mark.slow
async def test_the_leader_adds_no_value_from_another_state_of_its_version(monkeypatch):
    report_of = StatusReporter._report_of

    def with_other_stamp(reporter, status, *further):
        report = report_of(reporter, status, *further)
        return replace(report, stamp=0) if reporter._node.name == "host2" and status.version == 2 else report

    async def script(group, number):
        return [await group.sum(1) for _ in range(3)]

    monkeypatch.setattr(StatusReporter, "_report_of", with_other_stamp)
    assert await Hosts(3, masked=False).run(script) == [[3, 3, 2]] * 3
