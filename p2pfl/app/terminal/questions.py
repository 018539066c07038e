"""Asks the user a question on the terminal, while the node's links keep running."""

from __future__ import annotations

import asyncio
import os
import select
import sys

from p2pfl.app.terminal.console import Display

__all__ = ["can_ask", "confirm"]

_POLL_SECONDS = 0.05


def can_ask(display: Display) -> bool:
    """Whether somebody can answer: the command runs in the foreground of a terminal."""
    if not (display.is_terminal and sys.stdin and sys.stdin.isatty()):
        return False
    try:
        return os.tcgetpgrp(sys.stdin.fileno()) == os.getpgrp()
    except OSError:  # a terminal without job control has no background
        return True


async def confirm(display: Display, question: str) -> bool:
    """Ask for yes or no. Any other answer is no."""
    display.line(f"{question} Type yes or no, and press Enter.")
    while not select.select([sys.stdin], [], [], 0)[0]:  # noqa: ASYNC110 - uvloop's readers would unblock the terminal
        await asyncio.sleep(_POLL_SECONDS)
    return sys.stdin.readline().strip().lower() in ("y", "yes")
