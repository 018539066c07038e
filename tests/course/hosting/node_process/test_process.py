"""A node on this host. Signals, exit codes and logs are tried in tests/end_to_end/test_operations.py."""

from pathlib import Path
from unittest.mock import Mock

import pytest

from p2pfl.course.hosting.node_process import process
from p2pfl.course.hosting.node_process.process import NodeProcess
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.errors import ConfigError, ListenFailed, PeersLost
from tests.end_to_end.process import free_port

pytestmark = pytest.mark.sockets


def options(tmp_path: Path, **more: object) -> ProcessOptions:
    return ProcessOptions(identity=tmp_path / "identity.key", json=True, **more)  # type: ignore[arg-type]  # by name


async def test_it_says_who_and_where_it_is(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    station = NodeProcess(options(tmp_path, listen=(":0",), advertise=("hub.example:7700",)))
    async with station.up() as node:
        assert node is station.node
        assert list(node.addresses) == ["hub.example:7700"]
    assert f'"id":"{node.id}"' in capsys.readouterr().out


async def test_a_port_alone_is_for_this_machine(tmp_path: Path) -> None:
    async with NodeProcess(options(tmp_path, listen=(":0",))).up() as node:
        assert node.addresses[0].startswith("ws://127.0.0.1:")


async def test_what_it_plays_ends_it(tmp_path: Path) -> None:
    station = NodeProcess(options(tmp_path))
    with pytest.raises(PeersLost):
        async with station.up():
            raise PeersLost("nobody")
    with pytest.raises(ListenFailed):
        async with NodeProcess(options(tmp_path, listen=("192.0.2.1:1",), insecure_open=True)).up():
            pass


def test_patience_is_not_negative(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="--patience-seconds is -1"):
        options(tmp_path, patience_seconds=-1)


@pytest.mark.parametrize("option", ["peers", "listen", "advertise"])
def test_what_is_no_address_is_told_before_anything_is_dialled(tmp_path: Path, option: str) -> None:
    with pytest.raises(ConfigError, match="address 'hub' cannot be used: the port is missing"):
        NodeProcess(options(tmp_path, **{option: ("hub",)}))


def test_others_dial_no_path_that_is_not_ours(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"--advertise is wss://a\.b/fl; .* serve this node at /fl/p2pfl/v1$"):
        NodeProcess(options(tmp_path, advertise=("wss://a.b/fl",)))
    NodeProcess(options(tmp_path, advertise=("wss://a.b/fl/p2pfl/v1",))).close()


async def test_a_typed_address_is_expected_to_answer_even_if_it_is_also_stored(tmp_path, monkeypatch) -> None:
    typed, stored = (f"127.0.0.1:{free_port()}" for _ in range(2))
    monkeypatch.setattr(process, "remembered", lambda *_: {typed: "", stored: ""})
    monkeypatch.setattr(process, "Narrator", narrator := Mock(wraps=process.Narrator))
    async with NodeProcess(options(tmp_path, peers=(typed,))).up():
        *_, may_be_dead = narrator.call_args.args
    assert may_be_dead == {stored}
