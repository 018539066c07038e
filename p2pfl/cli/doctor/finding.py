"""The findings of `p2pfl doctor` about one peer, and the reasons for failed links."""

import errno
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from enum import StrEnum
from http import HTTPStatus
from typing import Literal

import aiohttp

from p2pfl.cli.doctor.reach import Knock, TcpResult
from p2pfl.crypto.identity import short_id
from p2pfl.errors import (
    ConfigError,
    HandshakeFailed,
    LinkRefused,
    LinkToSelf,
    P2pflError,
    PeerUnreachable,
    UntrustedPeer,
    VersionMismatch,
)
from p2pfl.link.tcp.congestion import CongestionControl
from p2pfl.link.web.proxy import ProxyFailed
from p2pfl.node.diagnostics.probe import Description

__all__ = ["Finding", "Problem", "trouble_of_dial", "trouble_of_knocks", "trouble_of_link"]


class Problem(StrEnum):
    """The reason why there is no link, as shown in the table."""

    NO_DOOR = "dials out only"
    ADDRESS = "no address"
    NAME = "unknown name"
    REFUSED = "connection refused"
    SILENT = "no answer"
    NO_ROUTE = "no route"
    TLS = "TLS failed"
    PROXY = "proxy in the way"
    STRANGER = "no p2pfl node"
    NETWORK = "handshake failed"
    OTHER = "another node"
    UNTRUSTED = "not trusted here"
    TURNED_AWAY = "does not trust us"
    VERSION = "other protocol"
    SELF = "this node itself"
    FULL = "takes no link"
    LOST = "link lost"


@dataclass(slots=True)
class Finding:
    """The results for one peer. Unknown values are None or empty."""

    address: str  # the dialled address; empty for a peer that only dials out
    peer_id: str = ""
    trouble: Problem | None = None
    error: str = ""  # details of the trouble, or the reason why there is no description
    knocks: Sequence[Knock] = ()
    twin: str = ""  # another address of the same node, whose finding has the other results
    suite: str = ""  # the cipher suite of the link
    trust: str = ""  # the policies that admitted the peer
    congestion_control: CongestionControl = field(default_factory=CongestionControl)  # of this host's end
    description: Description | None = None
    rtt_seconds: float | None = None
    clock_offset_seconds: float | None = None
    down: float | None = None  # bytes per second from the peer to this host
    up: float | None = None  # bytes per second from this host to the peer
    dialled_back: Literal["reached", "unreached", "busy", ""] = ""  # empty: not tested
    astray: Mapping[str, str] = field(default_factory=dict)  # announced addresses that do not work, with the reason

    @property
    def label(self) -> str:
        """The name, id and address of the peer, for use in a sentence."""
        name = self.description.name if self.description is not None else ""
        known = " ".join(filter(None, (name, self.peer_id and f"({short_id(self.peer_id)})")))
        return " at ".join(filter(None, (known, self.address)))

    @property
    def probed(self) -> bool:
        """Whether the peer has answered the probe with a description."""
        return self.description is not None

    def failed(self, trouble: Problem, error: object = "") -> None:
        """Note that there is no link, and the reason."""
        self.trouble, self.error = trouble, str(error)


def trouble_of_knocks(knocks: Sequence[Knock]) -> Problem | None:
    """The reason why no TCP connection works; None if one does. The most informative answer counts."""
    answers = {knock.answer for knock in knocks}
    if TcpResult.OPEN in answers:
        return None
    return next((Problem[answer.name] for answer in TcpResult if answer in answers), Problem.NAME)


def trouble_of_dial(error: P2pflError, expect: str | None) -> Problem:
    """The reason why dialling failed. `expect`: the peer id that should have answered."""
    if isinstance(error, ProxyFailed):
        return Problem.PROXY
    cause = error.__cause__
    if isinstance(cause, aiohttp.ClientSSLError):
        return Problem.TLS
    if isinstance(cause, aiohttp.ClientConnectorError):  # the port was open a moment ago
        return Problem.REFUSED if cause.os_error.errno == errno.ECONNREFUSED else Problem.NO_ROUTE
    if isinstance(error, HandshakeFailed) and error.expected == expect:
        return Problem.OTHER
    if isinstance(cause, aiohttp.WSServerHandshakeError) and cause.status == HTTPStatus.FORBIDDEN:
        return Problem.TURNED_AWAY
    if isinstance(cause, aiohttp.ClientError) and not isinstance(error, (LinkRefused, VersionMismatch)):
        return Problem.STRANGER
    return next((trouble for kind, trouble in _OF_ERRORS.items() if isinstance(error, kind)), Problem.LOST)


_OF_ERRORS: dict[type[P2pflError], Problem] = {  # the first match counts
    ConfigError: Problem.ADDRESS,
    UntrustedPeer: Problem.UNTRUSTED,
    VersionMismatch: Problem.VERSION,
    HandshakeFailed: Problem.NETWORK,
    LinkToSelf: Problem.SELF,
    LinkRefused: Problem.FULL,
    PeerUnreachable: Problem.SILENT,
}


def trouble_of_link(error: P2pflError) -> Problem:
    """The reason why an established link ended. A rejection can come late, because we finish the handshake first."""
    if isinstance(error, HandshakeFailed):
        return Problem.TURNED_AWAY
    return Problem.FULL if isinstance(error, LinkRefused) else Problem.LOST
