"""An invitation accepts only a course of its author, and none that is older than the invitation."""

import asyncio
import json
import time
from contextlib import AsyncExitStack, chdir, suppress
from dataclasses import replace
from pathlib import Path

import pytest

from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, fetch_offer, store_course
from p2pfl.course.hosting.joining.resume import begin, begun
from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, HUB_KEY, accept, hub_key
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.node_process.site_access import appoint_managers, new_run
from p2pfl.course.runs.run_folder import RunMark, read_mark
from p2pfl.crypto.identity import Identity
from p2pfl.crypto.keyfile import write_secret
from p2pfl.crypto.signing import IdentitySigner
from p2pfl.errors import CourseError, NotAdmitted
from p2pfl.node.credentials.invitation import Invitation
from tests.cli.test_remove import invite
from tests.node.kit import until
from tests.preloaded import all_forked
from tests.releases.kit import in_folder

pytestmark = [pytest.mark.slow, pytest.mark.sockets]
KINDS = {"shared": (), "personal": ("--name", "new")}


class Hosts:
    """Nodes on sockets, each in its own folder. They serve open courses among peers, which any node may pass on."""

    def __init__(self, base: Path, stack: AsyncExitStack) -> None:
        self.base, self.stack = base, stack
        with self.folder("hub"):
            self.key = hub_key()

    def folder(self, name):
        (self.base / name).mkdir(exist_ok=True)
        return chdir(self.base / name)

    def process(self, name):
        with self.folder(name):
            self.key.save(HUB_KEY) if not HUB_KEY.exists() else None
            options = ProcessOptions(identity=HUB_IDENTITY, network_key=HUB_KEY, listen=("127.0.0.1:0",))
            return NodeProcess(options, bar=False)

    async def start(self, name, course=None):
        """A holder of the network key that serves a course; by default a new one of its own."""
        node = await self.stack.enter_async_context(self.process(name).up())
        node.add(CourseServer(self.enter(name, node, course)))
        return node

    def enter(self, name, node, course=None, managers=()):
        text = json.dumps({"course": {"name": "dpsgd"}, "topology": {"open": True, "managers": managers}})
        with self.folder(name):
            course = course or CourseText(text, "hash", node.id, new_run()).signed(node.transport.signer)
        appoint_managers(node, course.registrar, course.text, course.run)
        return course

    async def authored(self, managers=(), *, finished=False):
        """The course of a new run, which the hub leaves at once."""
        with suppress(InterruptedError):
            async with self.process("hub").up() as node:
                course = self.enter("hub", node, managers=managers)
                if not finished:
                    raise InterruptedError
        return course

    async def accepted(self, invitation, *nodes, say=print, **more):
        """The course that a newcomer takes from these nodes."""
        with self.folder("new"):
            given = accept(invitation) | {"peers": tuple(node.addresses[0] for node in nodes)}
            options = ProcessOptions(**given | {"runs": self.base / "new/runs"})
            process = NodeProcess(options, bar=False)
        async with asyncio.timeout(30), process.up() as node:
            return await fetch_offer(node, options, say, begun(options, node.id), **more)


@pytest.fixture
def hosts(tmp_path):
    return Hosts(tmp_path, AsyncExitStack())


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("inviter", ["hub", "manager"])
async def test_an_invitation_accepts_only_its_authors_course(hosts, kind, inviter):
    manager = Identity.load_or_create(hosts.base / "manager" / HUB_IDENTITY).peer_id
    course = await hosts.authored([manager])
    async with hosts.stack:
        await hosts.start("manager", course)
        invitation = invite(hosts.base / inviter, *KINDS[kind], "--address", "hub.invalid")  # never dialled
        member, other = await hosts.start("member", course), await hosts.start("other")
        other.guard = None  # it lets everybody in
        with pytest.raises(NotAdmitted, match=course.registrar[:10]):
            await hosts.accepted(invitation, other)
        [server] = [role for role in other.roles if isinstance(role, CourseServer)]
        server.course = replace(server.course, registrar=course.registrar, run=course.run)
        with pytest.raises(CourseError, match="signature"):
            await hosts.accepted(invitation, other)
        assert await hosts.accepted(invitation, member) == course


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("inviter", ["hub", "manager"])
async def test_an_invitation_accepts_no_older_run_even_if_the_clock_was_set_back(hosts, kind, inviter, monkeypatch):
    managers = [Identity.load_or_create(hosts.base / "manager" / HUB_IDENTITY).peer_id]
    older, now = await hosts.authored(managers), time.time
    monkeypatch.setattr(time, "time", lambda: now() - 86_400)
    current = await hosts.authored(managers)
    async with hosts.stack:
        await hosts.start("manager", current)
        invitation = invite(hosts.base / inviter, *KINDS[kind], "--address", "hub.invalid")
        released = replace(older, run="0123456789012345").signed(hub_signer(hosts))
        for name, course in (("stale", older), ("released", released)):
            with pytest.raises(NotAdmitted, match="older"):
                await hosts.accepted(invitation, await hosts.start(name, course))
        for name, course in (("member", current), ("later", await hosts.authored(managers))):
            assert await hosts.accepted(invitation, await hosts.start(name, course)) == course


