"""A member's part in a start among peers, by `rounds` or `start_from`: it compares its weights, and may give them."""

from collections.abc import Collection, Iterator, Mapping
from contextlib import contextmanager

from p2pfl.peer_protocol.calls.call import GroupCall
from p2pfl.peer_protocol.member.member import GroupMember
from p2pfl.script.backend.first_comparison import FirstComparison
from p2pfl.script.backend.first_weights import FirstTensors
from p2pfl.sums.vectors import Vector

__all__ = ["PeerStart"]


class PeerStart:
    """Holds one member's first weights until the group has its own."""

    def __init__(self, own: FirstTensors, member: GroupMember) -> None:
        self.own = own
        self.comparison = FirstComparison(member.node, member.commits.consensus.members)
        self.comparison.own = own
        self._member = member
        self._call: GroupCall | None = None

    @contextmanager
    def answering(self) -> Iterator[None]:
        """The block in which other members can compare their first weights with these."""
        self._member.node.add(self.comparison)
        try:
            yield
        finally:
            self._member.node.remove(self.comparison)
            if self._call is not None:  # the call and its check refer to each other, and would keep a whole model
                self._call.check = None

    def guard(self, call: GroupCall, buffers: Collection[int], means: Mapping[int, Vector]) -> None:
        """Make the call compare the weights when the leader asks for them.

        `buffers`: those that may differ. `means`: the bytes of those that begin as their mean.
        """
        own = self.own
        numbers = [*own.parameters, *buffers] if self._member.commits.is_masked else own.may_have_data(buffers)

        async def check(_: Collection[int]) -> None:
            found = await self.comparison.compare(numbers)
            if not found.is_answered:  # all others have left, and the next call says so
                found = found._replace(unequal=frozenset(own.filled(found.unequal)))
            fresh = await own.replacements(found, self._member.node)
            own.check_buffers(found.unequal)
            call.offer(own.with_leaves({**means, **fresh}))

        call.check = check
        self._call = call
