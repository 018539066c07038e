"""Members of a masked sum sign the state that they have derived from it, before the leader proposes that state.

Only they know the sum from before its masks came off. Any other voter relies on their signatures, and so does one that
has restarted. The signatures are part of the certificate, so a proposal that may be decided can always be checked.

The masks come off once more than two thirds of the members have revealed. The leader could then give a forged total to
the others. So a third of the members sign besides the leader: at least one of them has held the true sum.
"""

import asyncio
import math
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import NamedTuple

import msgspec

from p2pfl.consensus.driver import ConsensusDriver, Deposed
from p2pfl.consensus.objections import LeaderRefused
from p2pfl.errors import AggregationAborted
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.relinking import RelinkedReplies, relink_due
from p2pfl.sums.masked.member import signer_of
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Testify", "Testimony", "TooFewWitnesses", "Witnessed", "collect_witnesses"]

_WAIT_SECONDS = 30.0  # for members that hang, besides the time for the bytes; a lost one has only a moment to return
_SLOWEST = 1 << 20  # assumed lowest rate at which a member derives a state, in bytes per second


class TooFewWitnesses(AggregationAborted):
    """So many members of a sum were lost after they had revealed it, that voters could not check its result."""


class Witnessed(Message, reveals=Reveals.NOTHING):
    """The answer to Testify: the signature of a `Testimony`; empty if the state does not follow from the sum."""

    signature: str


class Testify(Request[Witnessed], reveals=Reveals.DIGESTS, task="check the result of the sum"):
    """Asks a member whether the state with this hash follows from the sum that it holds."""

    round: int
    state: str


class Testimony(NamedTuple):
    """That the state with the hash `state` follows from that with `base`, and from a masked sum of these members."""

    run: str
    round: int
    base: str
    state: str
    members: Collection[str]

    @property
    def statement(self) -> bytes:
        """The signed bytes. No certificate names the state before round 0, so that is left out."""
        base = self.base if self.round else ""
        return b"p2pfl witness v1\0" + msgspec.json.encode(
            [self.run, self.round, base, self.state, sorted(self.members)]
        )

    @property
    def needed(self) -> int:
        """The number of signatures, with the leader's."""
        return 1 + max(1, math.ceil(len(self.members) / 3))

    def is_signed(self, node: Node, signatures: dict[str, str], is_member: Callable[[str], bool]) -> bool:
        """Whether enough members of the group have signed it."""
        statement = self.statement
        verifies = signer_of(node).verifies
        signers = [peer for peer, each in signatures.items() if is_member(peer) and verifies(peer, statement, each)]
        return len(signers) >= self.needed


async def collect_witnesses(
    node: Node, consensus: ConsensusDriver, testimony: Testimony, nbytes: int
) -> dict[str, str]:
    """The signatures for a state of so many bytes that this leader has offered, by id.

    Raises TooFewWitnesses. If they are too few and a member has refused, the leader gives way and raises Deposed.
    """
    signer = signer_of(node)
    statement = testimony.statement
    signatures = {node.id: signer.sign(statement)}
    refusing = []
    request = Testify(testimony.round, testimony.state)
    with suppress(TimeoutError):
        async with asyncio.timeout(_WAIT_SECONDS + nbytes / _SLOWEST):
            async with RelinkedReplies(node, dict.fromkeys(_reachable(node, consensus, testimony), request)) as replies:
                async for peer, reply in replies:
                    if reply.signature and signer.verifies(peer.id, statement, reply.signature):
                        signatures[peer.id] = reply.signature
                    elif peer.seat is not None:
                        refusing.append(peer.seat)
                    if len(signatures) == testimony.needed:
                        return signatures
    if not refusing:
        raise TooFewWitnesses("too few sites of the sum are left to check its result")
    node.emit(LeaderRefused(testimony.round + 1, tuple(sorted(refusing))))
    consensus.resign()
    raise Deposed(f"the sites of the sum get another result for round {testimony.round}")


def _reachable(node: Node, consensus: ConsensusDriver, testimony: Testimony) -> list[Peer]:
    """The sum's other members that are linked, or whose links have just broken. A break must not cost the whole sum."""
    linked = set(consensus.members())
    now = asyncio.get_running_loop().time()
    others = [node.peer(member) for member in testimony.members if member != node.id]
    return [peer for peer in others if peer in linked or relink_due(peer) > now]
