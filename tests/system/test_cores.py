"""Passes that are spread over threads."""

import os
import signal
import threading
from functools import partial

import pytest

from p2pfl.sim.loop import run_virtual
from p2pfl.system import cores
from p2pfl.system.cores import sparing_cores, spread, threads_for
from p2pfl.system.offload import HUGE, offload

SECONDS = 60  # only a failing test waits so long


@pytest.fixture(autouse=True)
def six_cpus(monkeypatch):
    monkeypatch.setattr(cores, "available_cpus", lambda: 6)
    monkeypatch.delenv("OMP_NUM_THREADS", raising=False)


def meeting(threads):
    """A pass that ends only if so many threads work on it at once."""
    barrier = threading.Barrier(threads, timeout=SECONDS)
    return spread(HUGE, [barrier.wait] * threads * cores._BATCH_STEPS)


@pytest.mark.parametrize(("given", "threads"), [("", 6), ("1", 1), ("4", 4), ("4,2", 4), ("64", 6), ("0", 1)])
def test_a_pass_takes_the_threads_that_its_site_is_given(monkeypatch, given, threads):
    monkeypatch.setenv("OMP_NUM_THREADS", given)
    assert threads_for(HUGE) == threads
    assert set(meeting(threads)) == set(range(threads))
    assert len(set(spread(HUGE, [threading.get_ident] * 1000))) <= threads


def test_a_small_pass_stays_on_its_thread():
    assert set(spread(HUGE - 1, [threading.get_ident] * 1000)) == {threading.get_ident()}


def test_cores_are_spared_only_for_a_while():
    with sparing_cores(0.5):
        assert threads_for(HUGE) == 3
    assert threads_for(HUGE) == 6


def test_a_simulation_spreads_no_pass():
    assert run_virtual(offload(HUGE, threads_for, HUGE)) == 1


def test_results_keep_their_order_among_steps_without_a_job():
    steps = [partial(int, number) if number % 3 else number for number in range(500)]
    assert list(spread(HUGE, steps)) == list(range(500))


def test_the_error_of_the_first_step_is_raised_although_a_later_one_fails_sooner():
    has_failed = threading.Event()

    def first():
        assert has_failed.wait(SECONDS)
        raise KeyError

    def later():
        has_failed.set()
        raise ValueError

    with pytest.raises(KeyError):
        list(spread(HUGE, [first, *[later] * 50]))


def test_a_pass_makes_only_a_few_jobs_ahead():
    steps = iter(range(10_000))
    next(spread(HUGE, steps))
    assert next(steps) < 200


@pytest.mark.skipif(not hasattr(os, "fork"), reason="needs fork")
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_has_threads_of_its_own():
    list(meeting(6))
    if not (child := os.fork()):
        code = 1
        try:
            signal.alarm(2 * SECONDS)
            list(meeting(6))
            code = 0
        finally:
            os._exit(code)
    assert os.waitpid(child, 0)[1] == 0
