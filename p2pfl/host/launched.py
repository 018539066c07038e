"""The environment variables that `p2pfl launch` gives to each script."""

from __future__ import annotations

import os
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import msgspec

from p2pfl.errors import ConfigError

__all__ = ["Launched", "coordinator_name", "site_name"]

_VARIABLE = "P2PFL_LAUNCH"


@dataclass(frozen=True, slots=True)
class Launched:
    """The place of one script among those of a trial on this host. In a course, rank 0 is the hub."""

    rank: int
    size: int
    hub: str  # its address
    course: str = ""  # the file; empty: that of the script, or else fedavg
    fresh: bool = False
    hosts: tuple[str, ...] = ()  # the addresses of a group, by rank
    folder: str = ""  # has the folders of its members
    network_key: str = ""  # the file
    settings: dict[str, Any] = field(default_factory=dict)  # of the course, from options
    unmasked: bool = False
    run: str = ""  # the name of the run folder of p2pfl.join; `folder` has that of a group

    @classmethod
    def here(cls) -> Launched | None:
        """The place of this process; None unless `p2pfl launch` has started it. Raises ConfigError."""
        text = os.environ.get(_VARIABLE)
        try:
            return msgspec.json.decode(text, type=cls) if text else None
        except msgspec.DecodeError as error:
            raise ConfigError(f"{_VARIABLE} cannot be read: {error}; only p2pfl launch sets it, so unset it") from error

    @property
    def environment(self) -> dict[str, str]:
        """The variables for the script. torchrun's names would make trainers look for a process group."""
        told = msgspec.json.encode(self).decode()
        return {_VARIABLE: told, "P2PFL_RANK": str(self.rank), "P2PFL_SIZE": str(self.size)}

    @property
    def peers(self) -> tuple[str, ...]:
        """Replaces the first argument of `p2pfl.join`."""
        return (self.hub,) if self.rank else ()

    @property
    def keywords(self) -> dict[str, Any]:
        """Replace those of `p2pfl.join`."""
        name = site_name(self.rank)
        return {
            "listen": "127.0.0.1:0" if self.rank else self.hub,
            "advertise": (),
            "seat": self.rank,
            "name": name,
            "identity": Path(".p2pfl") / f"launch-{name}.key",
            "runs": Path("runs") / name,
            **({"course": self.course} if self.course else {}),
            **({"run": self.run} if self.run else {}),
            **({"fresh": True} if self.fresh else {}),
        }


def site_name(index: int) -> str:
    """The name of a site in a trial."""
    return f"site-{index}"


def coordinator_name(seat: int) -> str:
    """The name of a node without a script in a trial."""
    return f"edge-{seat}" if seat else "server"
