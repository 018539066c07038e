"""The search for instances disturbs no thread, and a script of a command exits as any program does."""

import gc
import os
import subprocess
import sys
import threading

import pytest

from p2pfl.script.places.start_up import loop_environment
from p2pfl.system.collector import instances_of

SCRIPT = """
import atexit, gc
atexit.register(lambda: print(gc.get_freeze_count()))
before = gc.get_threshold()
import p2pfl
print(gc.get_threshold() > before)
"""


class Sought:
    pass


class Unhashable(type):
    def __eq__(cls, other):
        return cls is other


class Derived(Sought, metaclass=Unhashable):
    pass


class Pretender:
    @property
    def __class__(self):
        raise AssertionError("the search has run code of the user's")


@pytest.mark.slow
def test_the_search_finds_instances_of_subclasses_and_runs_no_code_of_theirs():
    objects = [Sought(), Derived(), Pretender()]
    gc.collect()
    assert {*instances_of(Sought)} == {*objects[:2]}


@pytest.mark.slow
def test_another_thread_can_fill_a_tuple_during_the_search():
    is_done = threading.Event()
    errors = []

    def fill():
        try:
            while not is_done.is_set():
                tuple([] for _ in range(50))
        except SystemError as error:
            errors.append(error)

    ballast = [[] for _ in range(300_000)]  # or a search would end before the other thread gets its turn
    thread = threading.Thread(target=fill)
    thread.start()
    for _ in range(5):
        instances_of(Sought)
    is_done.set()
    thread.join()
    del ballast
    assert not errors


@pytest.mark.slow
@pytest.mark.parametrize("is_by_command", [True, False])
def test_a_script_of_a_command_collects_less_and_hides_nothing_from_its_exit(is_by_command):
    variables = loop_environment() if is_by_command else {}
    printed = subprocess.check_output([sys.executable, "-c", SCRIPT], env=os.environ | variables, text=True)
    assert printed.split() == [str(is_by_command), "0"]
