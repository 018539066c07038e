"""The seats that follow from one list of peers: its first host has seat 0, the next seat 1, and so on."""

import asyncio
from contextlib import suppress

from p2pfl.consensus.founding import SETTLE_SECONDS, Founding
from p2pfl.consensus.host_list import HostList
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.shape import CourseShape
from p2pfl.node.credentials.invitation import network_secret
from p2pfl.node.node import Node

__all__ = ["ListedSeats", "host_list", "users_host_list"]


def host_list(node: Node, options: ProcessOptions) -> HostList:
    """The hosts of --peers, without relays. A node that has voted may know more of them than its links show."""
    for role in node.roles:
        if isinstance(role, Founding):
            return role.hosts
    return HostList(node, (address for address in options.peers if address not in options.relays))


def users_host_list(node: Node, options: ProcessOptions) -> HostList:
    """`host_list`, but empty if it is that of an invitation, whose addresses may all belong to the inviter."""
    invitation = network_secret(options.network_key)[1]
    is_invitations = invitation is not None and set(options.peers) <= set(invitation.addresses)
    return HostList(node, ()) if is_invitations else host_list(node, options)


class ListedSeats:
    """The list of this node, as the seats of a course. An open course has no fixed seats, so it decides none there."""

    def __init__(self, node: Node, options: ProcessOptions, shape: CourseShape) -> None:
        self._hosts = host_list(node, options)
        self._name = options.name
        self._shape = shape

    @property
    def count(self) -> int:
        """The number of seats that the list decides; 0 if it lacks this node, or has more hosts than seats."""
        if self._hosts.position is None or self._shape.is_open or self._hosts.size > self._shape.seats:
            return 0
        return self._hosts.size

    @property
    def own(self) -> int | None:
        """The seat of this node; None if the list decides none."""
        hosts = self._hosts
        if not self.count:
            return None
        in_order = dict.fromkeys(hosts.id_at(address) or address for address in hosts.addresses)
        return list(in_order).index(hosts.node.id)

    async def wanted(self) -> int | None:
        """The seat to ask for, once this node has had time to dial itself. A topology file comes before the list."""
        hosts, node = self._hosts, self._hosts.node
        if len(hosts.addresses) < 2 or not node.addresses or self._shape.is_open or self._is_named_in_file():
            return None
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_SECONDS):
                while hosts.position is None and not all(map(hosts.id_at, hosts.addresses)):
                    await node.change()
        return self.own

    def _is_named_in_file(self) -> bool:
        from p2pfl.topology.file import loads  # noqa: PLC0415 - most clients need no topologies

        text = self._shape.topology_text
        return bool(text) and any(member.name == self._name for member in loads(text).members)
