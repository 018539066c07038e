"""The sites that each sum of a course must have under `require = "all-sites"`, with a server or among peers."""

from collections.abc import Collection
from dataclasses import dataclass

from p2pfl.link.base import HasAllowList
from p2pfl.node.node import Node
from p2pfl.sums.known_hosts import KnownHosts
from p2pfl.sums.thresholds import Resilience

__all__ = ["AllSites", "allowed_nodes"]


def allowed_nodes(node: Node, gone: tuple[str, ...]) -> frozenset[str]:
    """This node, and those on its user's allow list that are not declared gone."""
    allowed = node.transport.allowed_ids() if isinstance(node.transport, HasAllowList) else None
    return frozenset({node.id, *(each for each in allowed or () if not each.startswith(gone))})


@dataclass(frozen=True, slots=True)
class AllSites(KnownHosts):
    """In a simulated or launched run, one user has started all nodes. Then `ids` is empty, and only `count` matters."""

    def among(self, members: Collection[str]) -> int:
        return len(self.ids.intersection(members) if self.ids else set(members))

    def are_exactly(self, members: Collection[str]) -> bool:
        return self.among(members) == len(members) == self.count

    def threshold(self, members: Collection[str], resilience: Resilience) -> int:
        """The usual plan holds, since there is only one list."""
        return 0
