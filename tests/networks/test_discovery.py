"""--discover on a LAN of network namespaces. No multicast leaves them."""

import re
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.crypto.identity import NetworkKey
from p2pfl.errors import MissingPackage
from tests.networks.internet import HERE, Internet, Remote
from tests.preloaded import NODE

pytestmark = [pytest.mark.slow, pytest.mark.sockets(patient=True)]


class Lan(Internet):
    """Host n has the address 10.9.0.n, on one bridge."""

    def __init__(self, stack: ExitStack) -> None:
        super().__init__(stack)
        self.run("core", "ip link add lan type bridge mcast_snooping 0; ip link set lan up")

    def start(self, n: int, *arguments: str) -> Remote:
        self._add(name := f"host{n}")
        self.run("core", f"ip link add {name} master lan up type veth peer name wan netns {self._prefix}{name}")
        self.run(name, f"ip addr add 10.9.0.{n}/24 dev wan; ip link set wan up; ip route add default dev wan")
        remote = Remote(self.python(name, str(HERE / "lan_node.py"), *arguments))
        remote.state()
        return remote


@pytest.fixture(autouse=True)
def keys(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("ours", "theirs"):
        NetworkKey.generate().save(name)


@pytest.fixture
def lan() -> Iterator[Lan]:
    with ExitStack() as stack:
        yield Lan(stack)


@pytest.mark.preloaded(*NODE)
def test_only_nodes_with_the_key_and_the_option_meet_and_strangers_learn_nothing(lan: Lan) -> None:
    stranger = lan.start(1, "stranger")
    shy, other = lan.start(2, "node", "open-shy", "ours", "off"), lan.start(3, "node", "open-other", "theirs", "on")
    first, second = lan.start(4, "node", "open-first", "ours", "on"), lan.start(5, "node", "open-second", "ours", "on")
    late = lan.start(6, "node", "late", "ours", "on")
    late.until(lambda state: state.peers == ["open-first", "open-second"])
    first.until(lambda state: state.peers == ["late", "open-second"])
    assert not shy.state().peers and not other.state().peers
    seen = stranger.until(lambda state: len(state.names) == 4)
    labels = [name.removesuffix("._p2pfl._tcp.local.") for name in seen.names if name != "_p2pfl._tcp.local."]
    assert all(re.fullmatch("[0-9a-f]{52}", label) for label in labels)
    assert len({label[:16] for label in labels}) == len({label[20:] for label in labels}) == 3
    key = NetworkKey.load("ours")
    for secret in (b"open-", first.state().id[:10].encode(), second.state().id[:10].encode(), key.secret, *key.psks):
        assert secret not in (sent := bytes.fromhex(seen.bytes)) and secret.hex().encode() not in sent


@pytest.mark.preloaded(*NODE)
def test_a_repeated_announcement_is_not_dialled_and_a_new_session_has_a_new_name(lan: Lan) -> None:
    stranger, member = lan.start(1, "stranger"), lan.start(2, "node", "open", "ours", "on")
    before = stranger.until(lambda state: state.names).names
    member.process.kill()
    browser = lan.start(3, "browser", "ours")
    assert not browser.until(lambda state: stranger.state("repeat") and state.heard).found
    Remote(lan.python("host2", str(HERE / "lan_node.py"), "node", "open", "ours", "on")).state()
    (address,) = browser.until(lambda state: state.found).found
    assert address.startswith("10.9.0.2:")
    (new,) = set(stranger.until(lambda state: state.names != before).names) - set(before)
    assert not any(new[:16] in name or new[20:52] in name for name in before)


async def test_a_missing_package_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "p2pfl.host.discovery", None)  # so nothing is sent
    with pytest.raises(MissingPackage, match="zeroconf"):
        async with NodeProcess(ProcessOptions(network_key=Path("ours"), discover=True, json=True)).up() as node:
            await node.linked()
