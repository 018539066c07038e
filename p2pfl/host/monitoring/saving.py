"""Sets the pace at which a running node writes its status."""

import asyncio
import math
import time
from collections.abc import Awaitable, Callable

from p2pfl.host.monitoring.status_file import SAVE_SECONDS
from p2pfl.node.node import Node
from p2pfl.node.waits.polling import next_poll

__all__ = ["keep_saving"]

_RESTING_SECONDS = 600.0  # of virtual time, which an idle simulation passes well within SAVE_SECONDS of real time


async def keep_saving(node: Node, save: Callable[[], Awaitable[None]]) -> None:
    """Await `save` again and again. The real time limits that, since virtual time may pass a million times faster."""
    saved = -math.inf
    while True:
        if time.monotonic() - saved >= SAVE_SECONDS / 2:
            saved = time.monotonic()
            await save()
        await next_poll(node, SAVE_SECONDS, asyncio.get_running_loop().time() + _RESTING_SECONDS)
