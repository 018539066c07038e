"""Decides who can read the pages of a node: its options, and the file with its token."""

import re
import secrets
from dataclasses import dataclass
from pathlib import Path

from p2pfl.crypto.keyfile import read_secret, write_secret
from p2pfl.errors import require

__all__ = ["MonitorOptions", "new_token", "own_token", "read_token"]

_OPTION = "--live-token"


@dataclass(frozen=True, slots=True)
class MonitorOptions:
    """Choose which hosts can read /healthz, /metrics and the live page."""

    metrics_open: bool = False
    """Serve /healthz and /metrics on the node's own port to other hosts as well, not only to this one."""
    metrics_off: bool = False
    """Do not serve them on the node's own port at all. This is needed behind a proxy on this host that forwards
    requests without the usual headers, because these look like requests of this host. The live page then needs
    --live-token."""
    metrics_listen: str = ""
    """Serve the pages on a port of their own, for a node that only dials out. :9400 is for this host only.
    0.0.0.0:9400 opens /healthz and /metrics to all hosts that can reach it."""
    live_token: Path | None = None
    """A file with a token; it is created if it does not exist. The live page and p2pfl status ADDRESS then need the
    token, and work from any host. Without it, they work only for this user on this host."""

    def __post_init__(self) -> None:
        both = self.metrics_open and self.metrics_off
        require(not both, "--metrics-open and --metrics-off exclude each other; leave one of them out")


def read_token(path: Path) -> str:
    """Read a token from its file. Raises UserError."""
    token = read_secret(path, _OPTION).decode(errors="replace").strip()
    require(
        re.fullmatch(r"[A-Za-z0-9_-]{16,}", token) is not None,
        f"{_OPTION}: {path} must contain at least 16 letters, digits, - or _, and nothing else; "
        "give the node the name of a new file, and it makes a token",
    )
    return token


def new_token() -> str:
    """A random token."""
    return secrets.token_urlsafe(24)


def own_token(path: Path | None) -> str:
    """The token of this node; empty without a path. Creates the file if it does not exist. Raises UserError."""
    if path is None:
        return ""
    if not path.exists():
        write_secret(path, f"{new_token()}\n".encode(), _OPTION)
    return read_token(path)
