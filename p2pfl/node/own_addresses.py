"""Learns at which addresses peers reach a node that listens on all interfaces."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence

from p2pfl.link.address import Address
from p2pfl.link.base import Link
from p2pfl.link.tcp.endpoints import endpoints_of
from p2pfl.node.services import Services

__all__ = ["OwnAddresses"]

_MAX_LEARNED = 3  # each address that does not work costs a dialling peer some time


class OwnAddresses:
    """Adds the addresses that links show to the `given` ones. `wildcards`: the ports on all interfaces."""

    def __init__(self, node: Services, given: tuple[str, ...], wildcards: Sequence[Address]) -> None:
        self._node = node
        self._given = given
        self._wildcards = wildcards

    def learn(self, link: Link) -> None:
        """Update the record if a new link shows another address. Those that no link shows any more are dropped."""
        node = self._node
        if set(self._shown(link)) <= set(node.addresses):
            return
        votes = Counter(address for peer in node.peers for address in self._shown(peer.connection().link))
        learned = tuple(address for address, _ in votes.most_common(_MAX_LEARNED))
        tls = any(bound.tls for bound in self._wildcards)  # certificates usually have the name
        addresses = self._given + learned if tls else learned + self._given
        if set(addresses) != set(node.addresses):
            node.members.move(addresses)

    def _shown(self, link: Link) -> list[str]:
        ends = endpoints_of(link)
        found = [] if ends is None else [address for bound in self._wildcards for address in ends.leading_to(bound)]
        return [address for address in found if address not in self._given]
