"""`Group`: equal peers that average and add in secret, and go on when one of them dies."""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable, Coroutine, Sequence
from contextlib import AsyncExitStack
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from p2pfl.errors import ConfigError, InvalidTree, JournalError, P2pflError, UserError, require
from p2pfl.group.admission import Admitter
from p2pfl.group.agreement.ending import tell_end
from p2pfl.group.agreement.founding import SETTLE_SECONDS
from p2pfl.group.agreement.host_list import HostList
from p2pfl.group.calls.call import GroupCall
from p2pfl.group.calls.caller import GroupCaller
from p2pfl.group.calls.commits import Commits
from p2pfl.group.calls.results import StepResult
from p2pfl.group.calls.step_maker import FEWEST_MASKED
from p2pfl.group.calls.step_messages import Operation
from p2pfl.group.site import GroupOptions, GroupSite, open_site
from p2pfl.group.spread_sums import SpreadSumMember
from p2pfl.journal.journal import Journal
from p2pfl.node.deadlines import wait_while
from p2pfl.node.node import Node, address_tuple
from p2pfl.offload import offload
from p2pfl.privacy.policy import Policy
from p2pfl.sums.trees.encoding import TreeAddend, check_values
from p2pfl.sums.trees.flat import FlatTree
from p2pfl.wire.memory import release_idle

__all__ = ["Group"]

log = logging.getLogger(__name__)

TreeT = TypeVar("TreeT")
_LEAST_WEIGHT = 1e-12
_GATHERING_SECONDS = 30.0  # for the listed hosts that have not started yet, before the first result
_LEAVING_SECONDS = 5.0
_IDLE_SECONDS = 1.0  # a call that follows sooner reuses the last one's buffers; otherwise the training needs the room


