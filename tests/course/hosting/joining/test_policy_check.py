"""Sites with a policy meet a hub."""

from pathlib import Path
from typing import Any

import pytest

from p2pfl.course.hosting.joining.seats import SiteDeclined
from p2pfl.errors import PolicyError
from p2pfl.node.events import Event
from p2pfl.node.node import Node
from p2pfl.wire.packet import Body, Incoming
from tests.course.hosting.kit import Sites, course, patients
from tests.course.traps import Trap

pytestmark = pytest.mark.slow
SUM = {"privacy": "secagg+consistency"}


class Heard:
    """The tags that a node receives, and the refusals that it reports."""

    def __init__(self, node: Node) -> None:
        self.tags: list[str] = []
        self.rules: list[str] = []
        node.dispatch.tap = self
        node.observe(self)

    def sending(self, peer: str, body: Body) -> None: ...
    def finish(self) -> None: ...

    def received(self, peer: str, content: Incoming) -> None:
        self.tags.append(content.tag)

    def push(self, event: Event) -> None:
        self.rules += [event.rules] if isinstance(event, SiteDeclined) else []


@pytest.mark.parametrize(
    ("tables", "rows", "policy", "rule"),
    [
        ({}, 60, {"require": "secure-sum"}, 'require = "secure-sum"'),
        ({"course": {**SUM, "coordinator": "peers"}}, 60, {"require": "secure-sum"}, 'require = "secure-sum"'),
        ({}, 60, {"min_cohort": 5}, "min_cohort"),
        ({}, 60, {"epsilon_max": 1.0}, "epsilon_max"),
        ({}, 60, {"columns": ("age", "diagnosis")}, "columns"),
        ({}, 60, {"columns": ("age", "pressure")}, "columns"),
        ({}, 8, {"min_rows": 10}, "min_rows"),
        ({"course": SUM}, 8, {}, "min_rows"),
        ({"course": SUM, "train": {"batch_size": 1, "steps": 1}}, 60, {}, "min_rows"),
        ({"course": SUM, "nodes": {"2-3": {"train": {"lr": 1e-5}}}}, 60, {}, "unequal_sums"),
    ],
)
async def test_a_site_refuses_before_it_asks_for_a_seat(
    tmp_path: Path, tables: dict[str, Any], rows: int, policy: dict[str, Any], rule: str
) -> None:
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv"), **tables))
    async with sites.node("hub") as hub, sites.node("a") as a:
        heard = Heard(hub)
        await sites.found(hub)
        with pytest.raises(PolicyError) as caught:
            await sites.enrol(a, patients(tmp_path / "a.csv", rows), **policy)
    assert [*caught.value.rules] == heard.rules == [rule]
    assert "Join" not in heard.tags and [path.name for path in (tmp_path / "a").iterdir()] == ["sent.jsonl"]


async def test_the_hub_hears_of_code_that_is_not_allowed(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course(model={"name": Trap(tmp_path / "mine.py").model}))
    async with sites.node("hub") as hub, sites.node("a") as a:
        heard = Heard(hub)
        await sites.enrol(hub)
        with pytest.raises(PolicyError):
            await sites.enrol(a)
    assert heard.rules == ["code"]


async def test_a_seat_that_turns_out_to_have_too_few_rows_is_free_again(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course())
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b") as b:
        await sites.enrol(hub)
        with pytest.raises(PolicyError, match="min_rows is 1000"):
            await sites.enrol(a, min_rows=1000)
        assert (await sites.enrol(b)).kept.mark.seat == 1


async def test_without_a_policy_a_site_refuses_few_rows_until_it_allows_them(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course(train={"batch_size": 1, "steps": 1}))
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.enrol(hub)
        with pytest.raises(PolicyError, match=r"min_rows is 10.*--min-rows 1"):
            await sites.enrol(a, seat=2)
        await sites.enrol(a, seat=2, min_rows=1)
    assert not [line for lines in sites.lines.values() for line in lines if line.startswith("WARNING")]


@pytest.mark.smoke
async def test_columns_outside_the_policy_are_left_out(tmp_path: Path) -> None:
    names = [f"Patient {number}" for number in range(60)]
    sites, policy = (
        Sites(tmp_path, course(patients(tmp_path / "hub.csv", name=names), topology={"n": 2})),
        ("age", "Diagnosis"),
    )
    async with sites.node("hub") as hub, sites.node("a") as a:
        founding = await sites.found(hub, columns=policy)
        joined = await sites.enrol(a, patients(tmp_path / "a.csv", town=names), columns=policy)
        first = await founding
    assert first.setup.dataset.features == joined.setup.dataset.features == ("age",)


async def test_a_node_follows_a_restarted_hub_only_if_it_protects_no_less(tmp_path: Path) -> None:
    sites = Sites(tmp_path, course())

    async def joined(settings: dict[str, Any], **options: Any) -> str:
        sites.config = course(course=settings)
        async with sites.node("hub") as hub, sites.node("a") as a:
            await sites.enrol(hub)
            kept = (await sites.enrol(a, **options)).kept
        return kept.folder

    await joined({})
    await joined(SUM)
    await joined({**SUM, "rounds": 5})
    with pytest.raises(PolicyError, match=r"course\.privacy.*--fresh"):
        await joined({"rounds": 6})
    finished = await joined({"rounds": 6}, fresh=True)
    finished.report({})
    finished.end()
    await joined({"rounds": 7})  # the abandoned run no longer counts
