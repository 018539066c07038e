"""The leader's view of the members that download the group's state."""

from p2pfl.errors import RequestOutdated
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.node.waits.lateness import LEAST_SECONDS
from p2pfl.peer_protocol.calls.commits import Commits
from p2pfl.peer_protocol.calls.step_members import StepMembers

__all__ = ["StateDownloads"]


class StateDownloads:
    """A member that returns downloads the state while the others go on.

    If they have a newer state by the time it is done, it is *outrun*, and might never catch up. So they wait for its
    next download, and this class sees to it that one is enough.
    """

    def __init__(self, commits: Commits, members: StepMembers) -> None:
        self._commits = commits
        self._members = members
        self._first: dict[str, str] = {}  # by id: the first state that it has asked for since it was up to date
        self._outrun: set[str] = set()

    def is_downloading(self, member: Peer) -> bool:
        return member.id in self._first

    def is_outrun(self, member: Peer) -> bool:
        return member.id in self._outrun

    def forget(self, member: Peer) -> None:
        """Record that a member has the latest state, or has gone."""
        self._first.pop(member.id, None)
        self._outrun.discard(member.id)

    async def begin(self, member: Peer, digest: str) -> None:
        """Record that a member asks for a state. Raises RequestOutdated if the others would wait for that in vain."""
        consensus = self._commits.consensus
        report = self._members.reports.get(member.id)
        if not consensus.leads or self._first.setdefault(member.id, digest) == digest:
            return
        if report is None or report.status.phase in ("away", "leaving"):
            return
        self._outrun.add(member.id)
        # `StepMembers.attempt` ends this wait. It has a limit, since that commit may come to need this member's vote.
        await wait_while(member.node, lambda: self._members.is_busy_without(member), LEAST_SECONDS)
        if self._commits.is_superseded(digest):
            raise RequestOutdated("the group has a newer state")
