"""Exit codes: as documented, and as errors lead to them."""

import os
import re
import signal
import subprocess
import sys
from contextvars import Context
from pathlib import Path

import pytest

from p2pfl.errors import (
    ComputeError,
    ConfigError,
    CourseError,
    IdentityError,
    LinkRefused,
    ListenFailed,
    PeersLost,
    PrivacySpent,
)
from p2pfl.terminal.exit_codes import EXIT_CODES, Exit, at_last, exit_of


def test_the_documentation_lists_them_all() -> None:
    assert [int(number) for number in re.findall(r"^ +(\d+) ", EXIT_CODES, re.MULTILINE)] == list(Exit)


def test_numbers_are_those_of_the_system() -> None:
    assert Exit.GAVE_UP == os.EX_TEMPFAIL
    assert Exit.INTERRUPTED == 128 + signal.SIGINT


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("x"), Exit.MISTAKE),
        (IdentityError("x"), Exit.MISTAKE),
        (ListenFailed("x"), Exit.MISTAKE),
        (LinkRefused("x"), Exit.FAILED),
        (CourseError("x"), Exit.FAILED),
        (PeersLost("x"), Exit.GAVE_UP),
        (PrivacySpent("x"), Exit.MISTAKE),
        (ComputeError("x"), Exit.FAILED),
    ],
)
def test_who_is_to_blame_decides(error, code) -> None:
    assert exit_of(error) is code


PROCESS = """
import atexit, os, sys, threading, time
from p2pfl.terminal.exit_codes import at_last, leaving
class Late:
    def __del__(self, write=os.write):
        write(1, b"taken apart\\n")
late = Late()
with leaving():
    atexit.register(print, "others")
    at_last(lambda: print("last"))
    if {busy}:
        threading.Thread(target=time.sleep, args=(9,), daemon=True).start()
    sys.exit({code})
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "busy", "code", "said"),
    [
        ((), False, 75, ["others", "last"]),
        (("-X", "dev"), False, 75, ["others", "last", "taken apart"]),
        (("-X", "dev"), True, 0, ["others", "last"]),
        ((), False, None, ["others", "last", "taken apart"]),
    ],
    ids=["at-once", "development", "busy", "help"],
)
def test_the_last_act_comes_after_all_others_and_then_the_process_ends(
    options: tuple[str, ...], busy: bool, code: int | None, said: list[str]
) -> None:
    command = [sys.executable, *options, "-c", PROCESS.format(busy=busy, code=code)]
    ended = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60)
    assert (ended.stdout.split("\n")[:-1], ended.returncode, ended.stderr) == (said, code or 0, "")


def test_it_is_done_at_once_where_the_process_is_not_ours_to_end() -> None:
    done: list[str] = []
    Context().run(at_last, lambda: done.append("it"))  # another test may have run the program in this process
    assert done == ["it"]


def test_help_and_manual_agree_that_only_a_node_survives_an_interrupt() -> None:
    manual = (Path(__file__).parents[2] / "docs/how-to/operation.md").read_text()
    for code in (Exit.DONE, Exit.INTERRUPTED):
        (meaning,) = re.findall(rf"^ +{code:d} +(.*)", EXIT_CODES, re.MULTILINE)
        assert "node" in meaning and f"| {code:d} | {meaning} |" in manual
