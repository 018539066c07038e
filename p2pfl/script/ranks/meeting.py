"""Finds the other ranks of this site, through the store that torch has set up for the job."""

import logging
import math
import os
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, wait
from datetime import timedelta
from functools import cache
from itertools import count
from typing import Any

import torch.distributed as dist

from p2pfl.errors import CallCancelled, RankLost, UserError
from p2pfl.modules.internals import call_internal
from p2pfl.script.ranks.job import LONGEST_DAYS, Ranks
from p2pfl.system.launcher import has_other_ranks
from p2pfl.text import log_note

__all__ = ["meet_ranks"]

log = logging.getLogger("p2pfl.node")

_LONE_SECONDS = 60.0  # ranks that run the same lines come sooner, since wrapping a model makes them wait for each other
_LOOK_SECONDS = 0.02
_CONNECT_SECONDS = 30.0  # all ranks have just met, so a link that works is there within moments


def meet_ranks(site: str, *, needs_all: bool = False, is_cancelled: Callable[[], bool] = bool) -> Ranks | None:
    """Wait for the job's other ranks. Returns the link to those with the same `site`, or None if there are none.

    `site`: describes what only one process can have, such as the address and the folder. So ranks that each name their
    own stay sites of their own. `needs_all`: whether every rank is known to come. Otherwise rank 0 goes on alone after
    a minute, as a program needs that calls p2pfl under `if rank == 0`.

    Raises RankLost, CallCancelled, and UserError for a rank that comes after rank 0 has gone on alone.
    """
    if not has_other_ranks():
        return None
    try:
        store, rank, size = _interruptible(_job, is_cancelled)
        meeting = _Meeting(store, rank, size)
        numbers = meeting.ranks_of(site, needs_all, is_cancelled)
    except RuntimeError as error:
        raise RankLost(f"the ranks of this site cannot reach each other ({error}); start all of them again") from None
    if len(numbers) == 1:
        return None
    own = _within(f"gloo {numbers[0]}", meeting.store)
    seconds = 1.5 * _CONNECT_SECONDS  # gloo's own error says more, but it retries some steps past its deadline
    try:
        gloo = _interruptible(lambda: _connected(own, numbers.index(rank), len(numbers)), is_cancelled, seconds)
    except RuntimeError as error:
        raise RankLost(
            f"rank {rank} cannot connect to the other ranks of this site ({error}); on every rank, set "
            "GLOO_SOCKET_IFNAME to a network interface that reaches the others, such as eth0, or lo on one host"
        ) from None
    return Ranks(gloo, numbers)


def _connected(store: Any, place: int, size: int) -> Any:
    gloo: Any = dist.ProcessGroupGloo(store, place, size, timedelta(seconds=_CONNECT_SECONDS))
    gloo.barrier().wait()  # the short deadline holds until all ranks are connected
    call_internal(gloo, "_set_default_timeout", timedelta(LONGEST_DAYS))
    return gloo


def _interruptible(work: Callable[[], Any], is_cancelled: Callable[[], bool], seconds: float = math.inf) -> Any:
    """Torch ignores Ctrl-C while it connects, so that is done on a thread that can be left behind."""
    outcome = Future[Any]()

    def run() -> None:
        try:
            outcome.set_result(work())
        except Exception as error:  # noqa: BLE001 - the caller raises it
            outcome.set_exception(error)

    threading.Thread(target=run, name="p2pfl ranks", daemon=True).start()
    late = time.monotonic() + seconds
    while not wait([outcome], _LOOK_SECONDS).done:
        if is_cancelled():
            raise CallCancelled("the wait for the other ranks was cancelled")
        if time.monotonic() > late:
            raise RuntimeError(f"no answer within {seconds:.0f} seconds")
    return outcome.result()


def _job() -> tuple[Any, int, int]:
    """The store, this process's rank, and the number of ranks."""
    if dist.is_initialized():
        return call_internal(dist, "distributed_c10d._get_default_store"), dist.get_rank(), dist.get_world_size()
    return _launchers_store(), int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])


@cache
def _launchers_store() -> Any:
    """The store that the program's process group will use later. Either torchrun serves it, or rank 0 from now on."""
    serves = os.environ["RANK"] == "0" and os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True"
    place = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
    return dist.TCPStore(*place, is_master=serves, wait_for_workers=False, multi_tenant=True)  # type: ignore[attr-defined]  # torch does not list it


def _within(prefix: str, store: Any) -> Any:
    """A part of a store, with keys of its own."""
    return dist.PrefixStore(prefix, store)  # type: ignore[attr-defined]  # torch does not list it


class _Meeting:
    """The first meeting in the store that has not ended. It ends when all ranks have come, or rank 0 gives up."""

    def __init__(self, store: Any, rank: int, size: int) -> None:
        attempt = os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")  # the store may outlive the processes
        self._job = _within(f"p2pfl {attempt}", store)
        stores = (_within(str(number), self._job) for number in count())
        self.store = next(each for each in stores if not each.check(["end"]))
        self._rank = rank
        self._names = [str(number) for number in range(size)]

    def ranks_of(self, site: str, needs_all: bool, is_cancelled: Callable[[], bool]) -> list[int]:
        self._check_not_left(site)
        self.store.set(str(self._rank), site)
        late = time.monotonic() + _LONE_SECONDS
        while not self.store.check(self._names):
            if is_cancelled():
                raise CallCancelled("the wait for the other ranks was cancelled")
            self._check_not_left(site)
            if time.monotonic() > late:
                missing = [name for name in self._names if not self.store.check([name])]
                is_alone = self._rank == 0 and len(missing) == len(self._names) - 1
                if is_alone and not needs_all and self._end("alone"):
                    return self._go_alone(site)
                log.warning("rank %d waits for rank %s; all must run the same lines", self._rank, ", ".join(missing))
                late += 10 * _LONE_SECONDS
            time.sleep(_LOOK_SECONDS)
        if not self._end("all"):
            raise self._too_late()
        return [number for number, name in enumerate(self._names) if self.store.get(name).decode() == site]

    def _end(self, how: str) -> bool:
        """Whether the meeting has ended in this way. The first rank to end it decides."""
        decided: bytes = self.store.compare_set("end", "", how)
        return decided == how.encode()

    def _go_alone(self, site: str) -> list[int]:
        self._job.set(f"alone {site}", "")
        log_note(log, "note: no other rank has come within a minute, so only rank 0 takes part and gets the results")
        return [0]

    def _check_not_left(self, site: str) -> None:
        if self._rank != 0 and self._job.check([f"alone {site}"]):
            raise self._too_late()

    def _too_late(self) -> UserError:
        return UserError(
            f"rank {self._rank} has come more than a minute after rank 0, which has gone on alone; call "
            "torch.distributed.barrier() just before this line"
        )
