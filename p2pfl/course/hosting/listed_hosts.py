"""Decides whether a host with the course file and --peers founds a run or joins one.

If the peers include the host itself, all hosts may have the same command. They then vote for a founder.
"""

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any

from p2pfl.consensus.closed_ports import ClosedPorts
from p2pfl.consensus.founding import SETTLE_SECONDS, Founding
from p2pfl.course.config import Config, to_mapping
from p2pfl.course.hosting.joining.driver import Joiner
from p2pfl.course.hosting.joining.listed_seats import host_list
from p2pfl.course.hosting.joining.offers import stored_text
from p2pfl.course.hosting.joining.resume import StoredRun
from p2pfl.course.hosting.joining.steps import Offered
from p2pfl.course.hosting.voters.stored_runs import has_rounds
from p2pfl.course.identity import agreed_settings
from p2pfl.course.runs.run_folder import reported_runs
from p2pfl.errors import ConfigError, RunReplaced, UserError, require
from p2pfl.host.own_port import listen_as_listed
from p2pfl.journal.disk import Folder
from p2pfl.journal.owned import make_owned_folder
from p2pfl.text import shell_word

__all__ = ["STILL_RUNNING", "ListedHosts"]

STILL_RUNNING = (
    "other hosts are still in a run that this node has begun; resume it with its run folder and without --fresh, or "
    "stop all hosts and start them with --fresh"
)


