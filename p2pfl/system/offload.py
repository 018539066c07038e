"""Runs long calculations on another thread. On the event loop, a large model would delay pings and the application."""

import asyncio
from collections.abc import Callable, Iterable, Iterator
from itertools import islice

__all__ = ["HUGE", "offload", "on_thread_if", "unhurried"]

HUGE = 1 << 20
"""Calculations on this many numbers take up to 10 ms, and several may follow each other. Smaller ones run on the event
loop, because a thread would cost more than they do.
"""
_STEPS_AT_ONCE = 64  # each return to the event loop costs about as much as a step


async def on_thread_if[ResultT](is_slow: bool, call: Callable[..., ResultT], *args: object) -> ResultT:
    """`offload` for work that is slow for fewer numbers, such as hashing."""
    return await asyncio.to_thread(call, *args) if is_slow else call(*args)


async def offload[**Given, ResultT](
    numel: int, call: Callable[Given, ResultT], *args: Given.args, **kwargs: Given.kwargs
) -> ResultT:
    """Run `call`, which reads `numel` numbers, on another thread if they are many.

    If the caller is cancelled, the call still runs to its end. So it must not change anything that others read
    meanwhile.
    """
    if numel < HUGE:
        return call(*args, **kwargs)
    return await asyncio.to_thread(call, *args, **kwargs)


async def unhurried(steps: Iterable[object]) -> None:
    """Do heavy work in short steps. The first step runs at once, all others on another thread."""
    rest = iter(steps)
    has_more = _go_on(rest, 1)
    while has_more:  # cancellation takes effect between two calls
        has_more = await asyncio.to_thread(_go_on, rest, _STEPS_AT_ONCE)


def _go_on(steps: Iterator[object], many: int) -> bool:
    """Do so many steps. Returns whether there may be more."""
    return sum(1 for _ in islice(steps, many)) == many
