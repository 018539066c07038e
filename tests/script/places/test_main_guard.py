"""A worker imports its parent's script. In each place, that works with a main guard, and names the guard without."""

import subprocess
import sys

import pytest

from tests.end_to_end.process import free_port
from tests.script.simulation.forks import forked_simulations  # noqa: F401

pytestmark = [pytest.mark.slow, pytest.mark.sockets]
GUARD = 'if __name__ == "__main__":'
START = """
import asyncio, multiprocessing, sys
import p2pfl

def work(context=multiprocessing):
    worker = context.Process(target=print, args=("a worker has run",))
    worker.start()
    worker.join()
    sys.exit(worker.exitcode)
"""
IN_GROUP = """
def main():
    with p2pfl.Group(peers=HOST, listen=HOST, folder="state", masked=False):
        work()
"""
PLACES = ["-m p2pfl simulate train.py --nodes 2", "-m p2pfl launch 2 train.py", "-m p2pfl.node train.py", "train.py"]


def run(folder, text, command="train.py"):
    (folder / "train.py").write_text(f'HOST = "127.0.0.1:{free_port()}"{START}{text}')
    words = [sys.executable, *command.split()]
    done = subprocess.run(words, cwd=folder, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=120)
    return done.returncode, done.stdout


def assert_names_the_guard(code, output):
    assert code == 1
    assert f"call it under `{GUARD}`" in output
    assert "cannot be simulated" not in output
    assert "a worker has run" not in output


@pytest.mark.parametrize("command", PLACES)
def test_a_script_without_a_guard_is_told_to_add_one(tmp_path, command):
    assert_names_the_guard(*run(tmp_path, f"{IN_GROUP}\nmain()", command))


def test_a_spawned_worker_names_the_guard_too(tmp_path):
    text = IN_GROUP.replace("work()", 'work(multiprocessing.get_context("spawn"))')
    assert_names_the_guard(*run(tmp_path, f"{text}\nmain()"))


def test_a_node_of_your_own_names_the_guard_and_not_its_port(tmp_path):
    text = """
async def main():
    async with p2pfl.Node(listen=HOST):
        work()

asyncio.run(main())
"""
    assert_names_the_guard(*run(tmp_path, text))


WITH_LOADER = f"""
from torch.utils.data import DataLoader

def main():
    with p2pfl.Group(peers=HOST, listen=HOST, folder="state", masked=False):
        print("the total is", sum(int(batch.sum()) for batch in DataLoader(range(5), 2, num_workers=1)))

{GUARD}
    main()
"""


@pytest.mark.parametrize("command", PLACES)
@pytest.mark.usefixtures("forked_simulations")
def test_a_loader_has_workers_under_a_guard(tmp_path, command):
    code, output = run(tmp_path, WITH_LOADER, command)
    assert code == 0, output
    assert "the total is 10" in output


@pytest.mark.parametrize("method", ["forkserver", "spawn", "fork"])
def test_a_child_may_enter_a_group_in_its_target(tmp_path, method):
    text = f"""
def site():
    with p2pfl.Group(peers=HOST, listen=HOST, masked=False) as group:
        print("the members are", len(group.members))

{GUARD}
    child = multiprocessing.get_context("{method}").Process(target=site)
    child.start()
    child.join()
"""
    assert "the members are 1" in run(tmp_path, text)[1]
