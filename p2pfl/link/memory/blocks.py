"""The directions in which a simulated network holds packets back."""

__all__ = ["BlockedPaths"]


class BlockedPaths(dict[str, list[frozenset[str]]]):
    """The blocked destinations of each source, with one set for each reason. Empty if nothing is blocked.

    The sources of one reason share their set, so a partition of thousands of nodes takes little memory.
    """

    def holds(self, source: str, destination: str) -> bool:
        """Whether packets in this direction are held back."""
        return source in self and any(destination in blocked for blocked in self[source])

    def block(self, sources: frozenset[str], destinations: frozenset[str]) -> None:
        """Add a reason to hold back packets from any of the sources to any of the destinations."""
        for source in sources:
            self.setdefault(source, []).append(destinations)

    def unblock(self, sources: frozenset[str], destinations: frozenset[str]) -> None:
        """Remove one reason from each of these directions that has any."""
        for source in sources:
            kept, freed = [], destinations
            for blocked in self.pop(source, ()):
                if rest := blocked - freed:
                    kept.append(rest)
                freed -= blocked
            if kept:
                self[source] = kept
