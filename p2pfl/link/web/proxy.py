"""Connects through the HTTP proxy that HTTPS_PROXY names, with the method CONNECT.

aiohttp uses CONNECT only for TLS. It would send the upgrade of a ws:// link as a plain request, which proxies break.
"""

import asyncio
import base64
import ipaddress
import os
import re
import socket
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from urllib.parse import unquote, urlsplit

from p2pfl.errors import ConfigError, PeerUnreachable
from p2pfl.link.address import Address, is_loopback
from p2pfl.link.tcp.sockets import connect_to
from p2pfl.link.web.pages import system_words

__all__ = ["HttpProxy", "ProxyFailed", "proxy_for"]

_MAX_ANSWER = 16 * 1024  # bytes
_STATUS = re.compile(rb"HTTP/1\.[01] (\d{3})")


class ProxyFailed(PeerUnreachable):
    """A proxy at either end does not let the link through."""


@dataclass(frozen=True, slots=True)
class HttpProxy:
    """The address of a proxy, and "user:password" if it needs them."""

    address: Address
    login: str = field(default="", repr=False)

    async def connect(self, target: Address) -> socket.socket:
        """Open a connection to `target`. Raises ProxyFailed, and UnicodeError for an impossible host name."""
        label = replace(target, host=target.host.encode("idna").decode()).label
        lines = [f"CONNECT {label} HTTP/1.1", f"Host: {label}"]
        if self.login:
            lines.append(f"Proxy-Authorization: Basic {base64.b64encode(self.login.encode()).decode()}")
        try:
            connection = await connect_to(self.address.host, self.address.port)
        except OSError as error:
            raise self.failure(target, f"cannot be reached ({system_words(error)})") from error
        with ExitStack() as on_failure:
            on_failure.enter_context(connection)
            try:
                answer = await _ask(connection, "\r\n".join((*lines, "", "")).encode())
            except (OSError, EOFError) as error:
                raise self.failure(target, "gave no complete answer") from error
            self._check(target, answer)
            on_failure.pop_all()
        return connection

    def _check(self, target: Address, answer: bytes) -> None:
        if (found := _STATUS.match(answer)) is None:
            raise self.failure(target, "does not speak HTTP")
        status = int(found[1])
        if status in (HTTPStatus.PROXY_AUTHENTICATION_REQUIRED, HTTPStatus.UNAUTHORIZED):
            mend = "set HTTPS_PROXY to http://USER:PASSWORD@HOST:PORT"
            raise self.failure(target, f"needs a valid login (HTTP {status})", mend)
        if status >= HTTPStatus.INTERNAL_SERVER_ERROR:
            raise self.failure(target, f"cannot reach it (HTTP {status})", "check that the node is running there")
        if status // 100 != 2:
            mend = "have this host and port allowed there (many proxies allow only port 443)"
            raise self.failure(target, f"refuses to connect (HTTP {status})", mend)

    def failure(self, target: Address, what: str, mend: str = "correct HTTPS_PROXY") -> ProxyFailed:
        """The error for something that the proxy did. It never contains the login."""
        return ProxyFailed(f"{target}: the proxy {self.address.label} {what}; {mend}, or add {target.host} to NO_PROXY")


async def _ask(connection: socket.socket, request: bytes) -> bytes:
    """Send a request, and read the head of the answer. Raises OSError, and EOFError if it is cut off or too long.

    No bytes follow the head, because the dialling end of a link speaks first.
    """
    loop = asyncio.get_running_loop()
    await loop.sock_sendall(connection, request)
    answer = b""
    while b"\r\n\r\n" not in answer:
        part = await loop.sock_recv(connection, _MAX_ANSWER)
        if not part or len(answer) > _MAX_ANSWER:
            raise EOFError
        answer += part
    return answer


def proxy_for(target: Address) -> HttpProxy | None:
    """The proxy that the environment names for an address; none for this host. Raises ConfigError."""
    text = _variable("HTTPS_PROXY")
    exempt = _variable("NO_PROXY").lower().replace(",", " ").split()
    if not text or _is_this_machine(target.host) or any(_covers(entry, target) for entry in exempt):
        return None
    with suppress(ValueError):
        parts = urlsplit(text if "://" in text else f"http://{text}")
        if parts.scheme == "http" and parts.hostname:
            login = unquote(f"{parts.username}:{parts.password or ''}") if parts.username else ""
            return HttpProxy(Address(parts.hostname, parts.port or 80), login)
    raise ConfigError(
        "HTTPS_PROXY is not the address of an HTTP proxy; write http://HOST:PORT or http://USER:PASSWORD@HOST:PORT, "
        f"or add {target.host} to NO_PROXY"
    )


def _is_this_machine(host: str) -> bool:
    """Whether a host name means this host, in any spelling. A proxy would take most of them for itself."""
    host = host.removesuffix(".")
    with suppress(OSError, ValueError):
        host = socket.inet_ntoa(socket.inet_aton(host))  # such as 127.1
    return is_loopback(host) or host.endswith(".localhost") or host in ("0.0.0.0", "::", socket.gethostname().lower())


def _variable(name: str) -> str:
    return os.environ.get(name.lower(), os.environ.get(name, "")).strip()


def _covers(entry: str, target: Address) -> bool:
    """Whether an entry of NO_PROXY applies. urllib's check knows no networks, such as 10.0.0.0/8."""
    with suppress(ValueError):
        return ipaddress.ip_address(target.host) in ipaddress.ip_network(entry.strip("[]"), strict=False)
    domain = f".{entry.lstrip('*.')}"
    return entry == "*" or f".{target.host}".endswith(domain) or f".{target.label}".endswith(domain)
