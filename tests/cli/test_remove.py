"""`p2pfl invite --name` and `p2pfl remove`, with nodes on sockets, each in a folder of its own."""

import asyncio
import json
import time
from contextlib import chdir, redirect_stderr, redirect_stdout
from dataclasses import replace
from functools import partial
from io import StringIO
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, HUB_KEY, accept, address_for_others, hub_key
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.node_process.site_access import appoint_managers
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, NotAdmitted
from p2pfl.node.credentials.invitation import Invitation
from tests.node import kit

pytestmark = pytest.mark.slow
until = partial(kit.until, seconds=30)


def command(folder, *arguments):
    """The exit code, the output and the errors."""
    folder.mkdir(exist_ok=True)
    with chdir(folder), redirect_stdout(StringIO()) as out, redirect_stderr(StringIO()) as err:
        return main(list(arguments)), out.getvalue(), err.getvalue()


def invite(folder, *options):
    code, out, err = command(folder, "invite", *options)
    assert code == 0, err
    return Invitation.parse(out)


def listed(folder):
    rows = command(folder, "remove", "--list")[1].splitlines()[1:]
    return {row.split()[0]: row.split(maxsplit=4)[4].partition(":")[0] for row in rows}


class Network:
    """Hosts without a course. They learn its author and managers at their first link, as from a peer's offer."""

    def __init__(self, base):
        self.base, self.tasks, self.managers, self.addresses = base, {}, [], set()
        self.author = Identity.load_or_create(base / "hub" / HUB_IDENTITY).peer_id

    async def start(self, name, invitation=None, **options):
        assert invitation is None or invitation.address in self.addresses, "only nodes of this test are dialled"
        (self.base / name).mkdir(exist_ok=True)
        with chdir(self.base / name):
            hub_key() if invitation is None else None
            given = {"identity": HUB_IDENTITY, "network_key": HUB_KEY} if invitation is None else accept(invitation)
            process = NodeProcess(ProcessOptions(**{**given, "listen": ("127.0.0.1:0",), **options}), bar=False)
        self.tasks[name] = asyncio.create_task(self._run(process, name))
        await until(lambda: process.node.given_addresses)
        self.addresses.add(address_for_others(process.node.addresses[0]))
        return process.node

    async def _run(self, process, name):
        async with process.up() as node:
            await node.linked(0 if name == "hub" else 1)
            appoint_managers(node, self.author, json.dumps({"topology": {"managers": self.managers}}))
            await asyncio.Event().wait()

    async def stop(self, *names):
        for name in names:
            self.tasks[name].cancel()
            await asyncio.wait([self.tasks[name]])

    async def is_refused(self, name):
        with pytest.raises(NotAdmitted):
            async with asyncio.timeout(30):
                await self.tasks[name]

    async def command(self, name, *arguments):
        """The working directory is the process's, but running nodes do not depend on it."""
        return await asyncio.to_thread(command, self.base / name, *arguments)


@pytest.fixture
async def network(tmp_path):
    hosts = Network(tmp_path)
    yield hosts
    await hosts.stop(*hosts.tasks)


def has_card(folder, words):
    return any(words in file.read_text() for file in folder.glob(".p2pfl/access/*.json"))


@pytest.mark.sockets
async def test_a_manager_invites_and_removes_while_the_author_is_gone(network, tmp_path):
    network.managers = [Identity.load_or_create(tmp_path / "a/.p2pfl/identity.key").peer_id]
    hub = await network.start("hub")
    await until(lambda: has_card(tmp_path / "hub", hub.addresses[0]))
    shared, for_a = invite(tmp_path / "hub"), invite(tmp_path / "hub", "--name", "clinic-a")
    a, old = await network.start("a", for_a), await network.start("old", shared)
    await until(lambda: len(hub.peers) == 2 and has_card(tmp_path / "a", a.addresses[0]))
    await until(lambda: old.guard.entries.barred == {} and any(old.guard.entries.invitations.values()))
    await network.stop("hub", "old")
    old = await network.start("old", shared, peers=a.addresses)
    await old.linked()

    for_b = invite(tmp_path / "a", "--name", "clinic-b", "--expires", "7d")
    assert (for_b.hub, for_b.address) == (a.id, address_for_others(a.addresses[0]))
    b = await network.start("b", for_b, peers=old.addresses)  # any node can admit it
    await until(lambda: (b.id,) in a.guard.entries.invitations.values())
    assert b.name == "clinic-b"
    code, _, err = await network.command("b", "doctor")  # it must not come with a second identity
    assert (code, "identity.key" in err) == (2, True)
    await network.start("thief", for_b)
    await network.is_refused("thief")
    as_shared = replace(for_b, personal=None, key=NetworkKey(for_b.key.secret))
    assert as_shared.key.psks != shared.key.psks

    await until(lambda: listed(tmp_path / "a").get("clinic-b") == "admitted")
    assert (await network.command("old", "remove", "clinic-b"))[0] == 2
    code, out, _ = await network.command("a", "remove", "clinic-b")
    assert (code, b.id[:10] in out, "1 linked" in out) == (0, True, True)
    await network.is_refused("b")
    assert old.peer(b.id).removed

    hub = await network.start("hub", peers=old.addresses)  # it has been away
    await until(lambda: hub.peer(b.id).removed)
    await network.stop("hub", "a", "old")
    hub = await network.start("hub")  # alone, so only its folder can tell it
    await network.start("b", for_b, peers=hub.addresses)
    await network.is_refused("b")
    assert listed(tmp_path / "hub")["clinic-b"] == "out"


