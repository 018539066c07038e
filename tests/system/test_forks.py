"""A forked child holds nothing of a node, and does not disturb it. The programs are in forking.py."""

import os
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="the programs read /proc")]


def on_both_loops(program: str) -> list[object]:
    return [(program, "asyncio"), (program, "uvloop")]


@pytest.mark.parametrize(
    ("program", "loop"),
    [
        *on_both_loops("group_is_dropped"),
        *on_both_loops("other_sockets_are_dropped"),
        *on_both_loops("signals_end_only_the_child"),
        *on_both_loops("a_childs_signal_stays_out_of_the_users_loop"),
        ("files_stay_with_the_parent", "asyncio"),
        ("reused_numbers_stay", "asyncio"),
        ("a_child_leaves_a_plain_with", "none"),
        *on_both_loops("a_child_leaves_async_with"),
        ("a_child_leaves_async_for", "asyncio"),
        ("forks_from_another_thread_get_nothing", "asyncio"),
        ("a_killed_member_restarts_beside_its_worker", "asyncio"),
    ],
)
def test_a_program_that_forks(program: str, loop: str, tmp_path: Path) -> None:
    command = [sys.executable, "-m", "tests.system.forking", program, loop]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    output = tmp_path.with_name(f"{tmp_path.name}.txt")  # outside the folder, whose files the programs count
    with output.open("wb") as file:
        process = subprocess.Popen(
            command, cwd=tmp_path, env=environment, stdout=file, stderr=file, start_new_session=True
        )
    try:
        process.wait(120)
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    assert process.returncode == 0, output.read_text()
