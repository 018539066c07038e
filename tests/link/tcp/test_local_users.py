"""The user of a connection is the one who has its socket open."""

import os
import socket
from pathlib import Path

import pytest

from p2pfl.link.tcp import local_users
from p2pfl.link.tcp.local_users import is_own_user, tells_users

pytestmark = [
    pytest.mark.sockets(patient=True),
    pytest.mark.skipif(not tells_users(), reason="this system does not tell who connects"),
]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("bound", "dialled"), [("127.0.0.1", "127.0.0.1"), ("127.0.0.1", "::ffff:127.0.0.1"), ("::1", "::1")]
)
def test_only_an_open_socket_of_this_user_counts(bound: str, dialled: str, monkeypatch: pytest.MonkeyPatch) -> None:
    if ":" in dialled and not Path("/proc/net/if_inet6").exists():
        pytest.skip("this system has no IPv6")
    with socket.create_server((bound, 0), family=socket.AF_INET6 if ":" in bound else socket.AF_INET) as server:
        target = server.getsockname()[:2]
        with socket.create_connection((dialled, target[1])) as client, server.accept()[0] as accepted:
            source = accepted.getpeername()[:2]
            assert is_own_user(source, target)
            client.close()
            monkeypatch.setattr(os, "geteuid", lambda: 0)  # the table lists a closed socket as root's
            assert not is_own_user(source, target)


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")
def test_the_end_that_dialled_counts_and_not_the_one_that_accepted() -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        os.seteuid(12345)
        try:
            client = socket.create_connection(server.getsockname())
        finally:
            os.seteuid(0)
        with client, server.accept()[0] as accepted:
            assert not is_own_user(accepted.getpeername(), accepted.getsockname())


def test_missing_and_empty_tables_tell_nothing(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(local_users, "_TABLES", (tmp_path / "tcp", tmp_path / "tcp6"))
    assert not tells_users.__wrapped__()
    (tmp_path / "tcp").write_text("sl local_address rem_address\n")
    assert not tells_users.__wrapped__()