async def with_manager(network):
    """Start the hub, the manager a and the site b. Gives their nodes, and the invitations of b and of the site c."""
    base = network.base
    network.managers = [Identity.load_or_create(base / "a/.p2pfl/identity.key").peer_id]
    hub = await network.start("hub")
    await until(lambda: has_card(base / "hub", hub.addresses[0]))
    invitations = [invite(base / "hub", "--name", name) for name in "abc"]
    a = await network.start("a", invitations[0])
    b = await network.start("b", invitations[1], peers=(*hub.addresses, *a.addresses))
    await network.start("c", invitations[2])
    await until(lambda: len(a.peers) == 2 and list(listed(base / "a").values()).count("admitted") == 3)
    return hub, a, b, invitations[1:]


@pytest.mark.sockets
async def test_a_removal_holds_in_a_later_run_without_its_manager(network, tmp_path):
    hub, _, _, (for_b, for_c) = await with_manager(network)
    assert (await network.command("a", "remove", "c"))[0] == 0
    await network.is_refused("c")
    await network.stop("hub", "a", "b")
    assert 0 < max(file.stat().st_size for file in tmp_path.glob("b/.p2pfl/access/*/*.json")) < 1000
    network.managers = []
    hub = await network.start("hub")
    await until(lambda: has_card(tmp_path / "hub", hub.addresses[0]))
    late = await network.start("late", invite(tmp_path / "hub", "--name", "late"))
    await until(lambda: late.guard.entries.barred)
    await network.start("c", for_c, peers=late.addresses)
    await network.is_refused("c")

    assert (await network.command("hub", "remove", "c", "--undo"))[0] == 0
    b = await network.start("b", for_b, peers=late.addresses)  # it has stored the manager's removal
    await until(lambda: not b.guard.entries.barred and not late.guard.entries.barred)
    await (await network.start("c", for_c, peers=b.addresses)).linked()


@pytest.mark.sockets
@pytest.mark.parametrize("undo", [False, True])
async def test_the_author_confirms_or_ends_a_removal_that_it_has_missed(network, tmp_path, undo):
    hub, _, b, (for_b, _) = await with_manager(network)
    await network.stop("hub", "c")
    assert (await network.command("a", "remove", "c"))[0] == 0
    await until(lambda: b.guard.entries.barred)
    [site] = b.guard.entries.barred
    await network.stop("a", "b")
    network.managers = []
    hub = await network.start("hub")
    b = await network.start("b", for_b, peers=hub.addresses)
    await until(lambda: has_card(tmp_path / "hub", '"unconfirmed":[{'))
    assert (b.peer(site).removed, hub.peer(site).removed) == (True, False)
    assert (await network.command("hub", "remove", site, *["--undo"] * undo))[0] == 0
    await until(lambda: not b.guard.entries.held)
    assert b.peer(site).removed == hub.peer(site).removed == (not undo)


@pytest.mark.sockets
async def test_removals_and_their_ends_outlast_a_renewal_of_the_authors_key(network, tmp_path):
    _, a, _, _ = await with_manager(network)
    for name, site in (("a", "b"), ("a", "c")):
        assert (await network.command(name, "remove", site))[0] == 0
        await network.is_refused(site)
    await until(lambda: listed(tmp_path / "hub")["b"] == listed(tmp_path / "hub")["c"] == "out")
    await network.stop("hub", "a")
    for arguments in (("remove", "a"), ("remove", "b", "--undo"), ("id", str(HUB_IDENTITY), "--renew")):
        assert (await network.command("hub", *arguments))[0] == 0
    network.author = Identity.load(tmp_path / "hub" / HUB_IDENTITY).peer_id
    hub = await network.start("hub")
    await until(lambda: hub.guard.entries.author == hub.id)
    assert set(hub.guard.entries.barred) == {a.id, Identity.load(tmp_path / "c/.p2pfl/identity.key").peer_id}


