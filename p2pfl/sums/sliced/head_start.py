"""Moves the slices of a masked sum before the leader asks for them, which saves two round trips.

The leader's plan comes with the list of keys. Each peer then asks for the slices that it will need, and gets each as
soon as it is made. It adds its own slice when all have come, and then collects the sum. If nobody is lost, the leader's
requests find all of this done. Otherwise they are served as without a plan.

Unless the plan is urgent, a peer asks for the slices of the sum only after it has added its own. They then take the
memory of the slices that it has added, and still come as early as the leader's answers do.
"""

import asyncio
from collections.abc import Coroutine, Sequence
from typing import Any, Protocol

from p2pfl.node.node import Node
from p2pfl.sums.sliced.messages import AddSlice, SliceAdded
from p2pfl.sums.sliced.parts import SlicePart, id_at
from p2pfl.sums.sliced.recipe import Addend, Slice, SlicePlace, SlicePlan, cuts_of

__all__ = ["HeadStart", "SliceMover"]


class SliceMover(Protocol):
    """The work that a head start begins; see Slicer."""

    async def awaited(self, node: Node, session: str, place: SlicePlace) -> SlicePart | None: ...

    async def add(self, node: Node, request: AddSlice) -> SliceAdded: ...

    async def collects(self, node: Node, slices: tuple[Slice, ...]) -> bool: ...


class HeadStart:
    """One peer's early work in one session. It has no deadlines: whoever comes to need a result sets one."""

    def __init__(self, node: Node, plan: SlicePlan, mover: SliceMover) -> None:
        self.session = plan.session
        self.cuts = cuts_of(plan.sums)
        self.names: dict[SlicePlace, Slice] = {}
        """The slices that have come, as their senders name them."""
        self._node = node
        self._mover = mover
        self._tasks: list[asyncio.Task[Any]] = []
        own = next((place for place in plan.sums if place.seat == node.seat), None)
        addends = [] if own is None else [SlicePlace(seat, own.start, own.stop, is_sum=False) for seat in plan.senders]
        self._parts: dict[SlicePlace, SlicePart] = {}
        self._own = own
        self._may_collect = asyncio.Event()
        if plan.is_urgent or own is None:
            self._may_collect.set()
        self._coming = {place: self._start(self._fetch(place)) for place in (*addends, *plan.sums)}
        self._request: AddSlice | None = None  # once this peer adds it
        self._adding = self._start(self._add(addends)) if addends else None
        self._collecting = self._start(self._collect(plan.sums))

    async def take(self, wanted: Slice) -> SlicePart | None:
        """Wait for a slice that was asked for ahead of time, and hand it over. None if it was not, or is another."""
        place = wanted.place
        if (coming := self._coming.get(place)) is None:
            return None
        if place.is_sum:
            self._may_collect.set()
        try:
            await asyncio.wait([coming])
        finally:
            coming.cancel()
        part = self._parts.pop(place, None)
        return part if self.names.get(place) == wanted else None

    def claim(self, request: AddSlice) -> asyncio.Task[SliceAdded | None] | None:
        """The task that already adds this very slice. Otherwise None, and the head start adds nothing any more."""
        adding = self._adding
        self._adding = None
        if adding is not None and request != self._request:
            adding.cancel()
            return None
        return adding

    async def has_sum(self) -> bool:
        """Wait until the planned sum is whole and checked. False if that has failed, or the head start has ended."""
        await asyncio.wait([self._collecting])
        return not self._collecting.cancelled() and self._collecting.result()

    def close(self) -> None:
        """End all work, and free the slices."""
        for task in self._tasks:
            task.cancel()
        self._parts.clear()

    def _start[ResultT](self, work: Coroutine[Any, Any, ResultT]) -> asyncio.Task[ResultT]:
        """The task is no part of the handler that has brought the plan, nor of a leader's own work."""
        task = self._node.home.context().run(self._node.spawn, work)
        self._tasks.append(task)
        return task

    async def _fetch(self, place: SlicePlace) -> None:
        if place.is_sum and place != self._own:
            await self._may_collect.wait()
        part = await self._mover.awaited(self._node, self.session, place)
        if place == self._own:
            self._may_collect.set()
        if part is not None:
            addends = part.addends if place.is_sum else ""
            self.names[place] = Slice(place.seat, part.hash, place.start, place.stop, addends)
            self._parts[place] = part

    async def _named(self, places: Sequence[SlicePlace]) -> tuple[Slice, ...] | None:
        """The names of these slices, once all have come; None as soon as one is known not to."""
        for place in places:
            await asyncio.wait([self._coming[place]])
            if place not in self.names:
                return None
        return tuple(self.names[place] for place in places)

    async def _add(self, places: list[SlicePlace]) -> SliceAdded | None:
        if (slices := await self._named(places)) is None:
            return None
        addends = [Addend(each.seat, each.hash, sender=id_at(self._node, each.seat)) for each in slices]
        self._request = AddSlice(addends, places[0].start, places[0].stop, self.cuts)
        return await self._mover.add(self._node, self._request)

    async def _collect(self, places: tuple[SlicePlace, ...]) -> bool:
        slices = await self._named(places)
        if slices is None or len({each.addends for each in slices}) > 1:
            return False
        return await self._mover.collects(self._node, slices)
