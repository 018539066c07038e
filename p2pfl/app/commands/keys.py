"""The commands `p2pfl key`, which makes a network key, and `p2pfl id`, which shows or renews a node's identity."""

from __future__ import annotations

import argparse
import sys
from pathlib import Path

from p2pfl.app.host.service.link_options import own_identity
from p2pfl.crypto.identity import Identity, NetworkKey

__all__ = ["id_command", "key_command"]


def key_command(arguments: list[str]) -> int:
    """Make a network key. All hosts of the network need a copy of the file."""
    parser = argparse.ArgumentParser("p2pfl key", description=key_command.__doc__)
    parser.add_argument("file", type=Path, help="the new key file; it must not exist yet")
    options = parser.parse_args(arguments)
    NetworkKey.generate().save(options.file)
    sys.stdout.write(f"network key written to {options.file}; copy it to every host over a secure channel\n")
    return 0


def id_command(arguments: list[str]) -> int:
    """Print the peer id of an identity file. Creates the file if it does not exist. Peer ids are public.

    With --renew, the file first gets a new key, signed by the old one. Peers that trusted the old key trust the new
    one.
    """
    parser = argparse.ArgumentParser("p2pfl id", description=id_command.__doc__)
    parser.add_argument("file", type=Path, nargs="?", default=Path(".p2pfl/identity.key"), help="the key file")
    parser.add_argument("--renew", action="store_true", help="replace the key by a new one, signed by the old one")
    options = parser.parse_args(arguments)
    if options.renew:
        identity, held = own_identity(options.file)
        with held:  # fails while a node uses this identity
            identity.renewed().save(options.file, replace=True)
    sys.stdout.write(f"{Identity.load_or_create(options.file).peer_id}\n")
    return 0