@pytest.mark.sockets
async def test_the_allow_file_of_the_hub_removes_and_readmits_for_all(network, tmp_path):
    ids = [Identity.load_or_create(tmp_path / name / ".p2pfl/identity.key").peer_id for name in ("stays", "goes")]
    (allowed := tmp_path / "allowed").write_text("\n".join(ids))
    hub = await network.start("hub", allow_file=allowed)
    await until(lambda: has_card(tmp_path / "hub", ids[1]))
    stays = await network.start("stays", invitation := invite(tmp_path / "hub"))
    await network.start("goes", invitation, peers=(*hub.addresses, *stays.addresses))
    await until(lambda: len(stays.peers) == 2)
    allowed.write_text(ids[0])
    await network.is_refused("goes")
    await until(lambda: stays.peer(ids[1]).removed)
    allowed.write_text("\n".join(ids))
    await until(lambda: not stays.peer(ids[1]).removed)


def test_a_personal_invitation_survives_mail_and_notices_damage(tmp_path):
    name = '"' * 50
    made = invite(tmp_path, "--name", name, "--address", "hub.example", "--also", "b:1", "c:2", "--expires", "2h")
    assert (made.addresses, made.personal.voucher.name) == (("hub.example:7700", "b:1", "c:2"), name)
    assert made.personal.voucher.expires == pytest.approx(time.time() + 7200, abs=600)
    assert Invitation.parse(f"Hello,\n> {made.text[:70].upper()}\n> {made.text[70:]}\nthanks") == made
    for at in range(6, len(made.text), 7):
        for text in (made.text[:at], made.text[:at] + "ab"[made.text[at] == "a"] + made.text[at + 1 :]):
            with pytest.raises(ConfigError):
                Invitation.parse(text)
    with chdir(tmp_path):  # the longest name and a renewed key fit into a handshake
        Identity.generate().renewed().save("renewed.key")
        NodeProcess(ProcessOptions(identity=Path("renewed.key"), **accept(made))).close()


@pytest.mark.smoke
def test_an_unused_invitation_is_withdrawn_by_its_name(tmp_path, monkeypatch):
    for name, more in (("a", ()), ("b", ("--expires", "1m"))):
        invite(tmp_path, "--name", name, "--address", "hub.example", *more)
    assert command(tmp_path, "invite", "--name", "a", "--address", "hub.example")[0] == 2
    assert command(tmp_path, "remove", "a")[0] == 0
    later = time.time() + 120
    monkeypatch.setattr(time, "time", lambda: later)
    assert listed(tmp_path) == {"a": "out", "b": "expired"}
    assert command(tmp_path, "remove", "a", "--undo")[0] == 0
    assert listed(tmp_path)["a"] == "unused"


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (("invite", "--expires", "7d"), "--name"),
        (("invite", "--name", "a", "--expires", "soon"), "--expires"),
        (("invite", "--name", "a", "--expires", "2001-01-01"), "--expires"),
        (("invite", "--name", "a\x1b[0m", "--address", "hub"), "--name"),
        (("invite", "--name", "a" * 51, "--address", "hub"), "--name"),
        (("remove", "a"), "folder"),
        (("remove",), "--list"),
    ],
)
def test_a_mistake_is_one_line(tmp_path, arguments, field):
    code, out, err = command(tmp_path, *arguments)
    assert (code, out, err.count("\n"), field in err) == (2, "", 1, True)


@pytest.mark.sockets
async def test_the_list_has_seats_and_each_node_says_what_to_do(network, tmp_path, capsys):
    hub = await network.start("hub")
    await until(lambda: has_card(tmp_path / "hub", hub.addresses[0]))
    site = await network.start("a", invite(tmp_path / "hub", "--name", "clinic-a"))
    await site.linked()
    await site.members.announce(seat=77)
    await until(lambda: "77" in command(tmp_path / "hub", "invite", "--list")[1].split())
    hub.guard.remove(site.id)
    with pytest.raises(NotAdmitted, match="--undo") as caught:
        await network.tasks["a"]
    assert "new invitation" not in str(caught.value)
    assert "resumes" not in capsys.readouterr().out
    await network.stop("hub")
    assert "resumes" in capsys.readouterr().out
