import asyncio
from random import Random

import pytest
import torch

from p2pfl.algorithms.gossip.dpsgd import DPSGD
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.algorithms.server.hierarchical import HIERARCHICAL
from p2pfl.algorithms.server.scaffold import SCAFFOLD
from p2pfl.course.simulation.fault_trial import Trial
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.rounds.durable import NotDurable, RoundCommitted, RoundStore
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.sim.faults.history import Wrote
from p2pfl.sim.faults.nemesis import Crash
from p2pfl.topology.families import build
from tests.rounds.without_torch import MIXED

CERTIFICATE = Certificate("run", 0, 1, "hash", ())


class Told(list):
    """Stands in for a node that only emits."""

    emit = list.append


@pytest.fixture
def disk():
    return SimulatedDisk(Random(0), 0.0)


async def test_a_commit_is_written_and_then_told(disk):
    told, durable = Told(), RoundStore(Journal(disk, "run"))
    await durable.commit(told, 1, {"params": torch.ones(2)}, {"loss": 0.5}, CERTIFICATE)
    assert told == [RoundCommitted(1, CERTIFICATE)]
    found = Journal(disk, "run").last()
    assert (found.rounds, found.certificate, found.metrics) == (1, CERTIFICATE, {"loss": 0.5})
    assert str(told[0]) == "round 1 is committed: 0 updates"
    assert durable.run == "run"


async def test_a_full_disk_is_told_loudly_and_ends_nothing(disk):
    told, durable = Told(), RoundStore(Journal(disk, "run"))
    await durable.commit(told, 1, {"round": 1}, {})
    disk.full = True
    await durable.commit(told, 2, {"round": 2}, {})
    await durable.keep(told, "update", {"round": 2})
    assert [type(event) for event in told] == [RoundCommitted, NotDurable, NotDurable]
    assert str(told[1]).startswith("WARNING: round 2 would not survive a crash: ")
    assert "'update'" in str(told[2])
    assert Journal(disk, "run").last().rounds == 1
    disk.full = False
    await durable.commit(told, 3, {"round": 3}, {})
    assert Journal(disk, "run").last().rounds == 3


async def test_a_result_is_written_even_if_the_link_is_lost_over_which_it_came(disk):
    disk.sync_seconds = 20.0
    told, ended, durable = Told(), [], RoundStore(Journal(disk, "run"))
    with pytest.raises(TimeoutError):
        async with asyncio.timeout(1):
            await durable.conclude(told, 3, {"served": 1}, lambda: ended.append(len(told)))
    assert not ended
    await durable.conclude(told, 3, {"served": 1}, lambda: ended.append("twice"))
    assert ended == [1], "it ends once, behind the commit"
    assert Journal(disk, "run").last().final


async def test_without_a_journal_nothing_is_written_or_told():
    told, durable = Told(), RoundStore(None)
    await durable.commit(told, 1, {}, {})
    await durable.keep(told, "update", {})
    await durable.conclude(told, 1, {}, told.clear)
    assert not told
    assert durable.run == ""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("course", "seat", "settings"),
    [
        (FEDAVG, 0, {}),
        (FEDAVG, 1, {}),
        (MIXED, 2, {}),
        (FEDAVG, 2, {"coordinator": "elect"}),
        (SCAFFOLD, 1, {}),
        (HIERARCHICAL, 1, {}),
        (HIERARCHICAL, 3, {}),
        (DPSGD, 1, {}),
    ],
)
def test_who_is_killed_with_the_result_on_its_disk_ends_with_it_though_nobody_is_left(course, seat, settings):
    n = 5 if course is HIERARCHICAL else 4
    subject = Trial(course, course.settings(rounds=2, rejoin_seconds=0.0, **settings), build(course.family, n), ())
    quiet = subject.run(0, ())
    begun = [entry.seconds for entry, file in quiet.of(Wrote) if entry.seat == seat and "copy" in file.name]
    killed = min(begun) + 1e-6  # the copy of what is there is being written
    played = subject.run(0, (Crash(killed, killed + 12, seat),))
    assert any(entry.seat == seat and entry.seconds >= killed + 12 for entry in played.entries), "it was restarted"
    assert torch.equal(played.models[seat], quiet.models[seat])
