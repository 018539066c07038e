"""Reports what a node waits for, again and again, so that a course that makes no progress shows the reason."""

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from typing import TYPE_CHECKING, NamedTuple

from p2pfl.errors import LinkClosed
from p2pfl.link.base import Tunnelling
from p2pfl.node.events import Event, Trouble, Waiting, WaitKind
from p2pfl.node.naming import has_label, name_at, seat_called
from p2pfl.text import joined, some

if TYPE_CHECKING:
    from p2pfl.node.peer import Peer
    from p2pfl.node.services import Services

__all__ = ["Change", "OwnWork", "Patience", "WaitWords", "Waits", "missing_seats", "waiting_for_others"]

_MAX_WAITS = 20  # reasons to wait that are remembered
WaitWords = str | Callable[[], str]
"""Says what is waited for. A function is called only when the wait is reported."""


class OpenWait(NamedTuple):
    """Something that a node waits for. `since` is a time on the loop's clock."""

    what: str
    since: float
    kind: WaitKind = "other"


class OwnWork:
    """Tells whether some tasks work or wait for others. They work unless one of them is in `waiting_for_others`."""

    def __init__(self) -> None:
        self.open_waits = 0
        self.ended_waits = 0
        self.on_change: Callable[[], None] = lambda: None
        """Called when a wait begins or ends."""

    def context(self) -> Context:
        """The context for a task whose waits count, like those of the tasks that it starts."""
        context = copy_context()
        context.run(_OWN_WORK.set, self)
        return context


_OWN_WORK: ContextVar[OwnWork | None] = ContextVar("own_work", default=None)


@contextmanager
def waiting_for_others() -> Iterator[None]:
    """Say that the time of this block is not the current task's fault. `Node.waiting` says so too."""
    work = _OWN_WORK.get() or OwnWork()
    work.open_waits += 1
    work.on_change()
    try:
        yield
    finally:
        work.open_waits -= 1
        work.ended_waits += 1
        work.on_change()


class Change:
    """Wakes any number of waiting tasks at the next change of the node's state."""

    def __init__(self) -> None:
        self.count = 0
        """The number of changes so far."""
        self._waiters: dict[asyncio.Future[None], None] = {}  # one for each task, in the order of their waits
        self._over = False

    async def wait(self, since: int | None = None) -> None:
        """Wait for the next `notify`. Returns at once if `count` is no longer `since`.

        Raises LinkClosed if no more changes will follow.
        """
        if since is not None and since != self.count:
            return
        self._check()
        waiter = asyncio.get_running_loop().create_future()
        self._waiters[waiter] = None
        try:
            await waiter
        finally:
            self._waiters.pop(waiter, None)
        self._check()

    def notify(self) -> None:
        """Count a change, and wake all waiting tasks."""
        self.count += 1
        if waiters := list(self._waiters):
            self._waiters.clear()
            waiters[0].get_loop().call_soon(_wake, waiters)  # changes in the next turn then need no second wake-up

    def end(self) -> None:
        """Wake all waiting tasks for the last time."""
        self._over = True
        self.notify()

    def _check(self) -> None:
        if self._over:
            raise LinkClosed(
                "the node has stopped; wait for its peers within `async with node`, or create another node"
            )


def _wake(waiters: Iterable[asyncio.Future[None]]) -> None:
    for waiter in waiters:
        if not waiter.cancelled():
            waiter.set_result(None)


