"""The token that admits remote readers to the live page."""

from __future__ import annotations

import re
import secrets
from pathlib import Path

from p2pfl.crypto.keyfile import read_secret, write_secret
from p2pfl.errors import require

__all__ = ["new_token", "own_token", "read_token"]

_OPTION = "--live-token"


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
