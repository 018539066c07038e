"""Work on huge models: it may be done anywhere but on the event loop. The tests call all models huge."""

import asyncio
import threading
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from p2pfl.aggregators.mean import WeightedMean
from p2pfl.algorithms.gossip.dpsgd import DPSGD
from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.journal import state
from p2pfl.journal.journal import Journal
from p2pfl.learn.model import Model
from p2pfl.rounds import learner, payload
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.gossip import synchronous
from p2pfl.rounds.gossip.settings import DpsgdSettings
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Averaging
from p2pfl.rounds.server.wrappers import compressed
from p2pfl.sim.disk import SimulatedDisk
from p2pfl.system import offload
from p2pfl.topology.families import build
from tests.matrix.places import simulated
from tests.rounds.kit import Played, Roles
from tests.rounds.test_bfloat16 import ENGINES
from tests.rounds.test_bfloat16 import course as halved

pytestmark = pytest.mark.slow


async def test_only_what_is_huge_goes_to_another_thread() -> None:
    assert await offload.offload(offload.HUGE - 1, threading.get_ident) == threading.get_ident()
    assert await offload.offload(offload.HUGE, threading.get_ident) != threading.get_ident()
    with pytest.raises(ZeroDivisionError):
        await offload.offload(offload.HUGE, lambda: 1 / 0)


WORK = {
    "fedavg": [
        (Averaging, "broadcast"),
        (Model, "is_sound"),
        (learner, "model_hash"),
        (WeightedMean, "_take"),
        (WeightedMean, "_reduced"),
        (Averaging, "absorb"),
    ],
    "dpsgd": [(synchronous, "averaged"), (synchronous, "is_finite")],
}


@pytest.mark.parametrize("course", [FEDAVG, DPSGD], ids=lambda course: course.name)
def test_the_loop_does_nothing_that_looks_at_a_whole_model(course: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    settings = {"fedavg": FedAvgSettings(rounds=2, evaluate="none"), "dpsgd": DpsgdSettings(rounds=2)}[course.name]
    topology = build("star" if course is FEDAVG else "ring", 3)

    def journaled(seat: int, _: Roles) -> Roles:
        kept = Journal(SimulatedDisk(Random(0)), "run")
        return tuple(course.play(SeatContext(seat, topology, played.learner(seat), settings, journal=kept)))

    played = Played(course, settings, topology)
    before = Played(course, settings, topology).play().bytes
    done: dict[str, set[bool]] = {}

    def noted(name: str, call: Callable[..., Any]) -> Callable[..., Any]:
        def work(*args: Any, **kwargs: Any) -> Any:
            done.setdefault(name, set()).add(threading.current_thread() is threading.main_thread())
            return call(*args, **kwargs)

        return work

    places = [*WORK[course.name], (state, "dump")]
    for place, name in places:
        monkeypatch.setattr(place, name, noted(name, getattr(place, name)))
    monkeypatch.setattr(offload, "HUGE", 0)
    monkeypatch.setattr(learner, "LARGE", 0)
    monkeypatch.setattr(state, "HUGE_BYTES", 0)
    played.recast = journaled
    assert played.play().bytes == before, "threads change no model"
    assert done == {name: {False} for _, name in places}


@pytest.mark.parametrize(("name", "settings"), [*ENGINES, ("fedavg, compressed", {}), ("relaysgd", {})])
def test_the_loop_neither_encodes_nor_decodes(name: str, settings: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    before, setup, threads = simulated(halved(name, **settings)), halved(name, **settings), set()

    def noted(call: Callable[..., Any]) -> Callable[..., Any]:
        def work(*args: Any) -> Any:
            threads.add(threading.current_thread())
            return call(*args)

        return work

    for place, names in ((payload, ("narrow", "widen", "round_into")), (compressed.Coded, ("encode", "_decoded"))):
        for each in names:
            monkeypatch.setattr(place, each, noted(getattr(place, each)))
    for module, limit in ((offload, "HUGE"), (synchronous, "HUGE"), (compressed, "_LARGE")):
        monkeypatch.setattr(module, limit, 0)
    assert simulated(setup) == before
    assert threads and threading.main_thread() not in threads


@pytest.mark.parametrize("name", ["adpsgd", "epidemic", "gossip-learning", "pens", "swift"])
def test_nodes_at_their_own_pace_encode_on_other_threads(name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    setup, threads, narrow = halved(name, rounds=20), set(), payload.narrow
    monkeypatch.setattr(payload, "narrow", lambda vector: threads.add(threading.current_thread()) or narrow(vector))
    monkeypatch.setattr(offload, "HUGE", 0)
    simulated(setup)
    assert threads and threading.main_thread() not in threads


@pytest.mark.smoke
async def test_whoever_is_cancelled_leaves_the_call_to_its_end() -> None:
    going, ended = threading.Event(), threading.Event()

    def call() -> None:
        going.wait()
        ended.set()

    work = asyncio.create_task(offload.offload(offload.HUGE, call))
    await asyncio.sleep(0)
    work.cancel()
    with pytest.raises(asyncio.CancelledError):
        await work
    going.set()
    assert await asyncio.to_thread(ended.wait, 10)
