"""The file in which a running node keeps its latest status."""

import time
from pathlib import Path

import msgspec

from p2pfl.host.monitoring.status import NodeStatus, Phrase
from p2pfl.host.monitoring.words import clock

__all__ = [
    "GROUP_STATUS",
    "SAVE_SECONDS",
    "SILENT_SECONDS",
    "aged",
    "is_in_group",
    "is_of_group",
    "read_status",
    "silent",
]

GROUP_STATUS = "group.status"  # the folder may hold a status.json of the user's
SAVE_SECONDS = 2.0
"""The time between two writes of a running node's status."""
SILENT_SECONDS = 15.0
"""A node whose status is overdue for so long no longer reports. A link ends after a third of that."""


def is_of_group(folder: Path) -> bool:
    """Whether a member of a group has used this folder."""
    return (folder / "group.lock").is_file() or (folder / GROUP_STATUS).is_file()  # people delete lock files


def is_in_group(path: Path) -> bool:
    """Whether this is a member's folder, or has the place of a run in one. A course may lie there too."""
    is_below = path.parent.name == "runs" and is_of_group(path.parent.parent)
    return is_of_group(path) or (is_below and not (path / "course.json").exists())


def read_status(path: Path) -> NodeStatus | None:
    """The status in a file; None if that is missing or damaged."""
    try:
        return msgspec.json.decode(path.read_bytes(), type=NodeStatus)
    except OSError, msgspec.DecodeError:
        return None


def aged(status: NodeStatus, path: Path) -> NodeStatus:
    """The status from a file, which says so if its node no longer writes that file."""
    is_old = path.exists() and time.time() - path.stat().st_mtime > SAVE_SECONDS + SILENT_SECONDS
    return silent(status) if is_old else status


def silent(status: NodeStatus) -> NodeStatus:
    """The last status of a node that no longer reports."""
    if status.state in ("finished", "stopped"):
        return status
    sentence = [Phrase(f"No news from this node since {clock(status.time, status.utc_offset_seconds)}")]
    cause = "It was killed, is cut off, or its disk is full."
    if status.group is not None:
        cause = "It was killed or is frozen, its program blocks its event loop, or its disk is full."
    detail = f"{cause} These values are from then."
    lasting = [row for row in status.troubles if row.key == "counted"]
    return msgspec.structs.replace(
        status, state="stopped", sentence=sentence, detail=detail, troubles=lasting, ends=None
    )
