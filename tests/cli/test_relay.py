"""Dedicated relays: members find each other there, and the relay gets nothing else."""

import asyncio
import signal
import subprocess
import sys
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from safetensors.numpy import load_file

from p2pfl.cli.main import main
from p2pfl.cli.relay import RelayNode, RelayOptions
from p2pfl.course.client.array_client import ArrayClient
from p2pfl.course.hosting.joining.offers import CourseServer, CourseText, FetchCourse, fetch_offer
from p2pfl.course.hosting.node_process.network_access import HUB_IDENTITY, HUB_KEY, accept, hub_key, offer
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions, SiteOptions
from p2pfl.course.hosting.node_process.site_access import appoint_managers
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError, HandshakeFailed, NotAdmitted, PeerUnreachable, RemoteError
from p2pfl.link.ways import way
from p2pfl.node.access.contacts import relay_transport
from p2pfl.node.credentials.invitation import RELAY_KEY, HandshakeKeys, Invitation, relay_key
from p2pfl.node.credentials.records import Member, Roster
from p2pfl.node.node import Node
from p2pfl.wire.codec import Body, Incoming
from tests.course.client.sites import adding, files, hub

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]
RUN = "abc-1"


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pfl.node.access.contacts._PAUSE_SECONDS", 0.05)


class Tags(set[str]):
    """The tags of all that a node sends to some peers."""

    def __init__(self, counts: Callable[[str], bool]) -> None:
        self.counts = counts

    def sending(self, peer: str, body: Body) -> None:
        if self.counts(peer):
            self.add(body.tag)

    def received(self, peer: str, content: Incoming) -> None:
        pass


def relay(**options: Any) -> RelayNode:
    return RelayNode(RelayOptions(RELAY_KEY + relay_key(hub_key()).secret.hex(), ("127.0.0.1:0",), **options))


