"""The address of this host is one that it can listen on, and not that of a container's bridge."""

import errno
import socket
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import MagicMock

import psutil
import pytest

from p2pfl.link.tcp import interfaces
from p2pfl.link.tcp.interfaces import is_own_address, own_host


def test_this_machine_can_listen_on_its_own_address() -> None:
    if not (host := own_host()):
        pytest.skip("this host is in no network")
    with socket.create_server((host, 0)):
        pass


@pytest.mark.parametrize(
    ("route", "host"),
    [("eth0 00000000 0101A8C0 0003 0 0 100", "192.168.1.20"), ("", "172.17.0.1"), (None, "172.17.0.1")],
)
def test_the_default_route_chooses(
    route: str | None, host: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    addresses = {"lo": "127.0.0.1", "usb0": "169.254.3.4", "docker0": "172.17.0.1", "eth0": "192.168.1.20"}

    def listed() -> dict[str, list[SimpleNamespace]]:
        found = {name: [SimpleNamespace(family=socket.AF_INET, address=each)] for name, each in addresses.items()}
        return {"sit0": [SimpleNamespace(family=socket.AF_INET6, address="2001:db8::5")], **found}

    if route is not None:
        (tmp_path / "route").write_text(f"Iface Destination Gateway\ndocker0 000011AC 0 0001 0 0 0\n{route}".strip())
    monkeypatch.setattr(interfaces, "_ROUTES", tmp_path / "route")
    monkeypatch.setattr(psutil, "net_if_addrs", listed)
    assert own_host() == host
    assert own_host(6) == "2001:db8::5"
    addresses.clear()
    assert (own_host(), own_host(4)) == ("2001:db8::5", "")


def test_a_sandbox_may_forbid_listing_the_interfaces(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(psutil, "net_if_addrs", MagicMock(side_effect=OSError(errno.EAFNOSUPPORT, "no netlink")))
    assert own_host() == ""


def test_all_addresses_of_the_interfaces_are_own() -> None:
    table = Path("/proc/net/if_inet6")
    rows = [line.split() for line in table.read_text().splitlines()] if table.exists() else []
    routable = [socket.inet_ntop(socket.AF_INET6, bytes.fromhex(row[0])) for row in rows if row[3] == "00"]
    first = own_host() or "127.0.0.1"
    assert all(map(is_own_address, (first, f"::ffff:{first}", *routable)))
    assert not any(map(is_own_address, ("203.0.113.77", "2001:db8::77", "hub.example")))


def test_an_address_is_not_own_only_because_it_can_be_bound(monkeypatch: pytest.MonkeyPatch) -> None:
    """Linux binds every address with ip_nonlocal_bind, which load balancers set."""
    made = MagicMock()
    asked = made.return_value.__enter__.return_value
    monkeypatch.setattr(socket, "socket", made)
    asked.getsockname.return_value = ("2001:db8::5", 40000, 0, 0)
    assert is_own_address("2001:db8::5") and not is_own_address("2001:db8::6")
    asked.connect.side_effect = OSError(errno.ENETUNREACH, "no route")
    assert not is_own_address("203.0.113.6")
    made.side_effect = OSError(errno.EMFILE, "too many files")
    with pytest.raises(OSError, match="too many files"):
        is_own_address("203.0.113.6")
