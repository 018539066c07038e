"""A federation without its founder: who votes, and what the successor can do."""

import asyncio
from pathlib import Path

import msgspec
import pytest

from p2pfl.node.access.guard import AccessGuard
from p2pfl.studies.jobs.jobs import DataOffer, SignedText
from tests.studies.kit import GLM, SITES, MemorySites, in_memory, patients, signer_of, usual_frames

pytestmark = pytest.mark.slow
FRAMES = {"hub": patients(3), **usual_frames()}


def founders(sites: MemorySites) -> set[str]:
    return {each.federation.name_of(each.federation.kept.founder) for each in sites.values()}


def voters(sites: MemorySites, at: str = "south") -> set[str]:
    return {*map(sites[at].federation.name_of, sites[at].federation.voters)}


def remove(sites: MemorySites, by: str, name: str) -> None:
    guard = sites[by].node.guard
    assert isinstance(guard, AccessGuard)
    guard.remove(signer_of(name).peer_id)


async def vote(sites: MemorySites, chosen: str, *names: str) -> None:
    for name in names:
        await sites.stop(name)
        file = sites.home / name / "site.toml"
        file.write_text(f'founder = "{chosen}"\n{file.read_text()}')
        await sites.start(name)
    await asyncio.sleep(10)


async def test_a_majority_of_the_sites_replaces_and_removes_the_founder(tmp_path: Path) -> None:
    async with in_memory(tmp_path, FRAMES) as sites:
        await sites.stop("hub")
        await vote(sites, "north", "north", "south", "anna")
        assert founders(sites) == {"hub"}  # two of four, and an analyst
        await vote(sites, "north", "east")
        assert founders(sites) == {"north"}
        remove(sites, "north", "hub")
        await asyncio.sleep(5)
        await sites.stop("anna")
        await sites.start("anna")
        await asyncio.sleep(10)
        view = await sites.ask(GLM)
        assert view.state == "done" and {*view.sites} == voters(sites) == {*SITES}


async def test_made_up_members_have_no_vote(tmp_path: Path) -> None:
    async with in_memory(tmp_path, FRAMES) as sites:
        await sites.start("ben", patients(5), personal=False)
        anna = sites["anna"].federation
        own = anna.profiles[anna.signer.peer_id]
        claims = {"offers": (DataOffer("junk", 1),), "voters": (anna.signer.peer_id,), "managers": ()}
        forged = SignedText.of(msgspec.structs.replace(own, number=99, **claims), anna.signer)
        await sites.stop("anna")
        sites["hub"].federation.learn([forged])
        await asyncio.sleep(5)
        assert voters(sites) == {"hub", *SITES}
        await vote(sites, "north", *SITES)
        assert founders(sites) == {"north"}
        await sites.start("carl", patients(6))  # the former founder has signed this invitation
        await asyncio.sleep(5)
        assert "carl" in {view.name for view in await sites["north"].sites()}
        assert voters(sites) == {"hub", *SITES}
        remove(sites, "north", "hub")
        await asyncio.sleep(5)
        assert {view.name for view in await sites["south"].sites()} >= {*SITES}
        assert "carl" not in {view.name for view in await sites["south"].sites()}


@pytest.mark.parametrize("line", ["", "outlive_founder = true"])
async def test_an_older_federation_has_voters_only_once_it_chooses(tmp_path: Path, line: str) -> None:
    async with in_memory(tmp_path, FRAMES) as sites:
        await sites.configure("hub")
        await sites.configure("hub", top=line)
        await vote(sites, "north", *SITES)
        assert founders(sites) == {"north" if line else "hub"}
