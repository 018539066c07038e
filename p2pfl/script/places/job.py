"""The place of a script that a standing site runs for a job. The process that runs the script hands in its host."""

import os
from pathlib import Path
from pkgutil import resolve_name
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from p2pfl.peer_protocol.member.options import GroupOptions
    from p2pfl.privacy.host_ledgers import HostLedgers

__all__ = ["JOB", "JobHost", "hand_in_host", "job_host"]

JOB = "P2PFL_JOB"
"""An environment variable: the function that makes the host, a space, and the folder of the job."""


class JobHost(Protocol):
    """The sites, the folder, the policy and the ledger that a job gives to its script."""

    @property
    def ledgers(self) -> HostLedgers:
        """The ledger that site.toml names for the script."""

    def placed(self, options: GroupOptions) -> GroupOptions:
        """The options with the job's sites, folder and policy. Raises ConfigError."""


def hand_in_host(maker: str, folder: Path) -> None:
    """Place all groups of this process in a job. `maker`: "module:function", which makes a `JobHost` from the folder.

    It goes into the environment, so that a process which the script starts keeps the job's sites and policy too.
    """
    os.environ[JOB] = f"{maker} {folder}"


def job_host() -> JobHost | None:
    """The host of the calling script; None outside of a job."""
    maker, _, folder = os.environ.get(JOB, "").partition(" ")
    if not folder:
        return None
    host: JobHost = resolve_name(maker)(Path(folder))
    return host
