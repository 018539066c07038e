"""A course on users' nodes keeps their allow lists and the site's policy, and refuses what only a host can do."""

import asyncio
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest

import p2pfl
from p2pfl.errors import ConfigError, MessageError, PolicyError, UserError
from p2pfl.node.credentials.security import FolderIdentity
from p2pfl.node.events import PeerJoined, PeerLost, PeerRefused, PeerUnreached
from tests.script.course_backend.embedded import FINAL, SERVER, SITES, free_addresses, places, train, whole_run

pytestmark = pytest.mark.slow
in_courses = pytest.mark.parametrize("topology", ["ring", "star"])
sockets = pytest.mark.sockets(patient=True)
ALL_FINAL = pytest.approx([FINAL] * SITES, abs=0.01)
ALL_SITES = p2pfl.Policy(require="all-sites")


@pytest.fixture(autouse=True)
def _in_own_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))


def id_of(number):
    return FolderIdentity(f"node{number}").identity.peer_id


def write_list(without=None):
    ids = [id_of(number) for number in range(SITES + 1) if number != without]
    Path("ids.txt").write_text("\n".join(ids))


def listed_places(stranger=None):
    """Mounted nodes that allow each other. A stranger is not on their list, and trusts everybody."""
    write_list(without=stranger)
    return places("mounted", lambda n: p2pfl.Node(folder=f"node{n}", allow=None if n == stranger else "ids.txt"))


@asynccontextmanager
async def taking_part(where, topology, *numbers):
    """These nodes are in the group during the block. They are too few for its rounds."""

    async def stay(number):
        group = where.group(topology, number)
        if number == SERVER:
            await group.serve()
        async with group:
            await asyncio.Future()

    async with asyncio.timeout(60), asyncio.TaskGroup() as tasks:
        stays = [tasks.create_task(stay(number)) for number in numbers]
        yield
        for each in stays:
            each.cancel()


# -- allow lists -------------------------------------------------------------------------------------------------------


@sockets
@pytest.mark.parametrize(
    ("topology", "guarded", "stranger", "refusals"),
    [
        ("star", SERVER, 0, {PeerRefused}),
        ("star", 0, SERVER, {PeerUnreached}),
        ("ring", 0, 1, {PeerRefused, PeerUnreached}),
        ("ring", 1, 0, {PeerRefused, PeerUnreached}),
    ],
    ids=["a site", "the server", "a neighbour", "the first host"],
)
async def test_an_allow_list_keeps_a_stranger_out_whichever_side_dials(topology, guarded, stranger, refusals):
    awaited = set(refusals)
    async with listed_places(stranger) as where:
        with where.nodes[guarded].events() as events:
            async with taking_part(where, topology, guarded, stranger):
                async for event in events:
                    assert not (isinstance(event, PeerJoined) and event.peer == id_of(stranger))
                    if "allow" in str(event):
                        awaited.discard(type(event))
                    if not awaited:
                        break


@sockets
async def test_a_site_that_is_taken_off_the_allow_file_loses_its_link():
    async with listed_places() as where:
        with where.nodes[SERVER].events() as events:
            async with taking_part(where, "star", SERVER):
                while not where.nodes[SERVER].runs:  # noqa: ASYNC110 - no event tells of a guest
                    await asyncio.sleep(0.01)
                async with where.group("star", 0):
                    write_list(without=0)
                    lost = await anext(event async for event in events if isinstance(event, PeerLost))
    assert lost.peer == id_of(0) and "no longer trusted" in lost.reason


@sockets
@pytest.mark.parametrize(("topology", "policy"), [("star", ALL_SITES), ("ring", None)], ids=["all-sites", "ring"])
async def test_nodes_that_list_each_other_train(topology, policy, caplog):
    def own(number):
        return {"folder": f"state{number}", "policy": None if number == SERVER else policy}

    async with listed_places() as where:
        assert await whole_run(where, topology, each=own) == ALL_FINAL
    assert "allow list" not in caplog.text


@sockets
@pytest.mark.parametrize("kind", ["own", "mounted"])
async def test_all_sites_needs_an_allow_list(kind):
    async with places(kind) as where, asyncio.timeout(60):
        with pytest.raises(PolicyError, match="must know all nodes"):
            async with where.group("star", 0, policy=ALL_SITES, folder="state"):
                pytest.fail("it was entered")


# -- a role's own messages ---------------------------------------------------------------------------------------------


class Remark(p2pfl.Message):
    index: int


class Listener:
    def __init__(self):
        self.heard = []

    @Remark.handler
    def hear(self, remark, peer):
        self.heard.append(remark.index)


async def test_a_policy_that_requires_protection_bars_a_roles_undeclared_messages_in_a_course():
    listener = Listener()

    async def program(group):
        try:
            await group.node.tell_all(group.neighbours, Remark(group.index))
        except MessageError:
            barred.append(group.index)
        return await train(group)

    def own(number):
        return {"roles": [listener], "policy": p2pfl.Policy(require="secure-sum" if number == 1 else None)}

    barred = []
    async with places("memory") as where:
        assert await whole_run(where, "star", program, own) == ALL_FINAL
    assert len(barred) == 1 and sorted(barred + listener.heard) == [*range(SITES)]


# -- pages and invitations ---------------------------------------------------------------------------------------------


@sockets
@in_courses
async def test_a_guest_serves_its_pages_on_a_port_of_their_own(topology):
    [address] = free_addresses(1)
    async with places("mounted") as where, aiohttp.ClientSession(f"http://{address}") as client:
        async with where.group(topology, 0, metrics_listen=address, wait=False):
            async with client.get("/healthz") as answer:
                assert (answer.status, (await answer.json())["node"]) == (200, where.nodes[0].id)
            async with client.get("/metrics") as answer:
                assert "p2pfl_" in await answer.text()
        with pytest.raises(aiohttp.ClientConnectionError):
            await client.get("/healthz")


@in_courses
@pytest.mark.parametrize(("argument", "value"), [("metrics_open", True), ("live_token", "token.txt")])
async def test_pages_at_the_users_port_are_refused(topology, argument, value):
    async with places("memory") as where:
        with pytest.raises(ConfigError, match=f"{argument} .* metrics_listen"):
            async with where.group(topology, 0, wait=False, **{argument: value}):
                pytest.fail("it was entered")


@in_courses
async def test_a_guest_cannot_invite(topology):
    async with places("memory") as where, where.group(topology, 0, wait=False) as group:
        with pytest.raises(UserError, match="cannot invite"):
            group.invitation()
