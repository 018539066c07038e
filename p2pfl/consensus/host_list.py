"""The list of addresses that all hosts of a group are given, and the identities that have answered there."""

import asyncio
from collections import Counter
from collections.abc import Iterable

from p2pfl.link.base import HasAllowList
from p2pfl.node.naming import short_address
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer

__all__ = ["HostList"]

_FEW_HOSTS = 8  # up to so many, a look at all is cheap, and a rest would only delay the start
_REST_SECONDS = 0.002  # for each further host; far more than its share of a look


class HostList:
    """Tells hosts apart by their identities, so the spelling of an address does not matter. The node must dial them."""

    def __init__(self, node: Node, addresses: Iterable[str]) -> None:
        self.node = node
        self.addresses = tuple(dict.fromkeys(addresses))
        self._found_at: set[str] = set()
        self._allowing = node.transport if isinstance(node.transport, HasAllowList) else None

    async def rest(self) -> None:
        """Let changes pile up before the next look at all hosts.

        Each host causes several changes at this node while it links and votes. With a look after each, the start of a
        group would take time in the cube of its size. The rest grows with the list, so looks take a fixed share of it.
        """
        if len(self.addresses) > _FEW_HOSTS:
            await asyncio.sleep((len(self.addresses) - _FEW_HOSTS) * _REST_SECONDS)

    def found_at(self, address: str) -> None:
        """Note that a peer has reached this node at an address. Behind some routers, a node cannot dial itself."""
        if address in self.addresses:
            self._found_at.add(address)

    def id_at(self, address: str) -> str | None:
        """The id of the host at an address; None if it has not answered yet."""
        return self.proven_id_at(address) or (self.node.id if address in self._found_at else None)

    def proven_id_at(self, address: str) -> str | None:
        """`id_at` by this node's own dialling alone, without the word of a peer."""
        dialler = self.node.dialler
        if address in dialler.answered:
            return dialler.answered[address]
        return self.node.id if address in dialler.own else None

    @property
    def position(self) -> int | None:
        """The place of this node in the list; None unless it has found itself there."""
        return next((place for place, each in enumerate(self.addresses) if self.id_at(each) == self.node.id), None)

    @property
    def ids(self) -> frozenset[str]:
        """The ids of all hosts, if the user's allow list has one for each address; otherwise empty.

        Anyone with the network key can make any number of ids. So a host must answer at a listed address to get a vote,
        and there are no more votes than addresses. An allow list of that length sets the same limit without a dial. A
        longer one does not: its spare ids could complete a majority on each side of a partition.
        """
        allowed = None if self._allowing is None else self._allowing.allowed_ids()
        if allowed is None or len(self.addresses) < 2:  # a single address only names a place to meet
            return frozenset()
        ids = allowed | {self.node.id}
        return ids if len(ids) == len(self.addresses) else frozenset()

    @property
    def is_listed(self) -> bool:
        """Whether this node is one of the hosts, by its address or by its id."""
        return self.position is not None or bool(self.ids)

    @property
    def rank(self) -> int | None:
        """`position`, unless this node may vote by its id alone, and no peer has reached it at an address yet."""
        return None if self.ids and not self._found_at else self.position

    @property
    def size(self) -> int:
        """The number of hosts. It is never too low: two addresses count as one only after one id answered at both."""
        if ids := self.ids:  # each of them votes, even if two addresses lead to one host
            return len(ids)
        return len({self.id_at(address) or address for address in self.addresses})

    @property
    def majority(self) -> int:
        """The least number of hosts that are more than half."""
        return self.size // 2 + 1

    @property
    def linked(self) -> dict[Peer, str]:
        """The other listed hosts that are linked now, each with an address."""
        addresses = {self.id_at(address): address for address in self.addresses}
        return {peer: addresses[peer.id] for peer in self.node.peers if peer.id in addresses}

    @property
    def voters(self) -> dict[Peer, str]:
        """`linked`, and the linked hosts that are known only by their `ids`. These have an empty address."""
        ids = self.ids
        return {peer: "" for peer in self.node.peers if peer.id in ids} | self.linked

    @property
    def dialling(self) -> list[str]:
        """The addresses that have never answered, if as many nodes only dial. Each is taken to stand for one."""
        node = self.node
        ids = {address: self.id_at(address) for address in self.addresses if address not in node.dialler.elsewhere}
        silent = [address for address, owner in ids.items() if owner is None]
        if self.ids and 1 + len(self.voters) == self.size:
            return silent
        places = set(map(short_address, silent))
        records = (node.members.own, *(node.members.get(peer.id) for peer in node.peers))
        announced = (each.addresses for each in records if each is not None and each.id not in ids.values())
        diallers = sum(places.issuperset(map(short_address, addresses)) for addresses in announced)
        return silent if diallers >= len(silent) and 2 * len(silent) < len(ids) else []  # most hosts must listen

    @property
    def elsewhere(self) -> list[str]:
        """The addresses of the hosts that are in a run of another name, and so keep no link with this node."""
        return [address for address in self.addresses if address in self.node.dialler.elsewhere]

    @property
    def run_of_majority(self) -> str:
        """The run in which linked peers take part that are a majority of the list; empty if there is none."""
        members = (self.node.members.get(peer.id) for peer in self.voters)
        runs = Counter(member.run for member in members if member is not None)
        return next((run for run, hosts in runs.items() if hosts >= self.majority), "")
