"""Keeps a node's locks, sockets and signal handlers from forked children, such as the workers of a DataLoader.

A child with these would keep the node's folder and port in use, hide its death from its peers, and pass its own SIGTERM
on to the node. So each is recorded where it is made, and one hook drops them all in the child.

The child's descriptors are replaced by /dev/null, and not closed. Its copies of the Python objects then stay valid, and
nothing that they do, such as a flush, an unlock or a shutdown, reaches the parent.
"""

import gc
import os
import select
import selectors
import signal
import sys
import threading
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import cache
from typing import TYPE_CHECKING, Any
from weakref import ref

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

    from _typeshed import HasFileno

__all__ = ["abandon", "forks_delayed", "handle_signals", "is_dropped", "keep_from_children", "keep_loop_from_children"]

_PARENTS_LOOP = "this event loop belongs to the parent process; end a forked child with os._exit"


@dataclass(slots=True)
class _Descriptor:
    """An open file or socket of a node."""

    owner: Callable[[], HasFileno | None]
    inode: tuple[int, int]
    is_dropped: bool = False


@dataclass(frozen=True, slots=True)
class _SignalHandler:
    """A handler of ours. It lasts until its loop is closed, or the user sets another."""

    loop: ref[AbstractEventLoop]
    installed: object


# The system reuses the lowest free numbers, so this has no more entries than the process had open files at its peak.
_descriptors: dict[int, _Descriptor] = {}
_handlers: dict[int, _SignalHandler] = {}
_loops: list[ref[AbstractEventLoop]] = []
_blocked: dict[int, set[int]] = {}  # for each thread that is forking, the signals that we have blocked
_lock = threading.RLock()


@contextmanager
def forks_delayed() -> Iterator[None]:
    """Let other threads fork only after the block, so that no child gets a descriptor before it is recorded."""
    with _lock:
        _install_hook()
        yield


def keep_from_children(owner: HasFileno) -> None:
    """Drop an open file or socket in every child that is forked before it is closed."""
    number = owner.fileno()
    if not hasattr(os, "fork") or number < 0:
        return
    with forks_delayed():
        _descriptors[number] = _Descriptor(_reference_to(owner), _inode_of(number))


def keep_loop_from_children(loop: AbstractEventLoop) -> None:
    """Let no forked child run the loop of a node. It would run the node's tasks, and change what the parent waits for.

    A child tries that when `sys.exit` takes it out of `asyncio.run`.
    """
    with forks_delayed():
        others = [each for each in _loops if each() not in (None, loop)]
        _loops[:] = [*others, ref(loop)]


def abandon(owner: object) -> None:
    """In a forked child that leaves a node's block: never clean up this object, not even when Python exits.

    Its `finally` blocks would write into the parent's folder.
    """
    cycle = [owner]
    cycle.append(cycle)
    gc.freeze()


def is_dropped(owner: HasFileno) -> bool:
    """Whether this process is a forked child, in which this file or socket has been dropped."""
    found = _descriptors.get(owner.fileno())
    return found is not None and found.is_dropped and found.owner() is owner


def handle_signals(loop: AbstractEventLoop, numbers: Iterable[int], handler: Callable[[], object]) -> None:
    """Handle signals on a loop until it is closed. A forked child reacts to them as a new Python process does.

    Raises NotImplementedError on Windows.
    """
    with forks_delayed():
        for number in numbers:
            loop.add_signal_handler(number, handler)
            _handlers[number] = _SignalHandler(ref(loop), signal.getsignal(number))


def _reference_to(owner: HasFileno) -> Callable[[], HasFileno | None]:
    """A reference that keeps nothing open."""
    try:
        return ref(owner)
    except TypeError:  # a transport's view of its socket, which the transport closes in any case
        return lambda: owner


def _inode_of(number: int) -> tuple[int, int]:
    status = os.fstat(number)
    return status.st_dev, status.st_ino


# -- the hook ----------------------------------------------------------------------------------------------------------


@cache
def _install_hook() -> None:
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(before=_begin_fork, after_in_parent=_end_fork, after_in_child=_start_child)


def _begin_fork() -> None:
    """Block our signals: one that reached the child before its hook would be passed on to the parent's loop."""
    _lock.acquire()
    ours = set(_handlers)
    _blocked[threading.get_ident()] = ours - signal.pthread_sigmask(signal.SIG_BLOCK, ours)


def _end_fork() -> None:
    blocked = _blocked.pop(threading.get_ident(), None)
    if blocked is not None:  # otherwise the hook was installed while this fork was under way
        _lock.release()
        signal.pthread_sigmask(signal.SIG_UNBLOCK, blocked)


def _start_child() -> None:
    try:
        _drop_handlers()
        _drop_loops()
        _drop_descriptors()
    finally:
        _end_fork()


def _drop_handlers() -> None:
    for number, handler in _handlers.items():
        loop = handler.loop()
        if loop is None or loop.is_closed():
            continue
        signal.set_wakeup_fd(-1)
        if signal.getsignal(number) is not handler.installed:
            continue
        if number == signal.SIGINT:
            signal.signal(number, signal.default_int_handler)
        else:
            signal.signal(number, signal.SIG_DFL)
    _handlers.clear()


def _drop_loops() -> None:
    """Parent and child share the list of sockets that a loop watches in the kernel, so even `close` would change it."""
    for each in _loops:
        loop: Any = each()
        if loop is None or not loop.is_running():
            continue
        loop.run_forever = _refuse_to_run
        loop.close = lambda: None
        loop.set_exception_handler(_leave_loop)
        _drop_epoll(loop)
        signal.set_wakeup_fd(-1)  # or the child's signals would reach the user's handlers on the parent's loop
        for name in ("_ssock", "_csock"):  # asyncio wakes its loop through these
            if (wake_up := getattr(loop, name, None)) is not None:
                keep_from_children(wake_up)
    _loops.clear()


def _drop_epoll(loop: Any) -> None:
    """Only Linux needs this, since no child inherits a kqueue."""
    if sys.platform != "linux":
        return
    selector = getattr(loop, "_selector", None)
    if isinstance(selector, selectors.EpollSelector):
        keep_from_children(selector)
    elif hasattr(loop, "_get_backend_id"):  # uvloop, which would abort the child if it found no epoll there
        with select.epoll() as empty:
            os.dup2(empty.fileno(), loop._get_backend_id(), inheritable=False)


def _refuse_to_run() -> None:
    raise RuntimeError(_PARENTS_LOOP)


def _leave_loop(loop: AbstractEventLoop, context: dict[str, Any]) -> None:
    """In a child, asyncio turns the SystemExit of a task into an error. uvloop would only log that, and run on."""
    cause = getattr(context.get("exception"), "__context__", None)
    raise cause if isinstance(cause, SystemExit) else SystemExit(_PARENTS_LOOP)


def _drop_descriptors() -> None:
    still_open = [number for number in _descriptors if _is_open(number)]
    nothing = os.open(os.devnull, os.O_RDWR)
    for number in still_open:
        os.dup2(nothing, number, inheritable=False)
        _descriptors[number].is_dropped = True
    os.close(nothing)


def _is_open(number: int) -> bool:
    """Whether a number still stands for what was recorded. After a close, it may belong to a file of the user."""
    descriptor = _descriptors[number]
    owner = descriptor.owner()
    with suppress(OSError, ValueError):  # a closed file has no number
        return owner is not None and owner.fileno() == number and _inode_of(number) == descriptor.inode
    return False
