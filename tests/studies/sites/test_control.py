"""The socket of a service lies in its folder, however long the path of that is."""

import socket
import tempfile
from pathlib import Path

import pytest

from p2pfl.studies.sites import control
from p2pfl.studies.sites.control import socket_address


@pytest.mark.parametrize("has_proc", [True, False])
def test_a_socket_is_reached_in_a_folder_with_a_long_path(
    has_proc: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    state = Path("long" * 40)
    state.mkdir()
    if not has_proc:
        monkeypatch.setattr(control, "_OPEN_FILES", tmp_path / "missing")
    with socket.socket(socket.AF_UNIX) as server, socket.socket(socket.AF_UNIX) as client:
        with socket_address(state) as address:
            server.bind(address)
        server.listen()
        with socket_address(state.absolute()) as address:
            client.connect(address)
    assert [each.is_socket() for each in state.iterdir()] == [True]
    if not has_proc:
        assert address.startswith(tempfile.gettempdir())
        assert not Path(address).parents[1].exists()
