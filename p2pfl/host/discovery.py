"""Finds the nodes of a LAN that have the same network key, by multicast DNS over IPv4.

A node announces one name for each of its addresses: random bytes, its port, and a MAC of these and the address. A name
counts only if it comes from that address. So a stranger can neither make one nor replay it from its own host.
"""

import hashlib
import hmac
import secrets
import socket
from ipaddress import IPv4Address, IPv4Interface

import psutil
from zeroconf import IPVersion, ServiceInfo, ServiceStateChange, Zeroconf
from zeroconf.asyncio import AsyncServiceBrowser, AsyncZeroconf

from p2pfl.crypto.identity import NetworkKey
from p2pfl.system.forks import keep_from_children

__all__ = ["SERVICE", "Discovery"]

SERVICE = "_p2pfl._tcp.local."


class Discovery:
    """Announces this node, and collects the addresses of others until `aclose`. Raises OSError."""

    def __init__(self, key: NetworkKey) -> None:
        self.found: dict[str, str] = {}
        """The addresses of other nodes, by the names that they announce."""
        self._key = key.psks[0]  # a personal invitation has it, too
        self._own: set[str] = set()
        self._zeroconf = AsyncZeroconf(ip_version=IPVersion.V4Only)
        engine = self._zeroconf.zeroconf.engine
        for each in (engine._listen_socket, *engine._respond_sockets):
            if each is not None:
                keep_from_children(each)
        self._browser = AsyncServiceBrowser(self._zeroconf.zeroconf, SERVICE, [self._heard])

    async def announce(self, port: int) -> None:
        """Announce a port at all addresses of this host, unless that is done."""
        for interface in () if self._own else _interfaces():
            name = self._name(f"{secrets.token_hex(8)}{port:04x}", str(interface.ip))
            self._own.add(name)
            await self._zeroconf.async_register_service(ServiceInfo(SERVICE, name, port), cooperating_responders=True)

    async def aclose(self) -> None:
        """Withdraw the announcements, and close the sockets."""
        await self._browser.async_cancel()
        await self._zeroconf.async_close()

    def _name(self, start: str, host: str) -> str:
        tag = hashlib.blake2b(f"p2pfl discovery {start} {host}".encode(), digest_size=16, key=self._key)
        return f"{start}{tag.hexdigest()}.{SERVICE}"

    def _heard(self, zeroconf: Zeroconf, service_type: str, name: str, state_change: ServiceStateChange) -> None:
        if state_change is ServiceStateChange.Removed:
            self.found.pop(name, None)
            return
        for message in () if name in self._own else (each.last_message for each in zeroconf.engine.protocols):
            host = message.source[0] if message and message.source and name[:20].encode() in message.data else ""
            is_genuine = host and hmac.compare_digest(name.encode(), self._name(name[:20], host).encode())
            if is_genuine and any(IPv4Address(host) in each.network for each in _interfaces()):
                self.found[name] = f"{host}:{int(name[16:20], 16)}"


def _interfaces() -> list[IPv4Interface]:
    listed = (each for some in psutil.net_if_addrs().values() for each in some if each.family == socket.AF_INET)
    found = (IPv4Interface(f"{each.address}/{each.netmask or 32}") for each in listed)
    return [each for each in found if not each.ip.is_loopback]
