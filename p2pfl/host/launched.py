"""The environment variables that `p2pfl launch` gives to each script."""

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
    hosts: tuple[str, ...] = ()  # the addresses of a group, by rank
    folder: str = ""  # has the folders of its members
    network_key: str = ""  # the file
    settings: dict[str, Any] = field(default_factory=dict)  # of the course, from options
    unmasked: bool = False
    may_be_left_out: bool = False
    accept: tuple[str, ...] = ()
    run_list: str = ""  # the file in which the sites list the folders of their runs for the command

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

    def list_run(self, home: Path) -> None:
        """Tell the command of a run that this site is in."""
        with Path(self.run_list).open("ab") as file:
            file.write(os.fsencode(home) + b"\0")  # the only byte that no path has

    def listed_runs(self) -> set[Path]:
        return {Path(os.fsdecode(home)) for home in Path(self.run_list).read_bytes().split(b"\0") if home}


def site_name(index: int) -> str:
    """The name of a site in a trial."""
    return f"site-{index}"


def coordinator_name(seat: int) -> str:
    """The name of a node without a script in a trial."""
    return f"edge-{seat}" if seat else "server"
