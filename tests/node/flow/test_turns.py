"""Senders go in order, as many as there is room for, whatever happens to those before them."""

import asyncio
from types import SimpleNamespace
from typing import Any

from p2pfl.node.flow.turns import Turns
from tests.node.kit import steps


class Line:
    """Senders at one line. Each notes when its turn has come and takes its place, unless it is lazy."""

    def __init__(self, left: int = 0) -> None:
        self.session: Any = SimpleNamespace(tells_left=left)
        self.turns = Turns(self.session, "tells_left")
        self.sent: list[object] = []
        self.left: list[object] = []

    def join(self, name: object, beyond: int = 0, *, lazy: bool = False) -> asyncio.Task[None]:
        async def send() -> None:
            if not await self.turns.wait(beyond):
                self.left.append(name)
            elif not lazy:
                assert self.session.tells_left + beyond > 0
                self.session.tells_left -= 1
                self.sent.append(name)

        return asyncio.create_task(send())

    async def free(self, places: int) -> None:
        self.session.tells_left += places
        self.turns.go_on()
        await steps()


async def test_as_many_go_as_there_are_places_in_order() -> None:
    line = Line()
    tasks = [line.join(n) for n in range(10)]
    await steps()
    for places, sent in ((1, 1), (3, 4), (0, 4), (6, 10)):
        await line.free(places)
        assert line.sent == list(range(sent))
    await asyncio.wait(tasks)
    assert line.turns.waiting() is None


async def test_only_those_whose_turn_it_is_are_woken() -> None:
    line, woken = Line(), 0

    async def look() -> None:
        nonlocal woken
        await line.turns.wait(0)
        woken += 1
        line.session.tells_left -= 1

    tasks = [asyncio.create_task(look()) for _ in range(1000)]
    await steps()
    await line.free(2)
    assert woken == 2
    line.turns.dissolve()
    await asyncio.wait(tasks)


async def test_nobody_takes_a_place_that_is_set_aside() -> None:
    line = Line()
    waiting = line.join("first")
    await steps()
    line.session.tells_left += 1
    line.turns.go_on()
    assert line.session.tells_left == 0
    await waiting
    assert line.sent == ["first"]


async def test_a_sender_that_is_cancelled_as_its_turn_comes_leaves_it_to_the_next() -> None:
    line = Line()
    first, second, third = line.join(1), line.join(2), line.join(3)
    await steps()
    line.session.tells_left += 1
    line.turns.go_on()
    first.cancel()  # woken, and has not run
    second.cancel()  # still asleep
    await asyncio.wait([first, second, third])
    assert line.sent == [3]
    assert line.session.tells_left == 0


async def test_those_who_are_cancelled_in_the_line_leave_nothing() -> None:
    line = Line()
    tasks = [line.join(n, n % 3) for n in range(30)]
    await steps()
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)
    assert line.turns.waiting() is None
    await line.free(1)
    assert line.session.tells_left == 1


async def test_a_place_that_is_not_used_goes_to_the_next() -> None:
    line = Line()
    tasks = [line.join(1, lazy=True), line.join(2, lazy=True), line.join(3)]
    await steps()
    await line.free(1)
    await asyncio.wait(tasks)
    assert line.sent == [3]


async def test_those_who_may_go_further_beyond_the_window_go_first() -> None:
    line = Line(-1)
    tasks = [line.join("application"), line.join("near", 1), line.join("far", 2), line.join("far too", 2)]
    await steps()
    await line.free(0)
    assert line.sent == ["far"]
    await line.free(1)
    assert line.sent == ["far", "far too"]
    await line.free(2)
    assert line.sent == ["far", "far too", "near"]
    await line.free(2)
    await asyncio.wait(tasks)
    assert line.sent == ["far", "far too", "near", "application"]


async def test_all_leave_a_link_that_takes_no_more() -> None:
    line = Line()
    tasks = [line.join(n) for n in range(3)]
    await steps()
    line.turns.dissolve()
    await asyncio.wait(tasks)
    assert line.left == [0, 1, 2]


async def test_how_many_wait_and_since_when() -> None:
    line, start = Line(), asyncio.get_running_loop().time()
    tasks = []
    for n in range(3):
        tasks.append(line.join(n, n))
        await asyncio.sleep(1)
    assert line.turns.waiting() == (3, start)
    tasks[0].cancel()
    await steps()
    assert line.turns.waiting() == (2, start + 1)
    line.turns.dissolve()
    await asyncio.wait(tasks)
