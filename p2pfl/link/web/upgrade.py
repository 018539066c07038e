"""Opens the WebSocket of a link at the dialling end, and explains why that failed."""

import asyncio
import errno
import socket
import ssl
from collections.abc import Iterable
from http import HTTPStatus

import aiohttp
from aiohttp import hdrs
from aiohttp.client_proto import ResponseHandler

from p2pfl.errors import HandshakeFailed, LinkError, LinkFault, LinkRefused, PeerUnreachable
from p2pfl.link.address import Address
from p2pfl.link.encrypted.handshake import choose_subprotocol, offered_subprotocols
from p2pfl.link.tcp.peer_addresses import guarded_socket, resolve_heard
from p2pfl.link.tcp.sockets import connect_to, socket_for
from p2pfl.link.web.binary import CLOSE_SECONDS, MAX_MESSAGE
from p2pfl.link.web.pages import system_words
from p2pfl.link.web.proxy import HttpProxy, ProxyFailed, proxy_for
from p2pfl.link.web.tls import TlsSettings

__all__ = ["PASS_UPGRADE", "Upgrade", "subprotocols"]

PASS_UPGRADE = "let the proxy use HTTP/1.1 and pass on the headers Upgrade and Connection"
_FAULTS: dict[int | None, LinkFault] = {errno.ECONNREFUSED: "refused", errno.EHOSTUNREACH: "no_route"}
_OLD_TLS = ("TLSV1_ALERT_PROTOCOL_VERSION", "UNSUPPORTED_PROTOCOL")  # reasons that OpenSSL gives


class Upgrade:
    """One attempt to open a WebSocket. The caller closes its `session`.

    Each link has a session of its own. So a transport needs no closing, and no connection pool can run out.
    """

    def __init__(self, target: Address, given: TlsSettings | None, *, named: bool, near: bool | None) -> None:
        """`named`: check that the certificate contains the host. It cannot do so for a host that a link came from.

        `near`: for an address from a peer, whether it may lead to this host; None for other addresses.
        """
        self._target = target
        self.proxy = proxy_for(target) if named else None
        tls = (given or TlsSettings()).client_context() if target.tls else None
        if tls is not None:
            tls.check_hostname = named
        sockets = socket_for if near is None else guarded_socket(near=near)
        redirects = aiohttp.TraceConfig()
        redirects.on_request_redirect.append(self._refuse_redirect)
        self.session = aiohttp.ClientSession(
            connector=aiohttp.TCPConnector(ssl=tls or True, use_dns_cache=False, socket_factory=sockets)
            if self.proxy is None
            else _ProxyConnector(self.proxy, target, tls, near),
            cookie_jar=aiohttp.DummyCookieJar(),
            timeout=aiohttp.ClientTimeout(total=None),
            trace_configs=[redirects],
        )

    async def _refuse_redirect(self, *_: object) -> None:
        raise HandshakeFailed(f"{self._target} redirects to another address; dial that address if you trust it")

    async def open(self, seconds: float) -> aiohttp.ClientWebSocketResponse[bool]:
        """Connect, and ask for the upgrade. Raises LinkError."""
        target = self._target
        try:
            async with asyncio.timeout(seconds):
                return await self.session.ws_connect(
                    str(target),
                    protocols=offered_subprotocols(),
                    compress=0,
                    max_msg_size=MAX_MESSAGE,
                    timeout=aiohttp.ClientWSTimeout(ws_close=CLOSE_SECONDS),
                )
        except TimeoutError as error:
            mend = "check whether a firewall blocks it"
            if self.proxy is not None:
                raise self.proxy.failure(target, f"brought no answer within {seconds:g} s", mend) from error
            raise PeerUnreachable(
                f"{target} did not answer within {seconds:g} s", remedy=mend, fault="timeout"
            ) from error
        except (aiohttp.ClientConnectorDNSError, UnicodeError) as error:
            raise PeerUnreachable(f"{target}: the host name is unknown; correct the address") from error
        except aiohttp.ClientSSLError as error:
            raise _tls_failure(target, error) from error
        except aiohttp.ClientConnectorError as error:
            raise _unconnected(target, error.os_error) from error
        except aiohttp.WSServerHandshakeError as error:
            raise _declined(target, error) from error
        except aiohttp.ClientError as error:
            raise HandshakeFailed(
                f"the server at {target} is not a p2pfl node, or closed the connection ({error}); correct the address, "
                "or try again later"
            ) from error


