"""A sampling profiler for `p2pfl simulate --profile`: shows how much time training, messages and other work take.

Every few milliseconds a timer signal interrupts the main thread. The time since the last sample counts for the purpose
of the code that is running. So the parts add up to the whole time.

The samples are taken by a signal, not by a thread. Another thread runs only when the main thread releases the
interpreter lock, mostly in torch and in select(), and would see little else.
"""

import asyncio
import signal
import sys
import threading
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from enum import StrEnum
from functools import lru_cache
from types import FrameType
from typing import TYPE_CHECKING

from p2pfl.errors import ConfigError
from p2pfl.sim.loop import VirtualLoop
from p2pfl.terminal.console import table

if TYPE_CHECKING:
    from rich.table import Table

__all__ = ["PURPOSES", "Profile", "Purpose", "profile_table", "profiling", "purpose_of"]

_INTERVAL_SECONDS = 0.005


class Purpose(StrEnum):
    """The purposes that time is assigned to."""

    TRAINING = "training"  # and waiting for the threads or processes that train
    AGGREGATION = "aggregation"  # means, mixing
    MESSAGES = "messages"  # nodes, encoding, links, the modelled network
    EVALUATION = "evaluation"
    LOOP = "loop"  # asyncio itself, timers
    OTHER = "other"  # data, model, set-up of nodes, reports, code of algorithms


PURPOSES = {
    "p2pfl.learn.training.train": Purpose.TRAINING,
    "p2pfl.learn.evaluation.evaluate": Purpose.EVALUATION,
    "p2pfl.compute": Purpose.TRAINING,
    "p2pfl.compute.daemons.Daemons._serve_one": Purpose.OTHER,  # waits for work
    "p2pfl.aggregators": Purpose.AGGREGATION,
    "p2pfl.rounds": Purpose.OTHER,
    "p2pfl.algorithms": Purpose.OTHER,
    "p2pfl.tables": Purpose.OTHER,
    "p2pfl.rounds.gossip.synchronous.Mixer._mix": Purpose.AGGREGATION,
    "p2pfl.algorithms.gossip.adpsgd.AdpsgdNode._average": Purpose.AGGREGATION,
    "p2pfl.algorithms.gossip.adpsgd.AdpsgdNode.swap": Purpose.AGGREGATION,
    "p2pfl.algorithms.gossip.gossip_learning.merged": Purpose.AGGREGATION,
    "p2pfl.rounds.gossip.push_sum_account.PushSumAccount": Purpose.AGGREGATION,
    "p2pfl.algorithms.gossip.pushsum.PushSumNode._merge": Purpose.AGGREGATION,
    "p2pfl.algorithms.gossip.swift.SwiftNode._average": Purpose.AGGREGATION,
    "p2pfl.rounds.payload": Purpose.MESSAGES,
    "p2pfl.node": Purpose.MESSAGES,
    "p2pfl.wire": Purpose.MESSAGES,
    "p2pfl.link": Purpose.MESSAGES,
    "p2pfl.sim.world": Purpose.OTHER,
    "p2pfl.sim.register": Purpose.OTHER,
    "p2pfl.sim.report": Purpose.OTHER,
    "p2pfl.sim.network": Purpose.MESSAGES,
    "p2pfl.sim.calls": Purpose.MESSAGES,
    "p2pfl.sim.backlog": Purpose.TRAINING,
    "p2pfl.sim.devices": Purpose.TRAINING,
    "p2pfl.sim.loop": Purpose.LOOP,
    "p2pfl.course": Purpose.OTHER,
    "p2pfl.terminal": Purpose.OTHER,
    "asyncio": Purpose.LOOP,
    "selectors": Purpose.LOOP,
}
"""The purpose of each module, class or function, by dotted name. The longest matching prefix counts. Code that is not
listed, such as torch, has the purpose of its caller."""

# These call roles of any kind; code of the other purposes calls only parts of its own work.
_CALLERS = (Purpose.MESSAGES, Purpose.LOOP)
_LIBRARIES = sys.stdlib_module_names | {"p2pfl", "torch", "numpy"}


def purpose_of(names: Iterable[str]) -> Purpose:
    """Find the purpose of a call stack, given as the dotted names of its functions, innermost first.

    A user's own model or loss counts as training or evaluation. Other foreign code counts as code of an algorithm.

    >>> purpose_of(["torch.nn.functional.linear", "my_models.Net.forward", "p2pfl.learn.training.train.fit"])
    <Purpose.TRAINING: 'training'>
    >>> purpose_of(["torch.sort", "my_course.Server.run", "asyncio.events.Handle._run"])
    <Purpose.OTHER: 'other'>
    """
    foreign = False
    for name in names:
        purpose = _listed(name)
        if purpose is not None:
            return Purpose.OTHER if foreign and purpose in _CALLERS else purpose
        foreign = foreign or name.partition(".")[0] not in _LIBRARIES
    return Purpose.OTHER


