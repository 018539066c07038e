"""The place of a script that a standing site runs for a job; see studies/runners/script_child.py."""

from __future__ import annotations

import os
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

if TYPE_CHECKING:
    from p2pfl.group.member.site import GroupOptions
    from p2pfl.privacy.host_ledgers import HostLedgers

__all__ = ["JOB", "JobHost", "job_host"]

JOB = "P2PFL_JOB"
"""An environment variable: the folder of the job for which this process runs."""


class JobHost(Protocol):
    """The sites, the folder, the policy and the ledger that a job gives to its script."""

    @property
    def ledgers(self) -> HostLedgers:
        """The ledger that site.toml names for the script."""

    def placed(self, options: GroupOptions) -> GroupOptions:
        """The options with the job's sites, folder and policy. Raises ConfigError."""


def job_host() -> JobHost | None:
    """The host of the calling script; None outside of a job."""
    folder = os.environ.get(JOB)
    if not folder:
        return None
    host: JobHost = import_module("p2pfl.studies.runners.script_child").host_of(Path(folder))  # it lies above the core
    return host
