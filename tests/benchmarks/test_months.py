"""An endless run keeps no more in a late round than in an early one. Its bounds are made small here."""

import gc
import threading
from collections import deque

import numpy as np
import pytest

import p2pfl
from p2pfl.course.status import curve
from p2pfl.node.waits import pace
from p2pfl.peer_protocol.status import curves, pooled, round_record
from p2pfl.script.course_backend.pooling import call_member
from p2pfl.script.course_backend.run import contributors, results
from p2pfl.script.course_backend.run.record import RunHome
from p2pfl.sim.loop import VirtualLoop
from p2pfl.sums import sum_record
from p2pfl.sums.masked import pledges
from tests.benchmarks.months import Service
from tests.script.course_backend.users_nodes import OnUsersNodes, new_group, run_sites

pytestmark = pytest.mark.slow
EARLY, LATE = 9, 19
SMALL = [
    (pooled, "_ENDLESS_BYTES", 1500),
    (curves, "_MOST_POINTS", 6),
    (curve, "_MAX_POINTS", 6),
    (round_record, "_MAX_POINTS", 6),
    (sum_record, "_SHORT_LINES", 8),
    (pledges, "_MAX_REMEMBERED", 8),
    (call_member, "_KEPT_PROMISES", 8),
    (results, "_RECENT", 8),
    (pace, "_RECENT", 8),
    (contributors, "_KEPT", 6),
    (contributors, "_SLACK", 2),
]


def entries():
    """The length of each container that an object of p2pfl holds and that could grow for ever."""
    gc.collect()
    found = {}
    for owner in gc.get_objects():
        if str(type(owner).__module__).startswith("p2pfl.") and not isinstance(owner, type | VirtualLoop):
            names = (*getattr(owner, "__dict__", ()), *getattr(type(owner), "__slots__", ()))
            for name in names:
                held = getattr(owner, name, None)
                if isinstance(held, dict | list | set) or (isinstance(held, deque) and held.maxlen is None):
                    found[type(owner).__name__, name, id(owner)] = len(held)
    return found


def lines_in(folder):
    files = (path for name in ("means.jsonl", "*.sums", "group.history.jsonl") for path in folder.rglob(name))
    return {path: len(path.read_bytes().splitlines()) for path in files}


@pytest.mark.parametrize("topology", ["star", "peers"])
def test_nothing_grows_with_the_rounds_and_no_thread_stays(topology, tmp_path, monkeypatch):
    for bound in SMALL:
        monkeypatch.setattr(*bound)
    service = Service(topology, tmp_path)
    threads = set(threading.enumerate())

    async def sizes():
        found = []
        async with service.running():
            for rounds in (EARLY, LATE):
                await service.reach(rounds)
                found.append(entries() | lines_in(tmp_path))
        async with service.running():  # the shortened files must do for a restart
            await service.reach(LATE + 2)
        return found

    early, late = p2pfl.run_virtual(sizes())
    assert {key: size for key, size in late.items() if size - early.get(key, size) >= 0.7 * (LATE - EARLY)} == {}
    for thread in set(threading.enumerate()) - threads:
        thread.join(10)
        assert not thread.is_alive()


def test_the_tally_of_a_star_still_counts_the_means_whose_entries_are_gone(tmp_path, monkeypatch):
    monkeypatch.setattr(contributors, "_KEPT", 2)
    monkeypatch.setattr(contributors, "_SLACK", 1)

    async def site():
        async with new_group(may_be_left_out=True) as group:
            async for round in group.rounds(model := np.zeros(1, np.float32)):
                model += 1
                await round.average(weight=int(group.index != 3 or round.number not in (1, 2)))
                if round.number == 5:
                    await group.finish()
            return group._entry._seat.course

    settings = {"nodes": 4, "topology.family": "star", "unmasked": True}
    course, *_ = run_sites(OnUsersNodes("star"), site, settings, tmp_path)
    stored = contributors.StoredContributors(course, RunHome(tmp_path / "server/state/courses/_"))
    assert stored.record_for(4, 5).tally == contributors.MissTally(6, ((4, 2),), 0)
    assert stored.record_for(4, 5).seats == (1, 2, 3, 4) and not stored.record_for(4, 0).seats