class _ProxyConnector(aiohttp.BaseConnector):
    """Gives aiohttp a connection through a proxy, with the errors of a direct one."""

    allowed_protocol_schema_set = frozenset({"ws", "wss"})

    def __init__(self, proxy: HttpProxy, target: Address, tls: ssl.SSLContext | None, near: bool | None) -> None:
        super().__init__()
        self._proxy, self._target, self._tls, self._near = proxy, target, tls, near

    async def _create_connection(self, req: aiohttp.ClientRequest, traces: object, timeout: object) -> ResponseHandler:  # noqa: ASYNC109 - as in aiohttp
        target, tls = self._target, self._tls
        name = None if tls is None else target.host
        try:
            if self._near is not None:  # the proxy would resolve a peer's name without any check
                target = await resolve_heard(target, near=self._near)
            if proxy_for(target) is None:
                connection = await connect_to(target.host, target.port)
            else:
                connection = await self._proxy.connect(target)
            made = await self._loop.create_connection(self._factory, sock=connection, ssl=tls, server_hostname=name)
        except ssl.SSLError as error:
            raise aiohttp.ClientConnectorSSLError(req.connection_key, error) from error
        except socket.gaierror as error:
            raise aiohttp.ClientConnectorDNSError(req.connection_key, error) from error
        except OSError as error:
            raise aiohttp.ClientConnectorError(req.connection_key, error) from error
        return made[1]


def _tls_failure(target: Address, error: aiohttp.ClientSSLError) -> LinkError:
    reason = getattr(error.__cause__, "reason", None) or ""
    if reason in _OLD_TLS:
        return ProxyFailed(
            f"{target} offers only TLS 1.2 or older, and p2pfl needs TLS 1.3; enable TLS 1.3 in the proxy or load "
            "balancer there"
        )
    mend = "check tls_ca, or the certificate of the other end"
    if reason.endswith("ALERT_HANDSHAKE_FAILURE"):  # the answer of servers that have never heard of TLS 1.3
        mend = "check that the other end has TLS 1.3 enabled, and a certificate for this name"
    return HandshakeFailed(f"{target}: TLS failed ({error}); {mend}")


def _unconnected(target: Address, error: OSError) -> LinkError:
    if target.tls and isinstance(error, ConnectionResetError):
        return ProxyFailed(
            f"{target} closed the connection during the TLS handshake, so it is busy or offers only TLS 1.2; if this "
            "lasts, enable TLS 1.3 in the proxy or load balancer there"
        )
    remedy = "check that the node is running there, and the port"
    fault = _FAULTS.get(error.errno)
    if isinstance(error, ConnectionRefusedError):  # Windows' loop gives it another number
        fault = "refused"
    return PeerUnreachable(f"{target}: {system_words(error)}", remedy=remedy, fault=fault)


def _declined(target: Address, error: aiohttp.WSServerHandshakeError) -> LinkError:
    """The error for an HTTP status in place of the upgrade."""
    if error.status in (HTTPStatus.SERVICE_UNAVAILABLE, HTTPStatus.TOO_MANY_REQUESTS):
        return LinkRefused(f"{target} accepts no more links now ({HTTPStatus(error.status).phrase}); try again later")
    if error.status == HTTPStatus.FORBIDDEN:
        return HandshakeFailed(
            f"{target} accepts no links from this host (HTTP 403); give the node there a network key or an allow "
            "list, or correct the address"
        )
    if error.status == HTTPStatus.BAD_REQUEST:
        return ProxyFailed(
            f"{target} made no WebSocket (HTTP {error.status}), probably because a proxy drops the Upgrade header; "
            f"{PASS_UPGRADE}{'' if target.tls else ', or write wss:// if that port expects TLS'}"
        )
    if error.status in (HTTPStatus.BAD_GATEWAY, HTTPStatus.GATEWAY_TIMEOUT):
        return ProxyFailed(
            f"the proxy at {target} cannot reach the node behind it (HTTP {error.status}); check that the node is "
            "running, and its port in the proxy's settings"
        )
    if error.status == HTTPStatus.UPGRADE_REQUIRED and error.headers is not None:
        spoken = subprotocols(error.headers.getall(hdrs.SEC_WEBSOCKET_PROTOCOL, ()))
        if not spoken:
            return HandshakeFailed(
                f"{target} accepts no WebSockets (HTTP 426); if uvicorn runs there, install the package websockets; "
                f"behind a proxy, {PASS_UPGRADE}"
            )
        try:
            choose_subprotocol(spoken)
        except HandshakeFailed as mismatch:
            return mismatch
    return HandshakeFailed(f"{target} answered with HTTP {error.status}, not with an upgrade; correct the address")


def subprotocols(headers: Iterable[str]) -> list[str]:
    """The names in Sec-WebSocket-Protocol headers."""
    return [name.strip() for header in headers for name in header.split(",") if name.strip()]
