"""A group as a part of a machine: its port, its proxy, its trust, and the web application around it."""

import asyncio
import shutil
import signal
from contextlib import AsyncExitStack, asynccontextmanager, suppress

import pytest
from aiohttp import web
from fastapi import FastAPI

from p2pfl import ConfigError, Group, Identity, NetworkKey, Node, PeerRefused, mount
from p2pfl.cli.doctor.doctor import DoctorOptions, check_links
from p2pfl.errors import IdentityError
from p2pfl.link.address import parse_address
from p2pfl.terminal.console import Display
from tests.link import certificates
from tests.node.kit import Log
from tests.node.test_mounting import served
from tests.peer_protocol.members import all_of, until
from tests.peer_protocol.test_own_node import addresses

pytestmark = [pytest.mark.slow, pytest.mark.sockets]


@pytest.fixture(autouse=True)
def quick_founding(monkeypatch):
    monkeypatch.setattr("p2pfl.consensus.founding.SETTLE_SECONDS", 0.1)
    monkeypatch.setattr("p2pfl.peer_protocol.member.admission.SETTLE_SECONDS", 0.1)


@pytest.fixture
def key(tmp_path):
    NetworkKey.generate().save(tmp_path / "network.key")
    return tmp_path / "network.key"


async def announced(**options):
    """The total of ones, and the addresses of all members as this one has heard them."""
    async with Group(**options) as group:
        total = await group.sum(1)
        return total, sorted(address for member in group.node.members for address in member.addresses)


@asynccontextmanager
async def proxy(outside, inside):
    async def copy(reader, writer):
        with suppress(OSError):
            while data := await reader.read(65536):
                writer.write(data)
        writer.close()

    async def forward(reader, writer):
        try:
            far_reader, far_writer = await asyncio.open_connection("127.0.0.1", parse_address(inside).port)
        except OSError:
            writer.close()
        else:
            await all_of(copy(reader, far_writer), copy(far_reader, writer))

    server = await asyncio.start_server(forward, "127.0.0.1", parse_address(outside).port)
    try:
        yield
    finally:
        server.close()


async def test_members_find_their_ports_and_touch_nothing_but_their_folders(key, tmp_path, monkeypatch):
    (work := tmp_path / "work").mkdir()
    monkeypatch.chdir(work)
    monkeypatch.setenv("HOME", str(work))
    handlers = [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)]
    peers = addresses(3)

    async def member(number):
        async with Group(peers=peers, network_key=key, folder=tmp_path / str(number), run="first") as group:
            assert [signal.getsignal(number) for number in (signal.SIGINT, signal.SIGTERM)] == handlers
            return await group.sum(1), parse_address(group.node.addresses[0]).label

    assert sorted(await all_of(*map(member, range(3)))) == sorted((3, address) for address in peers)
    assert not list(work.iterdir())


