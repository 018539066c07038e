"""The faults that the checksums of slices find."""

from dataclasses import dataclass

from p2pfl.node.events import Trouble

__all__ = ["SliceWrong", "UpdateDamaged"]


@dataclass(frozen=True, slots=True)
class SliceWrong(Trouble):
    """A peer's slice of a sum does not match its senders' checksums. That peer may be this node."""

    seat: int
    peer: str

    def __str__(self) -> str:
        return (
            f"WARNING: {self.peer} has added its slice of a sum wrongly, so other peers add it for now; test the "
            "memory of that host"
        )


@dataclass(frozen=True, slots=True)
class UpdateDamaged(Trouble):
    """This node's update has changed after it was made, and is not given to the peers that add."""

    def __str__(self) -> str:
        return "WARNING: this node's update has changed in memory, so a sum goes on without it; test this host's memory"