async def until(holds: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not holds():  # noqa: ASYNC110 - relays cause no events
            await asyncio.sleep(0.02)


def host(name: str, /, **options: Any) -> tuple[ProcessOptions, NodeProcess]:
    given = ProcessOptions(**{"identity": Path(f"{name}.key"), "network_key": HUB_KEY, "json": True, **options})
    return given, NodeProcess(given)


@asynccontextmanager
async def author(*relays: str, **more: Any) -> AsyncIterator[tuple[Node, Invitation]]:
    """A hub without a port, which offers a course."""
    options, process = host("hub", identity=HUB_IDENTITY, relay=relays, **more)
    async with process.up() as node:
        node.add(CourseServer(CourseText("{}", "hash", node.id, RUN).signed(node.transport.signer)))
        appoint_managers(node, node.id, "{}", RUN)
        await node.members.announce(seat=0, run=RUN)
        yield node, offer(options, node.id, ())


async def test_a_site_gets_the_course_although_one_relay_is_dead_and_the_other_learns_only_ids() -> None:
    async with relay() as dead:
        pass
    async with relay() as live, author(*dead.addresses, *live.addresses, name="secret") as (hub, invitation):
        options, process = host("site", **accept(Invitation.parse(invitation.text)))
        process.node.dispatch.tap = told = Tags(live.id.__eq__)
        async with process.up() as site:
            assert (await fetch_offer(site, options, print, None)).run == RUN
            live.members.move(("relay.example:7700",))  # as when it learns an address
            await site.peer(hub.id).ask(FetchCourse())
            assert [peer.id for peer in site.peers] == [hub.id]
            assert site.peer(hub.id).connection().link.relay == live.id
            assert told and not site.violations and all(tag.startswith("relay/") for tag in told)
            assert [member.id for member in live.members] == [live.id]
            assert [peer.connection().link.remote_caps for peer in live.peers] == [{}, {}]


@pytest.mark.smoke
async def test_a_client_that_knows_only_a_relay_trains_with_its_hub(tmp_path: Path) -> None:
    course = 'course = {name = "fedavg", rounds = 1}\ntopology.n = 2\nmodel.name = "logistic"\n'
    async with relay() as live:
        words = ("--relay", *live.addresses, "--network-key", str(HUB_KEY))
        async with hub(tmp_path, course, *words) as (_, run):
            options = SiteOptions(relay=tuple(live.addresses), network_key=HUB_KEY, unmasked=True, **files(tmp_path, 1))
            folders = await ArrayClient(options, adding, None).run(), await run
    ours, theirs = (load_file(folder.path / "model.safetensors")["1.bias"] for folder in folders)
    assert np.array_equal(ours, theirs) and (ours > 0.5).all()


async def test_members_meet_again_when_their_relay_has_restarted() -> None:
    first = await relay().start()
    async with author(*first.addresses) as (hub, invitation), host("site", **accept(invitation))[1].up() as site:
        await site.linked()
        await first.stop()
        await site.peer(hub.id).gone()
        options = RelayOptions(RELAY_KEY + relay_key(hub_key()).secret.hex(), first.addresses)
        async with RelayNode(options) as second:
            await site.linked()
            assert site.peer(hub.id).connection().link.relay == second.id


async def test_a_relay_cannot_act_as_a_member() -> None:
    async with relay() as middle, author(*middle.addresses, listen=(":0",)) as (hub, _):
        await until(lambda: middle.peers)
        (member,) = middle.peers
        with pytest.raises(RemoteError, match="dedicated relay"):
            await member.ask(FetchCourse())
        await member.tell(Roster([Member(middle.id, seat=1, run=RUN).signed(middle.transport.signer)]))
        await until(lambda: hub.violations == 2)
        assert hub.members.get(middle.id) is None and not hub.peers
        with pytest.raises(HandshakeFailed):
            await middle.transport.dial(hub.given_addresses[0])


async def test_the_key_of_a_relay_opens_no_tunnel_to_a_member() -> None:
    transport = relay_transport(Identity.generate(), relay_key(hub_key()))
    async with relay() as middle, author(*middle.addresses) as (hub, _):
        await until(lambda: middle.peers)
        stranger = Node(transport=transport)
        stranger.linked_to = lambda peer, again: None
        async with stranger:
            stranger.accept(await transport.dial(middle.addresses[0]))
            await until(lambda: len(middle.peers) == 2)
            with pytest.raises(HandshakeFailed):
                await stranger.relay.dial(way(middle.id, hub.id))
        assert not hub.peers


async def test_a_relay_admits_only_members() -> None:
    async with relay() as middle:
        with pytest.raises(HandshakeFailed):
            await relay_transport(Identity.generate(), relay_key(NetworkKey.generate())).dial(middle.addresses[0])
        assert not middle.peers


async def test_a_relay_limits_the_tunnels_of_a_peer() -> None:
    async with (
        relay(tunnels_per_peer=1) as middle,
        author(*middle.addresses) as (hub, invitation),
        host("one", **accept(invitation))[1].up() as one,
    ):
        await one.linked()
        async with host("two", **accept(invitation))[1].up() as two:
            await until(lambda: two.relay.dedicated and len(middle.peers) == 3)
            with pytest.raises(PeerUnreachable, match="too many tunnels"):
                await two.relay.dial(way(middle.id, hub.id))


@pytest.mark.smoke
async def test_invitations_name_the_relays_and_a_removed_site_is_told(capsys: pytest.CaptureFixture[str]) -> None:
    async with relay() as middle, author(*middle.addresses) as (hub, shared):
        capsys.readouterr()
        assert main(["invite"]) == main(["invite", "--name", "clinic"]) == 0
        printed, personal = (Invitation.parse(line) for line in capsys.readouterr().out.splitlines())
        assert printed == shared and personal.relays == shared.relays == middle.addresses
        options, process = host("site", **accept(personal))
        with pytest.raises(NotAdmitted):
            async with process.up() as site:
                await fetch_offer(site, options, print, None)
                hub.guard.remove(site.id)
                await asyncio.sleep(60)


def test_relays_are_a_prefix_of_an_invitation() -> None:
    plain = Invitation("a:1", Identity.generate().peer_id, hub_key(), since=5)
    relayed = replace(plain, relays=("a:1", "wss://b.example"))
    assert relayed.text.startswith("p2pfl9") and relayed.text.endswith(plain.text) and relayed.text.isalnum()
    assert Invitation.parse(f"join with {relayed.text.upper()}, please") == relayed
    for end in range(len("p2pfl9"), relayed.text.index("0x0")):
        with pytest.raises(ConfigError):
            Invitation.parse(relayed.text[:end])


def test_every_member_derives_the_key_that_the_hub_prints(capsys: pytest.CaptureFixture[str]) -> None:
    assert main(["key", "--for-relay"]) == main(["key", str(HUB_KEY), "--for-relay"]) == 0
    (line,) = set(capsys.readouterr().out.splitlines())
    Path("relay.key").write_text(line)
    key = RelayOptions(line).secret()
    assert key == RelayOptions("relay.key").secret() == relay_key(HandshakeKeys(*hub_key().psks))
    assert {key.secret, *key.psks}.isdisjoint((hub_key().secret, *hub_key().psks))


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("line", "field"),
    [
        (f"relay {HUB_KEY}", "KEY is not"),
        ("relay relay-12", "KEY is not"),
        (f"relay relay-{'0' * 64} --tunnels 0", "--tunnels"),
        ("key", "FILE"),
        ("node --relay a:1", "--network-key"),
        ("node --discover", "--network-key"),
    ],
)
def test_mistakes_are_named(line: str, field: str, capsys: pytest.CaptureFixture[str]) -> None:
    hub_key()
    assert main(line.split()) == 2
    assert field in capsys.readouterr().err


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_the_command_needs_no_torch_and_ends_cleanly(number: int) -> None:
    program = "import sys; sys.modules['torch'] = None; from p2pfl.cli.main import run; run()"
    command = [sys.executable, "-c", program, "relay", RELAY_KEY + "0" * 64, "--listen", ":0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        try:
            assert process.stdout.readline().startswith("listening on ws://127.0.0.1:")
            process.send_signal(number)
            assert (process.communicate(timeout=60), process.returncode) == (("", ""), 0)
        finally:
            process.kill()
    assert not list(Path().iterdir())
