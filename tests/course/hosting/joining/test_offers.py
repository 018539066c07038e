"""No node but the hub decides what another one plays."""

import asyncio
from dataclasses import fields, replace
from pathlib import Path

import pytest

from p2pfl.course.hosting.course_text import draft_of
from p2pfl.course.hosting.joining.description import DescribeData
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, FetchCourse, FetchDraft, stored_text
from p2pfl.course.policy.search import AnnouncedTrial
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.signing import IdentitySigner, verify_signed
from p2pfl.data.scaling import Scaling
from p2pfl.data.schema import DataSchema
from p2pfl.errors import CourseError, RunReplaced
from p2pfl.learn.state_entries import StateEntry
from p2pfl.node.peer import Peer
from tests.course.hosting.kit import Sites, course, patients

pytestmark = pytest.mark.slow
SECURE = {"privacy": "secagg+consistency"}


class Listener:
    """Takes descriptions of data, and answers with a course of its own."""

    def __init__(self, answer: CourseText) -> None:
        self.heard: list[DataSchema] = []
        self._answer = answer

    @DescribeData.handler
    async def describe(self, ask: DescribeData, peer: Peer) -> CourseText:
        self.heard.append(ask.kind)
        return replace(self._answer, data=ask.kind, draft=False)


def test_the_signature_covers_every_field() -> None:
    hub, other = (IdentitySigner(Identity.generate()) for _ in range(2))
    text = CourseText("{}", "hash", hub.peer_id, "run", data=DataSchema(shape=(1,))).signed(hub)
    changes = {
        "trial": AnnouncedTrial(1, 2, ()), "meanings": {"labels": "x"},
        "state": (StateEntry("tied", "w"),), "first": "x", "public": "x", "only_classes": True,
        "text": "[]", "hash": "x", "registrar": other.peer_id, "run": "x", "layout": (("w", (1,), (1,)),),
        "frozen": "x", "shape": "x", "columns": ["x"], "classes": ["x"], "draft": True, "signature": "x",
        "data": DataSchema(shape=(1,), scaling=Scaling((0.0,), (1.0,))),
    }  # fmt: skip
    assert changes.keys() == {each.name for each in fields(CourseText)}
    assert text.is_genuine(verify_signed)
    for name, value in changes.items():
        assert not replace(text, **{name: value}).is_genuine(verify_signed), name
    assert not replace(text, signature="").signed(other).signature


@pytest.mark.parametrize("stored", [True, False])
async def test_a_guest_cannot_change_the_course_of_a_restarted_one(tmp_path: Path, stored: bool) -> None:
    """Without a stored copy, as after an upgrade, the node waits for the hub."""
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv"), course=SECURE, data={"prepare": "alone"}))
    own = patients(tmp_path / "a.csv")
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.enrol(hub)
        before = await sites.enrol(a, own)
        text = stored_text(before.kept.journal)
        if not stored:
            await before.kept.journal.drop("joined")
    async with sites.node("b") as b, sites.node("a", peers=("hub", "b")) as a:
        listener = Listener(draft_of(course(own, course={"name": "dpsgd"}), b.id, text.run))
        b.add(listener, CourseServer(replace(text, draft=True, registrar=b.id).signed(b.transport.signer)))
        enrolling = asyncio.create_task(sites.enrol(a, own))
        await asyncio.wait([enrolling], timeout=60)
        assert enrolling.done() == stored
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
            after = await enrolling
    assert not listener.heard
    assert after.setup.config == before.setup.config
    assert stored_text(after.kept.journal) == text


@pytest.mark.parametrize("change", ["none", "no signature", "other scaling"])
async def test_a_new_node_gets_the_hubs_course_through_another(tmp_path: Path, change: str) -> None:
    sites = Sites(tmp_path, course(patients(tmp_path / "hub.csv"), course={"min_clients": 1}))
    async with sites.node("hub") as hub, sites.node("a") as a, sites.node("b", peers=("a",)) as b:
        founding = await sites.found(hub)
        text = stored_text((await sites.enrol(a, patients(tmp_path / "a.csv"), serves=False)).kept.journal)
        scaled = replace(text, data=replace(text.data, scaling=Scaling((0.0, 0.0), (1.0, 1e9))))
        a.add(CourseServer({"none": text, "no signature": replace(scaled, signature="")}.get(change, scaled)))
        joined = await sites.enrol(b, patients(tmp_path / "b.csv"), peers=("a",))
        assert joined.setup.dataset.scaling == (await founding).setup.dataset.scaling
        assert (await a.peer(b.id).ask(FetchCourse())) == text


@pytest.mark.parametrize("keeps_hash", [False, True])
async def test_a_draft_is_completed_only_to_the_same_course(tmp_path: Path, keeps_hash: bool) -> None:
    config = course("absent.csv", course={"evaluate": "none", **SECURE})
    sites = Sites(tmp_path, config)
    async with sites.node("hub") as hub, sites.node("a") as a:
        founding = asyncio.create_task(sites.enrol(hub, without_data=True))
        await a.linked()
        await asyncio.sleep(1)
        draft = await a.peer(hub.id).ask(FetchDraft())
        [inquiry] = [role for role in hub._roles if hasattr(role, "adopt")]

        async def other(first: DescribeData) -> CourseText:
            plain = draft_of(course("absent.csv"), hub.id, draft.run, draft.hash if keeps_hash else "")
            return replace(plain, draft=False, data=first.kind).signed(hub.transport.signer)

        inquiry.adopt = other
        with pytest.raises(RunReplaced):
            await sites.enrol(a, patients(tmp_path / "a.csv"))
        founding.cancel()
        await asyncio.wait([founding])


async def test_a_restarted_site_refuses_other_settings_under_the_hash_of_its_run(tmp_path: Path) -> None:
    """A site that is killed before the course is complete has stored no offer, but only its settings."""
    sites = Sites(tmp_path, course(course=SECURE))
    async with sites.node("hub") as hub, sites.node("a") as a:
        await sites.enrol(hub)
        before = await sites.enrol(a)
        text = stored_text(before.kept.journal)
        await before.kept.journal.drop("joined")
    async with sites.node("hub") as hub, sites.node("a") as a:
        plain = replace(text, text=draft_of(course(), hub.id, text.run).text)
        hub.add(CourseServer(plain.signed(hub.transport.signer)))
        with pytest.raises(CourseError, match="other settings"):
            await sites.enrol(a)