async def test_members_on_one_host_return_to_their_ports_in_any_order(tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.host.known_addresses._PAUSE_SECONDS", 0.01)
    peers = addresses(2)

    def member(name):
        return Group(peers=peers, folder=tmp_path / name, masked=False, wait=False)

    async with member("a"), member("b") as second:
        stored = tmp_path / "b" / "addresses.json"
        await until(lambda: stored.exists() and second.node.id in stored.read_text())
    async with member("b") as again:
        assert parse_address(again.node.addresses[0]).label == peers[1]


async def test_dial_only_leaves_the_listed_port_free():
    async with Group(peers=addresses(3), dial_only=True, wait=False) as group:
        assert group.node.addresses == ()


async def test_behind_a_proxy_a_member_announces_the_address_of_the_proxy(key):
    listed = addresses(2)
    (unlisted,) = addresses(1)
    inside = addresses(3)
    async with AsyncExitStack() as proxies:
        for outside, own in zip([*listed, unlisted], inside, strict=True):
            await proxies.enter_async_context(proxy(outside, own))
        options = {"peers": listed, "network_key": key, "masked": False}
        groups = [Group(listen=own, **options) for own in inside[:2]]
        groups.append(Group(listen=inside[2], advertise=unlisted, **options))
        await all_of(*map(proxies.enter_async_context, groups))

        def heard():
            return sorted(address for member in groups[0].node.members for address in member.addresses)

        await until(lambda: heard() == sorted([*listed, unlisted]))


async def test_members_link_with_tls(key, tmp_path):
    files = {"tls_ca": certificates.CA, "tls_cert": certificates.CERTIFICATE, "tls_key": certificates.KEY}
    for name, text in files.items():
        (tmp_path / name).write_text(text)
    tls = {name: tmp_path / name for name in files}
    peers = [f"wss://{address}" for address in addresses(3)]
    results = await all_of(*(announced(peers=peers, network_key=key, **tls) for _ in peers))
    assert results == [(3, sorted(f"{address}/p2pfl/v1" for address in peers))] * 3


@pytest.mark.smoke
@pytest.mark.parametrize("as_file", [False, True])
async def test_only_allowed_identities_join(as_file, key, tmp_path):
    ids = [Identity.load_or_create(tmp_path / name / "identity.key").peer_id for name in "ab"]
    (tmp_path / "allowed").write_text("\n".join(ids))
    (address,) = addresses(1)
    options = {"peers": address, "network_key": key, "masked": False}
    allow = tmp_path / "allowed" if as_file else ids
    async with Group(listen=address, folder=tmp_path / "a", allow=allow, **options) as founder:
        log = Log(founder.node)
        async with Group(folder=tmp_path / "c", wait=False, **options) as stranger:
            await until(lambda: log.of(PeerRefused))
            async with Group(folder=tmp_path / "b", **options):
                assert sorted(founder.members) == sorted(ids)
                assert not stranger.members


@pytest.mark.smoke
async def test_a_copy_of_a_folder_is_found_and_stops(key, tmp_path):
    (address,) = addresses(1)
    options = {"peers": address, "network_key": key, "masked": False}
    async with Group(listen=address, **options), Group(folder=tmp_path / "first", **options):
        shutil.copytree(tmp_path / "first", tmp_path / "copy")
        with pytest.raises(IdentityError, match="same identity"):
            async with asyncio.timeout(20), Group(folder=tmp_path / "copy", **options) as twin:
                await twin.sum(1)


async def test_the_doctor_examines_the_host_of_a_named_run(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (address,) = addresses(1)
    async with Group(peers=address, listen=address, masked=False, run="first"):
        assert await check_links(DoctorOptions(peers=(address,)), "", Display(as_json=True, total=0)) == 0


def fastapi_service(node, entered):
    @asynccontextmanager
    async def lifespan(app):
        async with entered():
            yield

    return mount(FastAPI(lifespan=lifespan), node)


def aiohttp_service(node, entered):
    async def live(app):
        async with entered():
            yield

    app = mount(web.Application(), node)
    app.cleanup_ctx.append(live)
    return app


@pytest.mark.pairings
@pytest.mark.parametrize("run", ["", "first"])
@pytest.mark.parametrize("service", [fastapi_service, aiohttp_service])
async def test_services_enter_a_group_while_they_start_and_leave_it_in_order(service, run, key, tmp_path):
    peers = addresses(3)
    groups = {}

    def app(number):
        node = Node(network_key=key, folder=tmp_path / str(number))

        @asynccontextmanager
        async def entered():
            options = {"folder": tmp_path / str(number), "run": run, "may_be_left_out": number == 2}  # that one leaves
            async with Group(node, peers=peers, **options) as groups[number]:
                yield
                assert node.is_running

        return service(node, entered)

    async with AsyncExitStack() as stack:
        ports = [parse_address(address).port for address in peers]
        servers = [await stack.enter_async_context(served(app(n), port)) for n, port in enumerate(ports)]
        await until(lambda: len(groups) == 3)
        async with Group(peers=peers[0], network_key=key, run=run) as groups[3]:  # a script among the services
            assert await all_of(*(group.sum(1) for group in groups.values())) == [4] * 4
            assert [groups[number].node.addresses for number in range(3)] == [(address,) for address in peers]
            leaver = groups.pop(2)
            _, stop = servers[2]
            await stop()
            assert leaver.node.id in groups[0]._entry.member.caller.departures.left
            assert await all_of(*(group.sum(1) for group in groups.values())) == [3] * 3


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({"allow": []}, "allow is"),
        ({"allow": ["north"]}, "not a peer id"),
        ({"allow": "absent.txt"}, "absent.txt"),
        ({"tls_key": "key.pem"}, "tls_key has no certificate"),
        ({"tls_ca": "absent.pem"}, "tls_ca"),
        ({"advertise": "wss://north.example/other"}, "advertise is"),
        ({"listen": ":1", "dial_only": True}, "exclude each other"),
    ],
)
async def test_bad_arguments_are_named_before_a_folder_is_made(options, said, tmp_path):
    with pytest.raises(ConfigError, match=said):
        await announced(peers=":1", folder=tmp_path / "state", **options)
    assert not (tmp_path / "state").exists()


async def test_a_member_that_looks_for_its_port_prints_no_failed_dial(caplog):
    async with Group(peers=addresses(3), wait=False):
        await asyncio.sleep(0.3)
    assert caplog.messages == []
