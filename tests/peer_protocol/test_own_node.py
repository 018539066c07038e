"""Groups that make their own nodes, on sockets of 127.0.0.1."""

import asyncio
import logging
import socket
import time
from dataclasses import replace

import pytest

from p2pfl import ConfigError, Group, Identity, NetworkKey
from p2pfl.cli.relay import RelayNode, RelayOptions
from p2pfl.consensus import founding
from p2pfl.errors import ListenFailed
from p2pfl.node.access import contacts
from p2pfl.node.credentials.invitation import RELAY_KEY, Invitation, Personal, relay_key
from p2pfl.node.credentials.statements import Voucher
from p2pfl.node.settings import OF_HOSTS
from p2pfl.peer_protocol.member import quiet_log
from p2pfl.peer_protocol.member.own_node import GroupNetwork
from tests.end_to_end.process import free_port
from tests.peer_protocol.members import all_of

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


@pytest.fixture
def key(tmp_path):
    NetworkKey.generate().save(tmp_path / "network.key")
    return tmp_path / "network.key"


@pytest.fixture
def hurried(monkeypatch):
    """Waits are reported, and count as long, after a fraction of a second."""
    monkeypatch.setattr("p2pfl.host.host.OF_HOSTS", replace(OF_HOSTS, report_seconds=0.1))
    monkeypatch.setattr(quiet_log, "_JOINING_SECONDS", 0.3)
    monkeypatch.setattr(founding, "SETTLE_SECONDS", 0.1)
    monkeypatch.setattr("p2pfl.peer_protocol.member.admission.SETTLE_SECONDS", 0.1)


def addresses(count):
    return [f"127.0.0.1:{free_port()}" for _ in range(count)]


async def add_one(**options):
    async with Group(**options) as group:
        return await group.sum(1)


def warnings(caplog):
    return [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]


async def warned(caplog, words, *members):
    """Let members try to enter, until all these words have been in warnings or notes."""
    tasks = [asyncio.create_task(add_one(**options)) for options in members]
    try:
        async with asyncio.timeout(20):
            while not all(any(each in line for line in caplog.messages) for each in words):  # noqa: ASYNC110
                await asyncio.sleep(0.05)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


@pytest.mark.parametrize(
    ("peers", "listen", "bound"),
    [
        ("a.invalid:7700", ":7700", "0.0.0.0:7700"),
        ("a.invalid:7700", "7700", "0.0.0.0:7700"),
        ("a.invalid:7700", "127.0.0.1:7700", "127.0.0.1:7700"),
        ("localhost:7700", ":7700", ":7700"),
    ],
)
def test_a_bare_port_is_open_to_other_hosts_only_if_there_are_any(peers, listen, bound, key):
    assert GroupNetwork.of((peers,), (listen,), key, ()).listen == (bound,)


async def test_hosts_find_themselves_under_any_spelling_and_warn_of_nothing(key, caplog):
    ports = [free_port() for _ in range(3)]
    peers = [f"localhost:{ports[0]}", f"ws://127.0.0.1:{ports[1]}", f"127.0.0.1:{ports[2]}"]

    async def host(number):
        await asyncio.sleep(0.3 * number)
        return await add_one(peers=peers, listen=f":{ports[number]}", network_key=key)

    assert await all_of(*map(host, range(3))) == [3] * 3
    assert warnings(caplog) == []


@pytest.mark.smoke
async def test_hosts_that_do_not_listen_join_by_an_invitation_as_a_text_or_a_file(key, tmp_path):
    (address,) = addresses(1)
    async with Group(peers=address, listen=address, network_key=key) as group:
        (file := tmp_path / "invitation").touch(0o600)
        file.write_text(group.invitation())
        assert await all_of(group.sum(1), add_one(network_key=group.invitation()), add_one(network_key=file)) == [3] * 3


@pytest.mark.usefixtures("hurried")
async def test_only_the_inviter_may_answer_at_the_address_of_an_invitation(key, caplog):
    (address,) = addresses(1)
    async with Group(peers=address, listen=address, network_key=key) as group:
        other = replace(Invitation.parse(group.invitation()), hub=Identity.generate().peer_id)
        await warned(caplog, ["but the invitation is from"], {"network_key": other.text})


def test_a_personal_invitation_is_refused(key, monkeypatch):
    """A group would check neither its expiry nor a removal."""
    inviter = Identity.generate().peer_id
    personal = Personal(Voucher(inviter), bytes(32), inviter, inviter)
    invitation = Invitation("127.0.0.1:1", inviter, NetworkKey.load(key), personal=personal)
    monkeypatch.setattr("p2pfl.node.credentials.security.network_secret", lambda path: (invitation.key, invitation))
    with pytest.raises(ConfigError, match="network_key is a personal invitation"):
        GroupNetwork.of((), (), key, ())


async def test_hosts_meet_at_a_relay(key, monkeypatch):
    monkeypatch.setattr(contacts, "_PAUSE_SECONDS", 0.05)
    address, relay = addresses(2)
    options = RelayOptions(RELAY_KEY + relay_key(NetworkKey.load(key)).secret.hex(), (relay,))
    async with RelayNode(options), Group(peers=address, listen=address, network_key=key, relays=relay) as group:
        assert Invitation.parse(group.invitation()).address == relay
        others = add_one(network_key=group.invitation()), add_one(network_key=key, relays=relay)
        assert await all_of(group.sum(1), *others) == [3] * 3


async def test_a_port_in_use_frees_the_folder(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(ListenFailed, match=address):
            await add_one(peers=address, listen=address, folder=tmp_path, masked=False)
    assert await add_one(peers=address, listen=address, folder=tmp_path, masked=False) == 1


@pytest.mark.usefixtures("hurried")
async def test_a_listed_host_behind_a_proxy_is_told_to_listen(caplog):
    proxied = [f"ws://{address}/site/p2pfl/v1" for address in addresses(3)]
    await warned(caplog, ["pass listen with its port"], {"peers": proxied})


@pytest.mark.usefixtures("hurried")
async def test_a_minority_says_whom_it_waits_for(caplog):
    peers = addresses(3)
    await warned(caplog, [f"{peers[1]} and {peers[2]}", "connection refused"], {"peers": peers, "listen": peers[0]})
    assert all("2 of the 3 listed hosts" in line and peers[0] not in line for line in warnings(caplog))


@pytest.mark.usefixtures("hurried")
async def test_a_wrong_key_is_named(key, tmp_path, caplog):
    NetworkKey.generate().save(tmp_path / "other.key")
    peers = addresses(3)
    keys = key, tmp_path / "other.key"
    members = [{"peers": peers, "listen": peers[number], "network_key": keys[number]} for number in range(2)]
    await warned(caplog, [f"no link to {peers[0]}", "network key"], *members)


async def test_a_member_that_blocks_its_event_loop_is_waited_for():
    hosts = addresses(4)

    async def member(number):
        async with asyncio.timeout(60), Group(peers=hosts, listen=hosts[number]) as group:
            await group.sum(1)
            if number == 3:
                time.sleep(8)  # noqa: ASYNC251 - longer than a link may be silent
            return await group.sum(1)

    blocking = asyncio.to_thread(asyncio.run, member(3))
    assert await all_of(member(0), member(1), member(2), blocking) == [4] * 4
