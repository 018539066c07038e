"""Opens the port at which newcomers and neighbours reach a node of an open course, and tells how they join."""

import shlex
from collections.abc import Callable
from contextlib import suppress

from p2pfl.course.hosting.node_process.network_access import address_for_others, by_ip_address
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.shape import OWN_MODEL, CourseShape
from p2pfl.data.specs import is_named
from p2pfl.errors import ConfigError, LinkError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.link.address import is_loopback, parse_address
from p2pfl.node.node import Node
from p2pfl.sums.thresholds import FEWEST_MASKED

__all__ = ["join_lines", "open_port"]

_ONLY_DIALS = (
    "it takes part over the links that it dials itself, but nobody can join through it, and it needs neighbours that "
    "listen"
)


async def open_port(node: Node, options: ProcessOptions, journal: Journal, say: Callable[[str], None]) -> None:
    """Listen on a free port, unless the user has decided otherwise. `say` prints a line if the node only dials.

    A restarted node takes its former port if that is free, so that addresses which others have stored stay valid.
    """
    if node.addresses or (options.dial_only and node.relay.doors):
        return
    if options.dial_only:
        say(f"note: this node does not listen, because of --dial-only; {_ONLY_DIALS}")
        return
    host, former = _host(options), (journal.kept(JournalEntry.PORT) or {}).get("port")
    if former is not None:
        with suppress(ConfigError, LinkError):  # the next attempt tells why, if it fails too
            await node.listen(f"{host}:{former}")
            return
    try:
        await node.listen(f"{host}:0")
    except (ConfigError, LinkError) as error:
        if not options.peers:
            raise
        say(f"WARNING: this node cannot listen ({error}); {_ONLY_DIALS}")
        return
    await journal.keep(JournalEntry.PORT, {"port": parse_address(node.given_addresses[0]).port})


def _host(options: ProcessOptions) -> str:
    """The interface to listen on. A course on this host stays there."""
    if options.peers:
        local = all(is_loopback(parse_address(address).host) for address in options.peers)
    else:
        local = options.policies == ("open",) and not options.insecure_open
    return "127.0.0.1" if local else "0.0.0.0"


def join_lines(node: Node, options: ProcessOptions, shape: CourseShape) -> list[str]:
    """The commands with which others join a course through this node."""
    data = "" if is_named(shape.data.source) else " --data THEIR_DATA"
    if shape.absence_cause:  # a site would refuse the course otherwise
        data += " --may-be-left-out"
    addresses = options.advertise or tuple(map(by_ip_address, node.given_addresses))
    if shape.model_name == OWN_MODEL:  # a script's server has told its sites how to start before the course began
        return []
    if node.relay.doors and options.is_invited:
        return [f"p2pfl join INVITATION{data}  # `p2pfl invite` prints one"]
    if options.relay:
        return [f"python -m p2pfl.node --relay {' '.join(options.relay)}{options.for_others(node.id)}{data}"]
    if options.is_invited:
        hint = "# `p2pfl invite` prints one"
        return [f"p2pfl join INVITATION --peers {address_for_others(address)}{data}  {hint}" for address in addresses]
    if len(options.peers) >= FEWEST_MASKED:  # with one address, they would have to trust the leader of a masked sum
        addresses = (shlex.join(options.peers),)
    return [f"python -m p2pfl.node --peers {address}{options.for_others(node.id)}{data}" for address in addresses]
