"""Checks HTTP requests for links. The decision depends only on the headers, the address and the trust policy.

Every listener calls this first, whatever server has parsed the request.
"""

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Protocol
from urllib.parse import urlsplit

from p2pfl.errors import HandshakeFailed
from p2pfl.link.address import is_loopback
from p2pfl.link.base import MessageSocket
from p2pfl.link.trust import TrustPolicy

__all__ = ["HttpRefusal", "Unwelcome", "Visitor", "check_visitor", "proxy_header", "why_foreign"]

_OF_PROXIES = frozenset(
    {
        "cdn-loop", "client-ip", "fastly-client-ip", "fly-client-ip", "forwarded", "forwarded-for", "proxy-client-ip",
        "true-client-ip", "via", "wl-proxy-client-ip", "x-client-ip", "x-cluster-client-ip", "x-original-forwarded-for",
        "x-original-host", "x-original-url", "x-originating-ip", "x-proxyuser-ip", "x-real-ip", "x-remote-addr",
        "x-remote-ip",
    }
)  # fmt: skip
_OF_PROXIES_BEGIN = ("cf-", "tailscale-", "x-amzn-", "x-appengine-", "x-azure-", "x-envoy-", "x-forwarded")


class Visitor(Protocol):
    """A request for a link, from the web server that parsed it."""

    @property
    def headers(self) -> Mapping[str, str]:
        """The headers of the request."""

    @property
    def offered(self) -> Sequence[str]:
        """The subprotocols that the client offers."""

    @property
    def peer(self) -> str:
        """The address at the other end of the socket; empty for a Unix socket."""

    @property
    def name(self) -> str:
        """The host in limits and events. Behind a proxy, the server may know it better than the socket does."""

    @property
    def descriptor(self) -> int:
        """The file descriptor of the connection; -1 if it is not known."""

    async def upgrade(self, subprotocol: str) -> MessageSocket:
        """Answer with a WebSocket. Raises HandshakeFailed if the client has disconnected."""


@dataclass(frozen=True, slots=True)
class HttpRefusal:
    """The HTTP answer to a client that gets no WebSocket."""

    status: HTTPStatus
    headers: Mapping[str, str] = field(default_factory=dict)
    reason: str = ""


class Unwelcome(HandshakeFailed):
    """A request for a link is rejected before the upgrade.

    The client gets only the `reason`; the details are logged.
    """

    def __init__(self, reason: str, details: str) -> None:
        super().__init__(f"{reason}: {details}")
        self.reason = reason


def check_visitor(headers: Mapping[str, str], peer: str, trust: TrustPolicy) -> None:
    """Raise Unwelcome if a request may not become a link.

    `peer` is the address at the other end of the socket, not one from a header. It is empty for a Unix socket.
    """
    names = {name.lower() for name in headers}
    if "origin" in names:  # browsers always send it with a WebSocket, and nodes never do
        raise Unwelcome(
            "web pages may not link to this node", "the request has an Origin header, which only browsers send"
        )
    if trust.only_here and (foreign := why_foreign(headers, peer)):
        raise Unwelcome("this node accepts links from its own host only", f"{foreign}, and {trust.only_here}")


def why_foreign(headers: Mapping[str, str], peer: str) -> str:
    """The reason to assume that a request does not come from a program on this host. Empty if there is none.

    The Host header must name this host as well. A web page whose host name resolves to 127.0.0.1 sends no Origin
    header when it reads from its own host (DNS rebinding). A local proxy may add no header, but keep the original Host.
    """
    given = {name.lower(): value for name, value in headers.items()}
    if proxied := proxy_header(given):
        return f"the request came through a proxy (it has the header {proxied})"
    if not is_loopback(peer):
        return f"the request came from {peer or 'a Unix socket, which may belong to a proxy'}"
    if not is_loopback(_host_of(given.get("host", ""))):
        return "the request names another host than localhost or 127.0.0.1"
    return ""


def proxy_header(names: Iterable[str]) -> str:
    """The first header that only proxies add, in lower case. Empty if there is none."""
    lower = (name.lower() for name in names)
    return next((name for name in lower if name in _OF_PROXIES or name.startswith(_OF_PROXIES_BEGIN)), "")


def _host_of(header: str) -> str:
    try:
        return urlsplit(f"//{header}").hostname or ""
    except ValueError:
        return ""
