"""The file in which a running node keeps its latest status."""

from __future__ import annotations

from pathlib import Path

import msgspec

from p2pfl.host.status.status import NodeStatus

__all__ = ["SAVE_SECONDS", "read_status"]

SAVE_SECONDS = 2.0
"""How often a running node writes its status."""


def read_status(path: Path) -> NodeStatus | None:
    """The status in a file; None if that is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=NodeStatus)
    except (OSError, msgspec.DecodeError):
        return None