class Group:
    """One member of a group. Every host runs the same program:

        async with Group(peers=HOSTS, listen=":7700", network_key="network.key", folder="state") as group:
            model.load_state_dict(await group.start_from(model.state_dict()))
            while group.step < 100:
                await asyncio.to_thread(train, model)
                model.load_state_dict(await group.average(model.state_dict(), weight=len(data)))

    A *tree* is a tensor, an array, a number, or dicts, lists and tuples of them. A result has the structure, types and
    devices of the caller's tree, and all members that get it get the same bytes.

    Calls wait as long as it takes; give them a deadline with `asyncio.timeout`. A cancelled call leaves the group
    usable. A call copies its tree when it begins, so it may run as a task beside the training.
    """

    def __init__(  # noqa: PLR0913 - options, each given by its name
        self,
        node: Node | None = None,
        *,
        peers: str | Sequence[str] = (),
        listen: str | Sequence[str] = (),
        network_key: str | Path | None = None,
        relays: str | Sequence[str] = (),
        folder: str | Path | None = None,
        masked: bool = True,
        policy: Policy | str | Path | None = None,
    ) -> None:
        """`peers`: the addresses of all hosts, with this one's. A majority of them founds the group. A later member
        needs only one address, or an invitation.

        `listen`: this host's address, or a port such as ":7700". That is opened on all interfaces, unless all of
        `peers` are on this host. `network_key`: the file that `p2pfl key` has made, or an invitation as a file or a
        text; without it, only nodes on this host are trusted. `relays`: the addresses of `p2pfl relay`. `node`: a
        running node of your own in place of these three.

        `folder`: keeps this member's identity, its votes, the latest results and sent.jsonl. Without it, a restarted
        process is a new member. `masked`: False lets the leader see every value, and needs no three members. `policy`:
        this site's rules, or their file; by default policy.toml, if the working folder has one.

        Nothing is opened before the context is entered. Entering waits until this node is a member.
        """
        self._options = GroupOptions(
            node=node,
            peers=address_tuple("peers", peers),
            listen=address_tuple("listen", listen),
            network_key=network_key,
            relays=address_tuple("relays", relays),
            folder=folder,
            masked=masked,
            policy=policy,
        )
        self._stack = AsyncExitStack()
        self._tasks: list[asyncio.Task[None]] = []
        self._is_entered = False
        self._is_open = False
        self._is_calling = False
        self._releasing: asyncio.TimerHandle | None = None
        self._latest: tuple[FlatTree[Any], StepResult] | None = None

    # -- calls -------------------------------------------------------------------------------------------------------

    async def start_from(self, tree: TreeT) -> TreeT:
        """The founder's tree, which travels without a mask. A member that comes later gets the latest mean.

        Raises InvalidTree if the tree differs from the others' in its names, shapes or types.
        """
        return await self._call("start_from", tree, 1.0)

    async def average(self, tree: TreeT, weight: float = 1) -> TreeT:
        """The weighted mean over the members that take part in this step. Integers are rounded.

        If this member has missed a step, its tree is not added: it gets the latest mean, and `step` jumps.

        Raises InvalidTree if the tree differs from the others', or has a number that is not finite; the others then go
        on. Raises SumLost if too many members die while the masks come off. Do not pass the same values again then: the
        difference between two sums could show one member's.
        """
        require(_LEAST_WEIGHT <= weight < math.inf, f"weight is {weight}; it must be a positive number")
        return await self._call("average", tree, float(weight))

    async def sum(self, tree: TreeT) -> TreeT:
        """The sum over the members that take part in this step. Integers are exact. See `average`."""
        return await self._call("sum", tree, 1.0)

    async def _call(self, operation: Operation, tree: TreeT, weight: float) -> TreeT:
        self._check_open()
        if self._is_calling:
            raise UserError("another call of this group is under way; await it first, or put both trees into one dict")
        self._is_calling = True
        self._keep_buffers()
        try:
            flat, call = await self._new_call(operation, tree, weight)
            with self._caller.calling(call), self.node.waiting(f"the group's result of {operation}"):
                await self._until(lambda: call.outcome is not None)
                if isinstance(call.outcome, P2pflError):
                    raise call.outcome
                assert call.outcome is not None, "the call has ended"
                leaves = await offload(flat.layout.numel, flat.separated, call.outcome.content)
                self._caller.hand_over(call, call.outcome)  # no wait follows, so a cancelled call has got nothing
        finally:
            self._is_calling = False
            self._releasing = asyncio.get_running_loop().call_later(_IDLE_SECONDS, release_idle)
        self._latest = flat, call.outcome
        return flat.assembled(leaves)

    def _keep_buffers(self) -> None:
        if self._releasing is not None:
            self._releasing.cancel()

    async def _new_call(self, operation: Operation, tree: TreeT, weight: float) -> tuple[FlatTree[TreeT], GroupCall]:
        try:
            flat = FlatTree.of(tree)  # before the first wait, after which the program may change the tree
            addend = TreeAddend(flat.content, weight)
            await offload(flat.layout.numel, check_values, flat.layout, addend)
        except InvalidTree:
            self._caller.is_absent = True
            self.node.notify_change()
            raise
        return flat.without_content(), GroupCall(operation, flat.layout, addend)

    # -- what a member knows -----------------------------------------------------------------------------------------

    @property
    def node(self) -> Node:
        """This member's node. Its `id` stands for it in `members`, and its `events` tell what the group does."""
        self._check_entered()
        return self._site.node

    @property
    def step(self) -> int:
        """The number of sums and means that the group had committed when this member's last call ended."""
        self._check_entered()
        return self._caller.step

    @property
    def members(self) -> tuple[str, ...]:
        """The ids of this member and of those that are linked with it, in the order in which they were admitted."""
        linked = {self.node.id, *(peer.id for peer in self._commits.consensus.members())}
        seats = self._commits.consensus.seats
        return tuple(sorted(linked.intersection(seats), key=seats.__getitem__))

    @property
    def leader(self) -> str | None:
        """The id of the member that coordinates the steps; None during an election."""
        members = self.node.members
        lead = self._commits.consensus.leadership
        record = None if lead is None else members.at(lead.seat)
        return None if record is None else record.id

    @property
    def is_leader(self) -> bool:
        """Whether this member coordinates the steps."""
        return self.leader == self.node.id

    @property
    def contributors(self) -> tuple[str, ...]:
        """The ids of the members whose values are in `latest`."""
        holders = self.node.members.reserved
        return () if self._latest is None else tuple(holders[seat] for seat in self._latest[1].seats if seat in holders)

    @property
    def latest(self) -> Any:
        """A new copy of the result of this member's last call; None before the first."""
        return None if self._latest is None else self._latest[0].rebuilt(self._latest[1].content)

    def invitation(self) -> str:
        """A line with which another host joins, as its `network_key`. It holds the key, so send it in a safe way."""
        self._check_open()
        if (network := self._site.network) is None:
            raise UserError("a group on a node of your own does not know its key; give the others its address")
        position = self._hosts.position
        return network.invitation_to(self.node.id, None if position is None else self._hosts.addresses[position])

    # -- life --------------------------------------------------------------------------------------------------------

    async def __aenter__(self) -> Self:
        if self._is_entered:
            raise UserError("a group can be entered only once; create a new Group for each start")
        self._is_entered = True
        try:
            self._site = await self._stack.enter_async_context(open_site(self._options))
            await self._become_member(self._site)
        except BaseException:
            self._is_entered = False
            await self._stack.aclose()
            raise
        self._site.is_member = True
        self._is_open = True
        return self

    async def _become_member(self, site: GroupSite) -> None:
        node = site.node
        is_masked = self._options.masked
        if is_masked and len(site.hosts) == FEWEST_MASKED - 1:
            raise ConfigError(
                "peers has two hosts, and each could subtract its own value from a masked sum; list a third one, or "
                "pass masked=False. A later member can list one host"
            )
        self._hosts = hosts = HostList(node, site.hosts)
        admitter = Admitter(hosts, site.disk, is_masked=is_masked)
        node.add(admitter)
        run, seat, _ = await admitter.take_seat()
        journal = None if site.disk is None else Journal(site.disk, run)
        self._commits = commits = Commits(run, seat, journal)
        self._caller = caller = GroupCaller(node, commits, journal, site.minimums, is_masked=is_masked)
        site.step = lambda: commits.state.step + 1
        node.add(commits, commits.consensus, commits.replica, commits.slicer, caller, caller.steps)
        node.add(commits.consensus.spreader, SpreadSumMember(commits.consensus.spreader, caller))
        await node.members.announce(seat=seat, run=run)
        self._stack.push_async_callback(self._stop)
        self._start(commits.consensus.run(node))
        self._start(caller.steps.lead())
        self._start(caller.report())
        self._start(self._gather(hosts))
        admitter.consensus = commits.consensus
        self._began = asyncio.get_running_loop().time()
        with node.waiting("a majority of the group, and its leader"):
            await self._hear_group()

    async def _hear_group(self) -> None:
        """Wait for a leader. A member that has finished does without one, if too few others are there to elect it."""
        node = self._site.node
        commits = self._commits
        consensus = commits.consensus

        def is_member() -> bool:
            return self._caller.is_heard and node.id in consensus.seats

        await wait_while(node, lambda: not commits.is_current, SETTLE_SECONDS)  # until its saved state is read
        if not commits.has_finished:
            await self._until(is_member)
            return
        await wait_while(node, lambda: not is_member(), SETTLE_SECONDS)
        await self._until(lambda: is_member() or (consensus.lacks_quorum and commits.has_finished))

    async def _gather(self, hosts: HostList) -> None:
        """Hold back the first result for a while, until all listed hosts are members."""
        steps = self._caller.steps
        there: set[str] = set()  # also those that have left again, as with a tree that was refused

        def missing() -> str:
            there.update(self.members)
            there.update(
                each
                for each in self._commits.consensus.seats
                if each not in there and not self.node.peer(each).connected
            )
            addresses = [address for address in hosts.addresses if hosts.id_at(address) not in there]
            is_first = self._commits.state.version == 0
            return f"the listed hosts that have not joined: {', '.join(addresses)}" if addresses and is_first else ""

        steps.holds_back = missing
        await asyncio.sleep(_GATHERING_SECONDS)
        if steps.holds_back is missing:
            steps.holds_back = None

    def _start(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        task.add_done_callback(lambda _: self._site.node.notify_change())
        self._tasks.append(task)

    async def _until(self, condition: Callable[[], bool]) -> None:
        """Wait for a condition. Raises the error of a task without which it would never hold."""
        while not condition():
            for task in self._tasks:
                if task.cancelled():
                    raise UserError("the group was left during this call; await the call within `async with`")
                if task.done():
                    task.result()
            await self._site.node.change()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._is_open = False
        async with self._stack:
            if kind is None:
                await self._take_leave()

    async def _take_leave(self) -> None:
        """Finish a step that this member leads, and wait briefly until the others have the last result."""
        node = self.node
        steps = self._caller.steps
        steps.holds_back = lambda: "the next leader"
        self._caller.is_absent = True
        node.notify_change()
        await wait_while(node, lambda: steps.maker.is_busy, _LEAVING_SECONDS)
        nbytes = sum(len(result.content) for result in self._commits.state.results.values())
        await tell_end(node, self._commits.consensus, _LEAVING_SECONDS, nbytes, self._began)
        try:
            await self._commits.note_finish()
        except JournalError as error:
            log.warning("the next start needs a majority of the group to give the last result: %s", error)

    async def _stop(self) -> None:
        self._commits.consensus.adjourn()
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        for task in self._tasks:
            if not task.cancelled():
                task.exception()  # a call has raised it, or the node has stopped
        if self._options.node is not None:  # it stays linked, so the others must see that it has no seat among them
            await self._site.node.members.announce(run=f"left-{self._commits.run_name}")

    def _check_entered(self) -> None:
        if not self._is_entered:
            raise UserError("the group has not been entered; use it within `async with Group(...) as group:`")

    def _check_open(self) -> None:
        self._check_entered()
        if not self._is_open:
            raise UserError("the group has been left; call it within `async with Group(...) as group:`")

    def __repr__(self) -> str:
        return (
            f"<Group of {len(self.members)} members at step {self.step}>" if self._is_open else "<Group, not entered>"
        )
