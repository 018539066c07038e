"""Tells the nodes of one host at which of its ports a node listens, without a connection to that port.

A listener binds a Unix socket whose name contains its address. Only a process of this host can do that, and the sign
ends with the process. On Linux, all users of a network namespace see it. Elsewhere, it is in the temporary folder.
"""

import hashlib
import logging
import os
import socket
import sys
import tempfile
from collections.abc import Iterable
from contextlib import ExitStack, suppress
from pathlib import Path

from p2pfl.link.address import ip_of
from p2pfl.link.tcp.sockets import NodeSocket

__all__ = ["node_listens_at", "put_up_signs"]

log = logging.getLogger("p2pfl.link")
_ABSTRACT = sys.platform == "linux"  # such names need no file
_UNIX = sys.platform != "win32"


def put_up_signs(bound: Iterable[socket.socket]) -> ExitStack:
    """Show that a node listens on these sockets, until the result is closed."""
    signs = ExitStack()
    for host, port, *_ in (each.getsockname() for each in bound if _UNIX):
        try:
            name = _name(host, port)
            sign = signs.enter_context(NodeSocket(socket.AF_UNIX, socket.SOCK_DGRAM))
            if not _ABSTRACT:
                Path(name).unlink(missing_ok=True)  # of a node that was killed
                signs.callback(_take_down, Path(name), os.getpid())
            sign.bind(name)
        except OSError as error:
            log.info("other nodes of this host may need a relay to reach port %d: %s", port, error)
    return signs


def _take_down(sign: Path, owner: int) -> None:
    if os.getpid() == owner:  # a forked child leaves it to its parent
        sign.unlink(missing_ok=True)


def node_listens_at(host: str, port: int) -> bool:
    """Whether a node listens at this port of an IP address of this host, or of all its addresses."""
    address = ip_of(host)
    if address is None or not _UNIX:
        return False
    for bound in (host, "0.0.0.0" if address.version == 4 else "::"):
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as asking:
            asking.connect(_name(bound, port))
            return True
    return False


def _name(host: str, port: int) -> str:
    """A hash keeps the name short, because the path of a Unix socket has at most about 100 bytes."""
    name = f"p2pfl-{hashlib.blake2b(f'{ip_of(host)} {port}'.encode(), digest_size=12).hexdigest()}"
    return f"\0{name}" if _ABSTRACT else str(Path(tempfile.gettempdir(), name))
