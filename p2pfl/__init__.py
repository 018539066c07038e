"""Federated learning as ordinary asyncio: typed messages, encrypted links, the same code in simulation and on hosts.

Most programs need only the names below. Each name is loaded when it is first used, so `import p2pfl` is fast and loads
neither torch nor aiohttp.
"""

from __future__ import annotations

import importlib
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from p2pfl.app.client.training_loop import join
    from p2pfl.app.course.build import prepare
    from p2pfl.app.course.config import load_config
    from p2pfl.app.inference.trained_model import load_run
    from p2pfl.app.simulation.api import simulate
    from p2pfl.crypto.identity import Identity, NetworkKey
    from p2pfl.errors import (
        ConfigError,
        CourseError,
        HandshakeFailed,
        IdentityError,
        LinkClosed,
        LinkError,
        MessageError,
        MessageMismatch,
        MissingPackage,
        P2pflError,
        PeerUnreachable,
        PolicyError,
        RemoteError,
        RemoteProtocolError,
        UnknownRequest,
        UntrustedPeer,
        UserError,
    )
    from p2pfl.link.memory import MemoryNetwork
    from p2pfl.link.web.websocket import WebSocketTransport
    from p2pfl.node.events import (
        CourseEnded,
        Event,
        HandlerFailed,
        Listening,
        MessageIgnored,
        PeerJoined,
        PeerLost,
        PeerMisbehaved,
        PeerRefused,
        PeerUnreached,
        RoundEnded,
        RoundStarted,
        Trouble,
        UpdateMissing,
        Waiting,
    )
    from p2pfl.node.mounting import mount
    from p2pfl.node.node import Node
    from p2pfl.node.peer import Peer
    from p2pfl.node.replies import Replies
    from p2pfl.node.settings import NodeSettings
    from p2pfl.topology.graph import Topology
    from p2pfl.wire.message import Message, Request, Stream, Vocabulary
    from p2pfl.wire.reveals import Reveals
    from p2pfl.wire.tensor import Tensors, TensorSpec

    __version__: str

__all__ = [
    "ConfigError", "CourseEnded", "CourseError", "Event", "HandlerFailed", "HandshakeFailed", "Identity",
    "IdentityError", "LinkClosed", "LinkError", "Listening", "MemoryNetwork", "Message", "MessageError",
    "MessageIgnored", "MessageMismatch", "MissingPackage", "NetworkKey", "Node", "NodeSettings", "P2pflError",
    "Peer", "PeerJoined", "PeerLost", "PeerMisbehaved", "PeerRefused", "PeerUnreachable", "PeerUnreached",
    "PolicyError", "RemoteError", "RemoteProtocolError", "Replies", "Request", "Reveals", "RoundEnded",
    "RoundStarted", "Stream",
    "TensorSpec", "Tensors", "Topology", "Trouble", "UnknownRequest", "UntrustedPeer", "UpdateMissing", "UserError",
    "Vocabulary", "Waiting", "WebSocketTransport", "join", "load_config", "load_run", "mount", "prepare", "simulate",
]  # fmt: skip

_HOMES = {
    "ConfigError": "p2pfl.errors",
    "CourseEnded": "p2pfl.node.events",
    "CourseError": "p2pfl.errors",
    "Event": "p2pfl.node.events",
    "HandlerFailed": "p2pfl.node.events",
    "HandshakeFailed": "p2pfl.errors",
    "Identity": "p2pfl.crypto.identity",
    "IdentityError": "p2pfl.errors",
    "LinkClosed": "p2pfl.errors",
    "LinkError": "p2pfl.errors",
    "Listening": "p2pfl.node.events",
    "MemoryNetwork": "p2pfl.link.memory",
    "Message": "p2pfl.wire.message",
    "MessageError": "p2pfl.errors",
    "MessageIgnored": "p2pfl.node.events",
    "MessageMismatch": "p2pfl.errors",
    "MissingPackage": "p2pfl.errors",
    "NetworkKey": "p2pfl.crypto.identity",
    "Node": "p2pfl.node.node",
    "NodeSettings": "p2pfl.node.settings",
    "P2pflError": "p2pfl.errors",
    "Peer": "p2pfl.node.peer",
    "PeerJoined": "p2pfl.node.events",
    "PeerLost": "p2pfl.node.events",
    "PeerMisbehaved": "p2pfl.node.events",
    "PeerRefused": "p2pfl.node.events",
    "PeerUnreachable": "p2pfl.errors",
    "PeerUnreached": "p2pfl.node.events",
    "PolicyError": "p2pfl.errors",
    "RemoteError": "p2pfl.errors",
    "RemoteProtocolError": "p2pfl.errors",
    "Replies": "p2pfl.node.replies",
    "Request": "p2pfl.wire.message",
    "Reveals": "p2pfl.wire.reveals",
    "RoundEnded": "p2pfl.node.events",
    "RoundStarted": "p2pfl.node.events",
    "Stream": "p2pfl.wire.message",
    "TensorSpec": "p2pfl.wire.tensor",
    "Tensors": "p2pfl.wire.tensor",
    "Topology": "p2pfl.topology.graph",
    "Trouble": "p2pfl.node.events",
    "UnknownRequest": "p2pfl.errors",
    "UntrustedPeer": "p2pfl.errors",
    "UpdateMissing": "p2pfl.node.events",
    "UserError": "p2pfl.errors",
    "Vocabulary": "p2pfl.wire.message",
    "Waiting": "p2pfl.node.events",
    "WebSocketTransport": "p2pfl.link.web.websocket",
    "join": "p2pfl.app.client.training_loop",
    "load_config": "p2pfl.app.course.config",
    "load_run": "p2pfl.app.inference.trained_model",
    "mount": "p2pfl.node.mounting",
    "prepare": "p2pfl.app.course.build",
    "simulate": "p2pfl.app.simulation.api",
}


if not TYPE_CHECKING:  # a type checker would conclude that every name exists

    def __getattr__(name: str) -> Any:
        home = _HOMES.get(name)
        if name == "__version__":
            value = importlib.import_module("importlib.metadata").version("p2pfl-aio")
        elif home is None:
            raise AttributeError(f"module 'p2pfl' has no attribute {name!r}")
        else:
            value = getattr(importlib.import_module(home), name)
        globals()[name] = value  # the next access finds it without this function
        return value


def __dir__() -> list[str]:
    return sorted({*globals(), *__all__})
