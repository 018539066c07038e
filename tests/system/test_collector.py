"""The search for instances disturbs no thread, and a script's quick exit loses nothing."""

import gc
import gzip
import os
import subprocess
import sys
import threading
from importlib.machinery import PathFinder

import pytest

from p2pfl.script.places.start_up import loop_environment
from p2pfl.system.collector import instances_of

SCRIPT = """
import atexit, gc, gzip, os, sqlite3
atexit.register(lambda: print(gc.get_freeze_count() > 0))
import p2pfl

class Holder:
    pass

held = Holder()
held.cycle = held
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


def is_exit_quick(folder, code, variables):
    (folder / "train.py").write_text(SCRIPT + code)
    printed = subprocess.check_output([sys.executable, "train.py"], cwd=folder, env=os.environ | variables, text=True)
    return printed == "True\n"


@pytest.mark.slow
def test_only_a_script_of_a_command_exits_quickly(tmp_path):
    assert is_exit_quick(tmp_path, "", loop_environment())
    assert not is_exit_quick(tmp_path, "", {})


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "read"),
    [
        ("held.file = open('log', 'w'); held.file.write('last'); del held.cycle", bytes),
        ("log = gzip.open('log', 'wb'); log.write(b'last')", gzip.decompress),
        ("Holder.__del__ = lambda _, open=open: open('log', 'wb', 0).write(b'last')", bytes),
    ],
)
def test_finalizers_still_save_their_data(tmp_path, code, read):
    assert not is_exit_quick(tmp_path, code, loop_environment())
    assert read((tmp_path / "log").read_bytes()) == b"last"


@pytest.mark.slow
def test_a_quick_exit_still_empties_the_script(tmp_path):
    code = "def wait(make=os.mkdir):\n try: yield\n finally: make('closed')\nnext(waiting := wait())"
    assert is_exit_quick(tmp_path, code, loop_environment())
    assert (tmp_path / "closed").exists()


@pytest.mark.slow
def test_an_open_database_is_closed(tmp_path):
    code = "db = sqlite3.connect('db'); db.executescript('pragma journal_mode=wal; create table t(x)')"
    assert not is_exit_quick(tmp_path, code, loop_environment())
    assert [each.name for each in tmp_path.glob("db*")] == ["db"]


@pytest.mark.slow
@pytest.mark.skipif(not PathFinder.find_spec("triton"), reason="Triton comes only with torch for CUDA")
def test_a_quick_exit_prints_the_last_errors_of_a_script_and_no_leaks_of_triton(tmp_path, capfd):
    code = "import triton\ndef wait():\n try: yield\n finally: 1 / 0\nnext(waiting := wait())"
    assert is_exit_quick(tmp_path, code, loop_environment())
    printed = capfd.readouterr().err
    assert "ZeroDivisionError" in printed
    assert "leak" not in printed