@lru_cache(maxsize=4096)
def _listed(name: str) -> Purpose | None:
    while name and name not in PURPOSES:
        name = name.rpartition(".")[0]
    return PURPOSES.get(name)


def _clocks() -> tuple[float, float]:
    return time.perf_counter(), time.process_time()


class Profile:
    """Seconds by purpose, as wall-clock time and as CPU time of this process. Worker processes are not included."""

    def __init__(self, clocks: Callable[[], tuple[float, float]] = _clocks) -> None:
        """`clocks` returns the wall-clock time and the CPU time in seconds."""
        self.seconds = dict.fromkeys(Purpose, 0.0)
        self.cpu_seconds = dict.fromkeys(Purpose, 0.0)
        self._clocks = clocks
        self._last = clocks()

    def note(self, purpose: Purpose) -> None:
        """Assign the whole time since the last call to this purpose."""
        now = self._clocks()
        before, self._last = self._last, now
        self.seconds[purpose] += now[0] - before[0]
        self.cpu_seconds[purpose] += now[1] - before[1]

    def entries(self) -> dict[str, dict[str, float]]:
        """Seconds and shares by purpose, and their total. The time since the last note counts as `other`."""
        self.note(Purpose.OTHER)
        seconds, cpu_seconds = dict(self.seconds), dict(self.cpu_seconds)  # the timer may add more while this runs
        whole, cpu_whole = sum(seconds.values()), sum(cpu_seconds.values())

        def row(wall: float, cpu: float) -> dict[str, float]:
            shares = {"share": wall / whole if whole else 0.0, "cpu_share": cpu / cpu_whole if cpu_whole else 0.0}
            return {"seconds": wall, "cpu_seconds": cpu, **shares}

        rows = {purpose.value: row(seconds[purpose], cpu_seconds[purpose]) for purpose in Purpose}
        return {**rows, "all": row(whole, cpu_whole)}

    def __repr__(self) -> str:
        return f"<Profile of {sum(self.seconds.values()):.2f} s>"


def profile_table(entries: Mapping[str, Mapping[str, float]]) -> Table:
    """Make a table of a profile's measurements."""
    kinds = {"seconds": ".2f", "share": ".1%", "cpu_seconds": ".2f", "cpu_share": ".1%"}
    rows = [[name, *(format(row[kind], style) for kind, style in kinds.items())] for name, row in entries.items()]
    return table("where the time went", ["", "seconds", "share", "CPU seconds", "share"], rows)


@contextmanager
def profiling() -> Iterator[Profile]:
    """Profile the main thread during the block. Must be called on the main thread.

    The block uses SIGALRM and its timer, and restores both at the end. Raises ConfigError on systems without them.
    """
    if not hasattr(signal, "setitimer"):
        raise ConfigError("--profile needs interval timers, which this operating system does not have; leave it out")
    profile, ended = Profile(), threading.Event()

    def look(_: int, frame: FrameType | None) -> None:
        profile.note(_at(frame))
        if not ended.is_set():  # restarted after each sample, so that the next signal cannot interrupt this one
            signal.setitimer(signal.ITIMER_REAL, _INTERVAL_SECONDS)

    handler = signal.signal(signal.SIGALRM, look)
    signal.siginterrupt(signal.SIGALRM, False)  # some C libraries do not retry an interrupted system call
    timer = signal.setitimer(signal.ITIMER_REAL, _INTERVAL_SECONDS)
    try:
        yield profile
    finally:
        ended.set()
        signal.setitimer(signal.ITIMER_REAL, 0)
        signal.signal(signal.SIGALRM, handler or signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_REAL, *timer)


def _at(frame: FrameType | None) -> Purpose:
    """The purpose of the main thread's current work or, while it waits for other threads, of theirs."""
    if frame is None or _module(frame) != "selectors" or not _computing():
        return purpose_of(_names(frame))
    main = threading.get_ident()
    others = {purpose_of(_names(top)) for thread, top in sys._current_frames().items() if thread != main}
    only_evaluates = Purpose.EVALUATION in others and Purpose.TRAINING not in others
    return Purpose.EVALUATION if only_evaluates else Purpose.TRAINING  # also for unseen jobs in other processes


def _computing() -> bool:
    """Whether other threads or processes are computing jobs of the running loop."""
    try:
        loop = asyncio.get_running_loop()
    except RuntimeError:
        return False
    return isinstance(loop, VirtualLoop) and loop.computing > 0


def _module(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__", ""))


def _names(frame: FrameType | None) -> Iterator[str]:
    while frame is not None:
        yield f"{_module(frame)}.{frame.f_code.co_qualname}"
        frame = frame.f_back