class Waits:
    """Everything that a node waits for: waits that roles declare, messages to busy peers, and open requests.

    One timer reports them all, while there are any.
    """

    def __init__(self, node: Services, peers: Iterable[Peer]) -> None:
        self._node = node
        self._peers = peers
        self._declared: dict[object, tuple[WaitWords, float, WaitKind | Callable[[], WaitKind]]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._over = False

    @contextmanager
    def declared(self, what: WaitWords, kind: WaitKind | Callable[[], WaitKind]) -> Iterator[Callable[[str], None]]:
        """See Node.waiting."""
        key = object()
        since = asyncio.get_running_loop().time()

        def reword(words: WaitWords) -> None:
            self._declared[key] = (words, since, kind)

        reword(what)
        self.watch()
        try:
            with waiting_for_others():
                yield reword
        finally:
            del self._declared[key]

    def watch(self) -> None:
        """Start the timer, because something is waited for."""
        period = self._node.settings.report_seconds
        if self._timer is None and math.isfinite(period) and not self._over:
            self._timer = asyncio.get_running_loop().call_later(period, self._report, period)

    def stop(self) -> None:
        """Stop reporting."""
        self._over = True
        if self._timer is not None:
            self._timer.cancel()

    def now(self) -> list[OpenWait]:
        """Everything that is waited for now."""
        asked: dict[tuple[str, str], tuple[list[str], float]] = {}
        held: list[OpenWait] = []
        for peer in self._peers:
            for connection in peer.connections:
                for tag, task, since in connection.open_asks():
                    kind = ("" if task else tag, task)
                    names, first = asked.get(kind, ([], since))
                    asked[kind] = ([*names, peer.name], min(first, since))
                held.extend(OpenWait(f"{peer.name} {why}", since) for why, since in connection.held_back())
        answers = [OpenWait(_answers(*kind, names), since) for kind, (names, since) in asked.items()]
        declared = [
            OpenWait(what if isinstance(what, str) else what(), since, kind if isinstance(kind, str) else kind())
            for what, since, kind in self._declared.values()
        ]
        return [*declared, *held, *answers]

    def _report(self, period: float) -> None:
        self._timer = None
        now = asyncio.get_running_loop().time()
        waits = self.now()
        for what, since, kind in waits:
            if now - since >= 0.99 * period:
                self._node.emit(Waiting(what, now - since, kind=kind))
        if waits:
            self.watch()


class Patience:
    """Limits the reports about what lasts.

    Each report of a long wait comes after twice the time of the last one. Each kind of trouble with the disk is
    reported once, and again when the state of the disk has changed.
    """

    def __init__(self) -> None:
        self._told: dict[str, float] = {}  # recently reported reasons to wait, each with its duration at that time
        self._disk = ""  # its last known state
        self._told_of_disk: set[type[Event]] = set()  # in that state

    def tells(self, event: Event) -> bool:
        """Whether to report this event. The caller must then report it."""
        if disk := getattr(event, "disk", ""):
            return self._tells_of_disk(event, disk)
        if not isinstance(event, Waiting):
            return True
        told = self._told.get(event.what, 0.0)
        if told <= event.seconds < 2 * told:
            return False
        self._told.pop(event.what, None)
        self._told[event.what] = event.seconds
        if len(self._told) > _MAX_WAITS:
            del self._told[next(iter(self._told))]
        return True

    def _tells_of_disk(self, event: Event, disk: str) -> bool:
        if disk != self._disk:
            self._disk = disk
            self._told_of_disk.clear()
        is_repeated = isinstance(event, Trouble) and type(event) in self._told_of_disk
        self._told_of_disk.add(type(event))
        return not is_repeated


def _answers(tag: str, task: str, names: Sequence[str]) -> str:
    """Words for the open requests of one kind. Only a user's own requests have no task."""
    return f"{some([*dict.fromkeys(names)])} to {task}" if task else f"answers to {tag} from {some(names)}"


def missing_seats(node: Services, seats: Sequence[int], needed: int) -> str:
    """A description of what is missing to link to `needed` more of these seats."""
    unknown = [seat for seat in seats if node.members.at(seat) is None]
    silent = [seat for seat in seats if (member := node.members.at(seat)) is not None and not member.addresses]
    named = [seat for seat in seats if has_label(seat, node.members)]
    if not named:
        words = [f"links to {needed} more of the seats {_ranges(seats)}"]
    elif needed < len(seats):
        words = [f"links to {needed} more of {_names(node, seats)}"]
    else:
        words = [f"links to {_names(node, seats)}"]
    unknown = [seat for seat in unknown if not name_at(seat, node.members)]
    not_listening = _names(node, silent) if named else _ranges(silent)
    if unknown:
        if nameless := [seat for seat in unknown if seat not in named]:
            words.append(f"no node with seat {_ranges(nameless)} is known")
        own = node.members.own.run
        if own and (strangers := sum(member.run not in ("", own) for member in node.members)):
            words.append(f"{strangers} known nodes take part in another run")
    if silent and not node.addresses:
        mend = "let one end of each link listen"
        if isinstance(node.transport, Tunnelling):
            mend = "let one end of each link listen, or link both to a peer that relays"
        words.append(f"neither this node nor {not_listening} listens: {mend}")
    elif silent:
        words.append(f"{not_listening} must dial this node")
    return "; ".join(words)


def _names(node: Services, seats: Sequence[int]) -> str:
    """The names of the nodes in these seats, and then the seats whose nodes have none."""
    names = [seat_called(seat, node.members) for seat in seats if has_label(seat, node.members)]
    nameless = [seat for seat in seats if not has_label(seat, node.members)]
    if not nameless:
        return joined(names)
    noun = "seat" if len(nameless) == 1 else "seats"
    return " and ".join(filter(None, [joined(names), f"{noun} {_ranges(nameless)}"]))


def _ranges(seats: Sequence[int]) -> str:
    """Format seats as ranges."""
    runs: list[list[int]] = []
    for seat in seats:
        if runs and runs[-1][1] == seat - 1:
            runs[-1][1] = seat
        else:
            runs.append([seat, seat])
    return ", ".join(str(a) if a == b else f"{a}-{b}" for a, b in runs)
