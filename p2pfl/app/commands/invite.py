"""The command `p2pfl invite`: prints the invitation to the hub of this folder."""

from __future__ import annotations

import argparse
import sys
from dataclasses import replace

from p2pfl.app.host.service.network_access import HUB_PORT, new_invitation, offered
from p2pfl.errors import require
from p2pfl.link.address import parse_address
from p2pfl.link.tcp.interfaces import own_host

__all__ = ["invite_command"]


def invite_command(arguments: list[str]) -> int:
    """Print the invitation to the hub of this folder. Whoever has this line can join, so send it in a safe way."""
    parser = argparse.ArgumentParser("p2pfl invite", description=invite_command.__doc__)
    words = "the address at which others reach this host; by default its IP address"
    parser.add_argument("--address", metavar="HOST[:PORT]", default="", help=words)
    address: str = parser.parse_args(arguments).address
    invitation, start = offered(), ""
    port = HUB_PORT if invitation is None else parse_address(invitation.address).port
    if address and "://" not in address and ":" not in address.rpartition("]")[2]:
        address = f"{address}:{port}"
    if invitation is None:  # the hub has not been started yet
        host = own_host()
        require(bool(address or host), "this host has no address in a network; give one with --address")
        invitation, start = new_invitation(address or f"{host}:{port}"), "; `p2pfl host` starts the hub"
    elif address:
        invitation = replace(invitation, address=address)
    sys.stdout.write(f"{invitation.text}\n")
    sys.stdout.flush()
    sys.stderr.write(f"whoever has this line can join the hub at {invitation.address}{start}\n")
    return 0
