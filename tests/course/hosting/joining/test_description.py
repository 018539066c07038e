"""Another host describes the data if the hub has none."""

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest

from p2pfl.course.hosting.joining.description import DescribeData, DraftServer
from p2pfl.course.hosting.joining.offers import CourseText, FetchDraft
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError, CourseError

DRAFT = CourseText("{}", "hash", "hub", "run", draft=True)


def peer(name: str) -> Any:
    return SimpleNamespace(id=name, node=SimpleNamespace(notify_change=lambda: None))


async def adopted(first: DescribeData) -> CourseText:
    kind = first.kind
    await asyncio.sleep(1)
    if kind.shape == (13,):
        raise ConfigError("no model takes this")
    return CourseText("{}", "hash", "hub", "run", classes=list(kind.classes), data=kind)


def inquiry() -> DraftServer:
    return DraftServer(DRAFT, (1, 2), {"a": 1, "b": 2}.get, adopted)


async def test_a_description_counts_for_all_that_come_later() -> None:
    desk = inquiry()
    assert await desk.fetch(FetchDraft(), peer("c")) is DRAFT
    async with asyncio.TaskGroup() as group:
        answers = [
            group.create_task(desk.describe(DescribeData(DataSchema(classes=(name,), shape=(2,))), peer("a")))
            for name in "ab"
        ]
    assert [answer.result().classes for answer in answers] == [["a"], ["a"]]
    assert (await desk.fetch(FetchDraft(), peer("c"))).classes == ["a"]


@pytest.mark.parametrize(
    ("name", "shape", "words"),
    [
        ("b", (2,), "only the node in the first seat that trains"),
        ("a", (), "cannot be described"),
        ("a", (13,), "no model takes this"),
    ],
)
async def test_a_description_that_is_refused_leaves_the_course_open(
    name: str, shape: tuple[int, ...], words: str
) -> None:
    desk = inquiry()
    with pytest.raises(CourseError, match=words):
        await desk.describe(DescribeData(DataSchema(shape=shape)), peer(name))
    assert (await desk.describe(DescribeData(DataSchema(shape=(2,))), peer("a"))).data == DataSchema(shape=(2,))
