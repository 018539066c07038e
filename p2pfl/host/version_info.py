"""The software versions of this host, which other nodes compare with theirs."""

import platform
from functools import cache
from importlib.metadata import PackageNotFoundError, version

from p2pfl.link.encrypted.handshake import PROTOCOL
from p2pfl.node.diagnostics.probe import Software

__all__ = ["own_software"]


def own_software() -> Software:
    """Read the versions from the packages' metadata, without importing slow packages."""
    return Software(
        p2pfl=_version("p2pfl-aio"),
        protocol=str(PROTOCOL),
        python=platform.python_version(),
        torch=_version("torch"),
        platform=f"{platform.system()} {platform.release()} {platform.machine()}",  # more would need a subprocess
    )


@cache
def _version(distribution: str) -> str:
    try:
        return version(distribution)
    except PackageNotFoundError:  # run from the source folder, without installation
        return "unknown"
