"""The stay of a program in a group: from the opening of its site, over its admission, until it has left."""

from p2pfl.bounds import ENDLESS
from p2pfl.errors import InvalidTree, UserError
from p2pfl.host.interruption import interrupted_by
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import wait_while
from p2pfl.peer_protocol.member.entering import become_member
from p2pfl.peer_protocol.member.indexes import OwnIndex
from p2pfl.peer_protocol.member.member import GroupMember
from p2pfl.peer_protocol.member.site import GroupSite, open_site
from p2pfl.script.backend.settings import LoopSettings, checked_bits
from p2pfl.script.loop.stay import ProcessEntry
from p2pfl.script.peer_backend.opening import PeerOpener
from p2pfl.script.peer_backend.program import Program

__all__ = ["GroupEntry"]

_INDEX_SECONDS = 5.0  # an index takes a few round trips, unless the group has just lost its majority


class GroupEntry(ProcessEntry[Program]):
    """The stay among peers."""

    site: GroupSite
    """Once it is open."""

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def member(self) -> GroupMember | None:
        return None if self.program is None else self.program.member

    @property
    def node(self) -> Node:
        return self.site.node

    @property
    def index(self) -> int:
        return self._own.index

    @property
    def size(self) -> int:
        return self._own.size

    @property
    def members(self) -> tuple[str, ...]:
        return () if self.member is None else self.member.ids

    @property
    def neighbours(self) -> list[Peer]:
        return [self.node.peer(each) for each in self.members if each != self.node.id]

    @property
    def leader(self) -> str | None:
        lead = None if self.member is None else self.member.commits.consensus.leadership
        record = None if lead is None else self.node.members.at(lead.seat)
        return None if record is None else record.id

    def invitation(self) -> str:
        if (network := self.site.network) is None:
            raise UserError("a group on a node of your own does not know its key; give the others its address")
        if self.member is None:
            raise UserError("only a member can invite; call `group.ready()` first")
        hosts = self.member.hosts
        return network.invitation_to(self.node.id, None if hosts.position is None else hosts.addresses[hosts.position])

    # -- calls -------------------------------------------------------------------------------------------------------

    @property
    def needs_weights(self) -> bool:
        return self._options.masked or self._options.is_trial_of_masked_run

    def checked_bits(self, bits: int) -> int:
        return checked_bits(bits, self._options)

    async def _new_opener(self, settings: LoopSettings) -> PeerOpener:
        return PeerOpener(await self.admitted(), settings, self._starts)

    # -- life --------------------------------------------------------------------------------------------------------

    async def _open_site(self) -> None:
        self.site = await self._stack.enter_async_context(open_site(self._options))
        self._own = OwnIndex(self.site)

    async def _be_admitted(self) -> Program:
        site = self.site
        async with interrupted_by(site.trouble):
            member = await self._stack.enter_async_context(
                become_member(site, self._own, is_masked=self._options.masked)
            )
            if self._options.roles:
                await self._meet_neighbours(member)
        site.is_member = True
        self.program = Program(member)
        self._stack.callback(self.program.recorder.close)
        self.program.stop.open()
        self._stack.callback(self.program.stop.close)
        member.node.add(self.program.best)
        self._stack.callback(member.node.remove, self.program.best)
        member.start(self.program.stop.raise_once_stopped())
        await self._compare_start(member.node.members.own.run, site.run.home, site.gate)
        await self.program.noise.adopt(self._options.noise)
        self._track(site.run.home)
        return self.program

    async def _meet_neighbours(self, member: GroupMember) -> None:
        """Wait for the listed hosts as long as the first step would, since the program may write to them at once."""
        await member.until(lambda: not member.caller.steps.awaited_hosts())
        # The commit that gives a newcomer its index ends this wait.
        await wait_while(self.node, lambda: None in map(self.node.members.index_of, member.ids), _INDEX_SECONDS)

    @property
    def _is_run_finished(self) -> bool:
        assert self.member is not None, "it has left"
        ending = self.member.script.ending
        if ending is None:  # a program that has only sent messages of its own has no results to return
            return self.last is not None
        if self.member.script.count == ENDLESS:  # a service that is stopped may leave its loop by `break`
            return ending == "finish"
        return ending in ("count", "finish", "break")

    @property
    def _has_left_before(self) -> bool:
        return self.member is not None and self.member.has_finished

    async def _leave(self, program: Program, error: type[BaseException] | None) -> None:
        await program.await_background()  # the end of its loop has cancelled it
        if error is None or issubclass(error, Exception):
            await program.member.finish_founding()
        if error is InvalidTree:
            await program.outlast_restart()
        if error is None and self._options.job is not None:
            await program.member.stay_for(self._options.job.await_others, program.ended_loops)
        if error is None:
            await program.member.take_leave(program.ended_loops)
