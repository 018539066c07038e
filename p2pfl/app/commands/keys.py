"""The commands `p2pfl key`, which makes a network key, and `p2pfl id`, which shows or renews a node's identity."""

from __future__ import annotations

import sys
from dataclasses import dataclass
from pathlib import Path

from p2pfl.app.terminal.options import Positional
from p2pfl.app.terminal.parser import parse
from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.errors import ConfigError

__all__ = ["id_command", "key_command"]


@dataclass(frozen=True, slots=True)
class KeyOptions:
    """Make a network key. All hosts of the network need a copy of the file."""

    file: Positional[Path | None] = None
    """The new key file; it must not exist yet."""
    for_relay: bool = False
    """Print the key for `p2pfl relay` instead, which does not admit to the course. It follows from the network key or
    invitation in FILE; by default from the key of this folder's `p2pfl host`."""


@dataclass(frozen=True, slots=True)
class IdOptions:
    """Print the peer id of an identity file. Peer ids are public."""

    file: Positional[Path] = Path(".p2pfl/identity.key")
    """The key file. It is created if it does not exist."""
    renew: bool = False
    """First replace the key by a new one, signed by the old one. Peers that trusted the old key trust the new one."""


def key_command(arguments: list[str]) -> int:
    """Run `p2pfl key`. Returns the exit code; raises UserError."""
    options = parse(KeyOptions, arguments, "p2pfl key")
    if options.for_relay:
        from p2pfl.app.host.service.network_access import hub_key  # noqa: PLC0415 - loads the node
        from p2pfl.node.credentials.invitation import (  # noqa: PLC0415 - loads the node
            RELAY_KEY,
            network_secret,
            relay_key,
        )

        key = network_secret(options.file)[0] or hub_key()
        sys.stdout.write(f"{RELAY_KEY}{relay_key(key).secret.hex()}\n")
        return 0
    if options.file is None:
        raise ConfigError("FILE is missing; name the new key file, such as network.key")
    NetworkKey.generate().save(options.file)
    sys.stdout.write(f"network key written to {options.file}; copy it to every host over a secure channel\n")
    return 0


def id_command(arguments: list[str]) -> int:
    """Run `p2pfl id`. Returns the exit code; raises UserError."""
    options = parse(IdOptions, arguments, "p2pfl id")
    if options.renew:
        from p2pfl.host.link_options import own_identity  # noqa: PLC0415 - loads the node

        identity, held = own_identity(options.file)
        with held:  # fails while a node uses this identity
            identity.renewed().save(options.file, replace=True)
    sys.stdout.write(f"{Identity.load_or_create(options.file).peer_id}\n")
    return 0
