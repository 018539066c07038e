"""A group in a plain `with`."""

import asyncio
import inspect
import signal
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from p2pfl import BlockingGroup, Group, InvalidTree, Node, UserError
from p2pfl.script.blocking import LoopThread
from p2pfl.system.declarations import signature_of
from tests.end_to_end.process import free_port

pytestmark = pytest.mark.sockets


def threads():
    return [each for each in threading.enumerate() if each.name == "p2pfl group"]


def alone():
    address = f"127.0.0.1:{free_port()}"
    return Group(peers=address, listen=address, masked=False)


@pytest.mark.slow
def test_three_scripts_train_and_stop_early():
    def script(number):
        model = {"w": 0.0}
        with Group(peers=hosts, listen=hosts[number]) as group:
            for each in group.rounds(model, 9):
                model["w"] += number
                each.average(weight=1 + (number == 2))
                if group.average(model["w"], weight=1) > 2:
                    model["w"] = 1000.0
                    break
            return model["w"], each.number, each.counted, group.sum(1), group.step, len(group.contributors)

    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    with ThreadPoolExecutor(3) as pool:
        assert list(pool.map(script, range(3))) == [(2.5, 1, True, 3, 5, 3)] * 3
    assert threads() == []


def test_it_has_all_of_a_group_with_the_same_arguments():
    for name, member in vars(Group).items():
        if name == "serve":  # a server enters no `with`
            continue
        if not name.startswith("_") and inspect.isfunction(member):
            blocking = signature_of(getattr(BlockingGroup, name)).parameters
            assert repr(blocking) == repr(signature_of(member).parameters)  # Each has a type variable of its own.
        elif not name.startswith("_"):
            assert isinstance(getattr(BlockingGroup, name), property)


def test_errors_reach_the_script_and_a_left_group_refuses_calls():
    with alone() as group:
        with pytest.raises(InvalidTree, match="NaN"):
            group.average(float("nan"), weight=1)
        assert group.is_leader and group.members == (group.node.id,) and group.sum(2) == group.latest == 2
    with pytest.raises(UserError, match="has been left"):
        group.sum(1)
    with pytest.raises(UserError, match="async with"), Group(Node(), peers=":1"):
        pass


@pytest.mark.timeout(60)
@pytest.mark.parametrize("is_handed_over", [False, True])
def test_ctrl_c_at_the_start_of_a_call_leaves_nothing_running(is_handed_over, monkeypatch):
    thread = LoopThread()
    hand_over = thread.loop.call_soon_threadsafe

    def interrupted(callback):
        monkeypatch.undo()
        if is_handed_over:
            hand_over(callback)
        raise KeyboardInterrupt

    monkeypatch.setattr(thread.loop, "call_soon_threadsafe", interrupted)
    try:
        with pytest.raises(KeyboardInterrupt):
            thread.run(asyncio.Event().wait)
        assert len(thread.call(asyncio.all_tasks)) == 2, "the thread's own task, and this call"
    finally:
        thread.stop()


@pytest.mark.slow
@pytest.mark.timeout(60)
def test_ctrl_c_ends_the_wait_for_the_others_and_frees_the_folder(ctrl_c, tmp_path):
    hosts = [f"127.0.0.1:{free_port()}" for _ in range(3)]
    for _ in range(2):
        threading.Timer(0.3, signal.pthread_kill, (threading.get_ident(), signal.SIGINT)).start()
        with pytest.raises(KeyboardInterrupt), Group(peers=hosts, listen=hosts[0], folder=tmp_path):
            pass
        assert threads() == []
