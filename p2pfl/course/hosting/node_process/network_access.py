"""Invites other hosts to the network of this one, and accepts invitations of others.

A hub that `p2pfl host` starts has its identity, its network key and its invitation in the folder .p2pfl. A host that
joins keeps the invitation there, so that it needs no other files to join again.
"""

import shlex
import socket
import sys
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.crypto.identity import Identity, NetworkKey
from p2pfl.crypto.keyfile import read_secret, write_secret
from p2pfl.errors import ConfigError, IdentityError, require
from p2pfl.host.access_files import ACCESS, AccessFiles
from p2pfl.link.address import Address, is_loopback, parse_address
from p2pfl.link.tcp.interfaces import own_host
from p2pfl.node.credentials.invitation import Invitation, is_invitation, shared_key
from p2pfl.text import decode_text

if TYPE_CHECKING:
    from p2pfl.course.hosting.node_process.process_options import ProcessOptions  # which loads numpy

__all__ = [
    "HUB_IDENTITY", "HUB_KEY", "HUB_PORT", "SITE_IDENTITY", "accept", "accepted_from", "accepted_last",
    "address_for_others", "as_arguments", "by_ip_address", "directions", "find_invitation", "hub_key", "hub_options",
    "invited", "leading_words", "new_invitation", "offer", "offered", "up_to_date",
]  # fmt: skip

HUB_IDENTITY = Path(".p2pfl/hub.key")
SITE_IDENTITY = Path(".p2pfl/site.key")  # of a service that has joined by an invitation
HUB_KEY = Path(".p2pfl/network.key")
HUB_PORT = 7700
_OFFERED = Path(".p2pfl/invitation")
_ACCEPTED = Path(".p2pfl/invitations")  # a file for each hub
_MAX_SHOWN = 60  # characters
_MAX_BYTES = 1 << 20  # of a file with an invitation, such as a stored mail


def accept(invitation: Invitation) -> dict[str, Any]:
    """Store an invitation, and return the options of a node that joins with it, by their names in ProcessOptions.

    Only this user can read the stored file. It replaces an earlier shared invitation of the same hub. Raises
    IdentityError.
    """
    options = _joining_options(invitation)
    write_secret(options["network_key"], f"{invitation.text}\n".encode(), "invitation", replace=True)
    return options


def _joining_options(invitation: Invitation) -> dict[str, Any]:
    personal = invitation.personal
    file = _ACCEPTED / (personal.voucher.key if personal else invitation.hub)[:10]
    named = {"name": personal.voucher.name} if personal else {}
    return {"peers": invitation.addresses, "network_key": file, "network": invitation.network, **named}


def as_arguments(options: Mapping[str, Any]) -> list[str]:
    """The options of `accept` that make links, for a command line."""
    given = {f"--{name.replace('_', '-')}": value for name, value in options.items() if name != "name"}
    return [part for name, value in given.items() for part in (name, *(value if name == "--peers" else [str(value)]))]


def accepted_last() -> Invitation | None:
    """The invitation that was accepted last in this folder, if there is one. Raises UserError if it is damaged."""
    files = sorted(_ACCEPTED.glob("[!.]*"), key=lambda file: file.stat().st_mtime_ns)
    return _stored(files[-1]) if files else None


def accepted_from(hub: str) -> dict[str, Any]:
    """The options of `accept` for the hub with this peer id; none if this folder has no invitation of it."""
    files = sorted(_ACCEPTED.glob("[!.]*"), key=lambda file: -file.stat().st_mtime_ns)
    return next((_joining_options(each) for each in map(_stored, files) if each.hub == hub), {})


def find_invitation(given: str) -> Invitation:
    """Read an invitation from a text, from the file with this path, or from standard input if it is `-`.

    Raises ConfigError.
    """
    if given == "-":
        return Invitation.parse(sys.stdin.read(_MAX_BYTES))
    with suppress(OSError):  # a long text cannot be the name of a file
        if Path(given).is_file():
            with Path(given).open("rb") as file:
                return Invitation.parse(decode_text(file.read(_MAX_BYTES), "replace"))
    brief = len(given) <= _MAX_SHOWN  # a longer text may be a secret that has lost its beginning
    sentence = f"{given!r} is neither a file nor an invitation; an invitation begins with p2pfl1, p2pfl8 or p2pfl9"
    require(not brief or is_invitation(given), sentence)
    return Invitation.parse(given)