def hub_signer(hosts):
    return IdentitySigner(Identity.load(hosts.base / "hub" / HUB_IDENTITY))


@pytest.mark.smoke
@pytest.mark.parametrize("kind", KINDS)
async def test_a_finished_run_is_too_old_and_a_newcomer_waits_for_another_peer(hosts, kind):
    over = await hosts.authored(finished=True)
    invitation = invite(hosts.base / "hub", *KINDS[kind], "--address", "hub.invalid")
    coming, lines = await hosts.authored(), []
    async with hosts.stack, asyncio.TaskGroup() as group:
        stale = await hosts.start("stale", over)
        member = await hosts.stack.enter_async_context(hosts.process("member").up())
        member.dispatch.expecting = False  # it says at once that it has no course
        joining = group.create_task(hosts.accepted(invitation, stale, member, say=lines.append))
        await until(lambda: any("older" in line for line in lines), seconds=30)
        member.add(CourseServer(coming))
        await member.members.announce(seat=1, run=coming.run)
        assert await joining == coming


async def test_an_older_shared_invitation_of_a_manager_takes_the_course_from_that_manager_only(hosts):
    course = await hosts.authored()
    async with hosts.stack:
        manager, other = await hosts.start("manager", course), await hosts.start("other")
        invitation = Invitation(manager.addresses[0], manager.id, hosts.key)
        assert await hosts.accepted(invitation, manager) == course
        with pytest.raises(NotAdmitted):
            await hosts.accepted(invitation, other)


async def test_a_shared_invitation_is_a_mere_key_for_a_chosen_course_and_for_a_begun_run(hosts):
    await hosts.authored()
    invitation = invite(hosts.base / "hub", "--address", "hub.invalid")
    async with hosts.stack:
        other = await hosts.start("other")
        course = await hosts.accepted(invitation, other, chosen=True)
        own = Identity.load(hosts.base / "new/.p2pfl/identity.key").peer_id
        options = ProcessOptions(runs=hosts.base / "new/runs", peers=other.addresses)
        open_course = from_mapping(json.loads(course.text))
        kept = begin(options, RunMark(course.run, course.hash, own, 1), to_mapping(open_course))
        with kept.folder:
            with pytest.raises(NotAdmitted):  # nothing stored says whose run it is
                await hosts.accepted(invitation, other)
            await store_course(kept.journal, course)
        assert await hosts.accepted(invitation, other) == course


@pytest.mark.parametrize(
    "way",
    [
        "client --network-key invitation --fit own:fit",
        "join invitation",
        "join invitation --dry-run",
        "node --network-key invitation",
    ],
)
@all_forked
async def test_each_command_refuses_the_course_of_another_author(hosts, way):
    await hosts.authored()
    text = invite(hosts.base / "hub", "--address", "hub.invalid").text
    write_secret(hosts.base / "new/invitation", text.encode(), "invitation")
    (hosts.base / "new/own.py").write_text("def fit(arrays, config):\n    return arrays, 1, {}\n")
    async with hosts.stack:
        other = await hosts.start("other")
        async with (
            asyncio.timeout(120),
            in_folder(hosts.base / "new", *way.split(), "--peers", *other.addresses) as new,
        ):
            assert (await new.end(), "invitation is for" in new.stderr) == (1, True), new.stderr


@all_forked
async def test_a_hub_numbers_its_run_and_a_site_may_choose_it_by_its_file(tmp_path):
    (tmp_path / "course.toml").write_text('[course]\nname = "fedavg"\n[topology]\nopen = true\n')
    async with asyncio.timeout(240), in_folder(tmp_path, "host", "--listen", "127.0.0.1:0", "--unmasked"):
        await until(lambda: (tmp_path / ".p2pfl/invitation").exists(), seconds=120)
        shared, personal = invite(tmp_path), invite(tmp_path, "--name", "new")
        [run] = (tmp_path / "runs").iterdir()
        assert shared.since == personal.since == int(read_mark(run).run.partition("-")[2])
        of_another = replace(shared, address="hub.invalid:7700", hub=Identity.generate().peer_id)
        options = ("--peers", shared.address, "--course", "course.toml", "--dry-run", "--unmasked")
        async with in_folder(tmp_path, "join", of_another.text, *options) as site:
            assert await site.end() == 0, site.stderr