class ListedHosts:
    """The hosts at the addresses of --peers, as seen by a node that has the course."""

    def __init__(self, joiner: Joiner, config: Config[Any], check: Callable[[], Awaitable[None]]) -> None:
        """`check`: raises UserError if this host refuses the course, whichever host founds the run."""
        self._joiner = joiner
        self._check = check
        self._config = config
        self._node = joiner.node
        self._options = joiner.options
        self._disk = Folder(joiner.options.runs)
        # A script votes before it knows which course it runs, and comes here again with that course.
        self._founding = next((role for role in self._node.roles if isinstance(role, Founding)), None)
        self._hosts = host_list(self._node, self._options)
        self._has_sought_port = False

    async def listen(self) -> None:
        """Listen at this host's address in the list, unless the user has decided otherwise. Raises ConfigError."""
        node = self._node
        addresses = self._hosts.addresses
        if self._has_sought_port or len(addresses) < 2 or node.addresses or self._options.dial_only:
            return
        self._has_sought_port = True
        if failure := await listen_as_listed(node, addresses, self._config.shape.seats):
            self._joiner.policy.warn(f"the other hosts cannot reach this one at its address in --peers: {failure}")
        node.dialler.hurry()

    async def offer(self, left: StoredRun | None) -> Offered | None:
        """Wait until a peer offers the course; None if this node is to be the hub. `left`: its unfinished run.

        Raises UserError, CourseError and JournalError.
        """
        await self.listen()
        watching = asyncio.create_task(ClosedPorts(self._hosts, self._id_command()).watch())
        try:
            return await self._offer(left)
        finally:
            watching.cancel()
            await asyncio.wait([watching])

    def _id_command(self) -> str:
        identity = self._options.identity
        return f"run `p2pfl id {shell_word(identity)}`" if identity else "run `p2pfl id`"

    async def _offer(self, left: StoredRun | None) -> Offered | None:
        hosts = self._hosts
        if not (hosts.addresses and (self._node.addresses or hosts.ids)):  # without a port, only an id can list it
            return await self._joiner.offer(left, chosen=True)
        if left is not None:
            return await self._resume(left)
        founding = self._founding or await self._enter_vote()
        if founding.has_won:
            return None
        return await (self._new_offer() if founding.has_retired else self._vote(founding))

    async def forget_vote(self) -> None:
        """Call this once the node has a run folder. That keeps it from voting, until the run is over."""
        if self._options.runs.is_dir():
            await self._disk.delete(Founding.file_name(self._hosts))

    async def outvoted(self) -> RunReplaced | None:
        """Wait until most listed hosts are in another run. They may have finished this one while this node was away.

        A voter with committed rounds stays in its run, and gets the result from them.
        """
        while True:
            own, theirs = self._node.members.own.run, self._hosts.run_of_majority
            if own and theirs and own != theirs and self._hosts.is_listed:
                return None if self._has_voted() else RunReplaced("most of the listed hosts have begun another run")
            await self._node.change()

    def _has_voted(self) -> bool:
        kept = self._joiner.kept
        is_elected = self._config.shape.settings.is_elected
        return is_elected and kept is not None and has_rounds(StoredRun(kept.folder.path, kept.mark))

    async def _resume(self, left: StoredRun) -> Offered | None:
        hosts = self._hosts

        def is_wanted(run: str) -> bool:
            return not hosts.is_listed or run in (left.mark.run, hosts.run_of_majority)

        if self._has_founded(left):
            with suppress(TimeoutError):
                async with asyncio.timeout(SETTLE_SECONDS):
                    while not hosts.run_of_majority:
                        await self._node.change()
            if hosts.run_of_majority in ("", left.mark.run):
                return None
        return await self._joiner.offer(left, chosen=True, is_wanted=is_wanted)

    def _has_founded(self, left: StoredRun) -> bool:
        """Whether this node has begun a run as one of a list."""
        course = stored_text(left.journal)
        is_hub = left.mark.is_first if course is None else course.hub == self._node.id
        return is_hub and bool(left.mark.peers)

    async def _enter_vote(self) -> Founding:
        options = self._options
        try:
            make_owned_folder(options.runs)
        except OSError as error:
            raise ConfigError(f"--runs: {options.runs} cannot be written ({error}); name another folder") from error
        if options.fresh:
            await self.forget_vote()
        priority = {0: 0, None: 1}.get(options.seat, 2)  # the host that will have seat 0 is preferred
        self._founding = Founding(self._hosts, agreed_settings(to_mapping(self._config)), self._disk, priority)
        self._node.add(self._founding)
        return self._founding

    async def _vote(self, founding: Founding) -> Offered | None:
        """Vote, until this node has won or is offered a run. That may also be the run of a hub that does not vote."""
        winning = asyncio.create_task(self._win(founding))
        offering = asyncio.create_task(self._new_offer())
        try:
            await asyncio.wait((winning, offering), return_when=asyncio.FIRST_COMPLETED)
        finally:
            winning.cancel()
            offering.cancel()
            await asyncio.wait((winning, offering))
        errors = [error for task in (offering, winning) if not task.cancelled() and (error := task.exception())]
        if founding.has_won:
            return None
        if errors:
            raise errors[0]
        founding.retire()
        return offering.result()

    async def _win(self, founding: Founding) -> None:
        """Check the course, and then vote. If only the founder refused it, the others would wait for ever."""
        if len(self._hosts.addresses) > 1:
            await founding.until_listed()
            try:
                await self._check()
            except UserError:
                # A hub that has begun its run must hear of the refusal.
                await asyncio.sleep(SETTLE_SECONDS)
                while self._hosts.run_of_majority:  # its offer is on the way, and joining has its own checks
                    await self._node.change()
                raise
        await founding.win()

    async def _new_offer(self) -> Offered:
        """Wait for the offer of a run that this node has no unfinished folder of."""
        node, hosts = self._node, self._hosts
        if len(hosts.addresses) == 1:
            return await self._joiner.offer(None, chosen=True)
        finished = await asyncio.to_thread(reported_runs, self._options.runs, node.id)  # slower hosts still offer them
        with suppress(TimeoutError):
            async with asyncio.timeout(SETTLE_SECONDS):
                await self._peer_in_run(finished)
        if hosts.is_listed:
            await self._peer_in_run(finished)
        offered = await self._joiner.offer(None, chosen=True, is_wanted=lambda run: run not in finished)
        needs_its_hub = offered.before is None and not offered.course.terms.is_hubless
        may_return = offered.course.terms.settings.is_elected and not self._options.fresh  # see LostRun
        require(may_return or not (needs_its_hub and offered.course.hub == node.id), STILL_RUNNING)
        return offered

    async def _peer_in_run(self, finished: set[str]) -> None:
        """Wait until a linked peer takes part in a run that this node has not finished. Before that, none can offer."""
        node = self._node
        while True:
            members = (node.members.get(peer.id) for peer in node.peers)
            if any(member is not None and member.run and member.run not in finished for member in members):
                return
            await node.change()