def invited(given: str) -> dict[str, Any]:
    """Accept the invitation that a command line gives; see `find_invitation` and `accept`. Raises UserError.

    Without one, this takes the invitation that was accepted last, or asks for one.
    """
    if given == "-" and sys.stdin.isatty():
        return accept(_asked())
    return accept(find_invitation(given) if given else accepted_last() or _asked())


def _asked() -> Invitation:
    """Ask the user to paste the invitation. So it gets neither into the shell's history nor into the process list."""
    if not sys.stdin.isatty():
        raise ConfigError("the invitation is missing; name a file that has it, or - to read it from standard input")
    sys.stderr.write("Paste the invitation, and press Enter: ")
    sys.stderr.flush()
    text = ""
    while True:
        line = sys.stdin.readline()
        text += line
        try:
            return Invitation.parse(text)
        except ConfigError:
            if not line.strip():  # an empty line ends an incomplete invitation
                raise


def leading_words(arguments: list[str]) -> tuple[list[str], list[str]]:
    """Split a command line before its first option. A part of an invitation may begin with one hyphen."""
    options = (place for place, each in enumerate(arguments) if each.startswith("--") or each in ("-h", "-v"))
    count = next(options, len(arguments))
    return arguments[:count], arguments[count:]


def hub_options() -> dict[str, Any]:
    """The usual options of this folder's hub, by their names in ProcessOptions."""
    return {"listen": (f"0.0.0.0:{HUB_PORT}",), "identity": HUB_IDENTITY, "network_key": HUB_KEY}


def hub_key() -> NetworkKey:
    """The network key of this folder's hub. It is made if it does not exist. Raises IdentityError."""
    if not HUB_KEY.exists():
        with suppress(IdentityError):  # another process was faster, or `load` says why there is none
            NetworkKey.generate().save(HUB_KEY)
    return NetworkKey.load(HUB_KEY)


def new_invitation(address: str) -> Invitation:
    """The invitation to a hub that `p2pfl host` will start in this folder. Raises UserError."""
    return Invitation(address, Identity.load_or_create(HUB_IDENTITY).peer_id, hub_key())


def offer(options: ProcessOptions, hub: str, addresses: Sequence[str]) -> Invitation:
    """Make the invitation of a running hub, and store it for `p2pfl invite`. Raises UserError."""
    assert options.network_key is not None, "NodeOptions requires it"
    key = NetworkKey.load(options.network_key)
    address = options.relay[0] if options.relay and not options.advertise else address_for_others(addresses[0])
    invitation = up_to_date(Invitation(address, hub, key, options.network, relays=options.relay))
    write_secret(_OFFERED, f"{invitation.text}\n".encode(), "invitation", replace=True)
    return invitation


def up_to_date(shared: Invitation) -> Invitation:
    """A shared invitation, bound to the author and the run that its inviter in this folder knows."""
    for card in AccessFiles.cards(ACCESS, shared.hub):
        if card.author == shared.hub or card.shared == shared_key(shared.key).peer_id:
            return replace(shared, since=card.since, author="" if card.author == shared.hub else card.author)
    return shared


def directions(invitation: Invitation, options: Sequence[str], command: str = "p2pfl join") -> list[str]:
    """Lines for a terminal that tell how others join. `options`: those that they need besides the invitation."""
    lines = ["others join with the following line. Whoever has it can join, so send it in a safe way."]
    if is_loopback(parse_address(invitation.address).host) and not invitation.relays:
        lines = ["this node listens on this host only. Others join here with the following line."]
    return [*lines, f"{command} {shlex.join((invitation.text, *options))}"]


def by_ip_address(address: str) -> str:
    """This node's own address, with the IP address of this host in place of its name.

    In many networks, hosts cannot find each other by name. With TLS the name stays, because certificates have it.
    """
    if address.lower().startswith(f"ws://{socket.gethostname().lower()}:") and (host := own_host()):
        return str(replace(parse_address(address), host=host))
    return address


def address_for_others(address: str) -> str:
    """A short form of this node's own address; see `by_ip_address`."""
    told = parse_address(by_ip_address(str(parse_address(address))))
    return told.label if told == Address(told.host, told.port) else str(told)


def offered() -> Invitation | None:
    """The invitation of this folder's hub, as it was when the hub started last. None if it has not been started."""
    return _stored(_OFFERED) if _OFFERED.exists() else None


def _stored(file: Path) -> Invitation:
    return Invitation.parse(decode_text(read_secret(file, "invitation"), "replace"))
