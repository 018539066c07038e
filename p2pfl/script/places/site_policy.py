"""Finds the policy that a script would get on this host, for a service that starts scripts."""

from pathlib import Path

from p2pfl.peer_protocol.member.site_rules import given_policy
from p2pfl.privacy.policy import Policy
from p2pfl.privacy.policy_reader import POLICY
from p2pfl.script.places.variables import HostSettings

__all__ = ["policy_file", "site_policy"]


def policy_file(folder: Path) -> Path | None:
    """The file that a group would read in this working folder; None if there is none. Raises ConfigError."""
    named = HostSettings.here().policy
    file = folder / (named or POLICY)
    return file if named or file.exists() or file.is_symlink() else None


def site_policy(folder: Path) -> Policy | None:
    """The policy in that file. Raises ConfigError."""
    file = policy_file(folder)
    return None if file is None else given_policy(file)
