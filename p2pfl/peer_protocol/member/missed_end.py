"""Asks other sites for the end of this site's run, while too few of them are in it. archive.py answers.

A site whose script has ended the run is a *holder*. Its answer is used in one of two ways:

- The run is over for all. This site stores the last round and the holder's end, as if it had finished with the others.
  So one holder is enough.
- The holder has left a loop alone, or for lack of members. Its answer is then only the goodbye that this site has
  missed. Once too many have said that, the loop ends here with a warning, as it would have if this site had been there.

A site that has missed the whole run has no seat in it. It follows the run with `NO_SEAT`, and so can only read it.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial

from p2pfl.consensus.actions import NO_SEAT
from p2pfl.consensus.archive import learn_last_round, show_last_voters
from p2pfl.consensus.chain_transfer import fetch_chain
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import (
    ConfigError,
    CourseError,
    LinkError,
    P2pflError,
    RemoteProtocolError,
    RemoteUnready,
    UnknownRequest,
)
from p2pfl.node.events import Note, Trouble
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.peer_protocol.calls.commits import FOUNDER, Commits
from p2pfl.peer_protocol.member.archive import AskEnd, GroupArchive, HolderEnd, NoteEndKept
from p2pfl.peer_protocol.member.runs import GroupSeat
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.sums.masked.member import signer_of

__all__ = ["START_ANY", "EndNotTaken", "EndSearch"]

START_ANY = "if they have finished this run, start the script of any one of them again"
"""The cure for a site that is late, when all others have exited."""
_LOOK_SECONDS = 0.5  # well within the three seconds for which a script that replays a run stays in it
_ANSWER_SECONDS = 30.0  # the holder may have to read a large state, and to dial this site
_RETRY_SECONDS = 10.0  # after a failure, such as a full disk
_REFUSED_SECONDS = 30.0  # for another holder to know this site, or for a run that lives to admit it
_TELLING_SECONDS = 2.0  # a holder that does not hear the news only stays longer


@dataclass(frozen=True, slots=True)
class EndNotTaken(Trouble):
    """A holder has shown an end that this site cannot use."""

    holder: str
    reason: str

    def __str__(self) -> str:
        return f"WARNING: the end of this run cannot be taken from {self.holder}: {self.reason}"


class EndSearch:
    """The search of one site for the holders of its run."""

    def __init__(self, site: GroupSite, archive: GroupArchive) -> None:
        self.has_holder = False
        """Whether any site has shown this member an end."""
        self._site = site
        self._node = site.node
        self._guest = archive.guest
        self._key = site.run.key
        self._clock = asyncio.get_running_loop().time
        self._refuser = ""  # the name of the first holder that has refused this site
        self._asked: set[str] = set()  # ids, like the next
        self._warned_of: set[str] = set()

    # -- without a seat ----------------------------------------------------------------------------------------------

    async def hear_of_run(self) -> None:
        """Wait until a holder shows that the run exists."""

        async def is_shown(holder: Peer, end: HolderEnd | None) -> bool:
            return True

        await self._ask_holders(self._first_question, is_shown)

    async def find_run(self, check_masked: Callable[[bool, str], None]) -> GroupSeat:
        """Wait for a holder whose last round is genuine, and return a place in its run. Raises ConfigError."""
        found: list[tuple[Peer, HolderEnd]] = []

        async def is_genuine(holder: Peer, end: HolderEnd | None) -> bool:
            if end is None:
                return False
            # The id of the run is stored for good, so the signatures are checked before, and not only with the state.
            shown = await fetch_chain(partial(show_last_voters, holder, self._key), 0)
            verify = signer_of(self._node).verifies
            if VoterChain().extended(end.certificate, shown, {end.founder: FOUNDER}, 0, verify) is None:
                raise CourseError("its last round lacks the signatures of a majority")
            found.append((holder, end))
            return True

        await self._ask_holders(self._first_question, is_genuine)
        [(holder, end)] = found
        check_masked(end.is_masked, holder.label)
        return GroupSeat(end.certificate.run, NO_SEAT, end.founder)

    async def raise_if_refused(self, has_members: Callable[[], object]) -> None:
        """Raise ConfigError once nobody is going to give this site the run. `has_members`: whether any is linked."""
        while True:
            was_refused = bool(self._refuser)
            await asyncio.sleep(_REFUSED_SECONDS)
            if was_refused and not has_members():
                raise ConfigError(
                    f"run: {self._site.run} has finished at {self._refuser}, and only its sites and the hosts that "
                    "it listed in peers get its results; pass another name in run=, or ask a site for `p2pfl export`"
                )

    def _first_question(self) -> AskEnd:
        return AskEnd(self._key, gone=tuple(sorted(self._site.run.gone_hosts.given)))

    # -- as a member -------------------------------------------------------------------------------------------------

    async def follow_holders(
        self, commits: Commits, is_stranded: Callable[[], bool], take: Callable[[Peer, HolderEnd], Awaitable[None]]
    ) -> None:
        """Learn the last round of each holder while this member `is_stranded`, and then pass its end to `take`."""
        consensus = commits.consensus
        await consensus.begun()

        def question() -> AskEnd | None:
            return AskEnd(self._key, commits.run_name, commits.state.version) if is_stranded() else None

        async def learn(holder: Peer, end: HolderEnd | None) -> bool:
            if end is None:
                return False
            self.has_holder = True
            version = commits.state.version
            if end.certificate.round >= consensus.voter.rounds:
                await learn_last_round(consensus, holder, self._key)
            await commits.catch_up(self._node)
            if commits.state.version > version:
                self._node.emit(Note(f"{holder.name} has left this run, and this site has fetched its last results"))
            await take(holder, end)
            return False

        await self._ask_holders(question, learn)

    async def tell_kept(self) -> None:
        """Tell the sites that may stay for this one that it has the end of the run."""

        async def tell(peer: Peer) -> None:
            with suppress(P2pflError, TimeoutError):
                async with asyncio.timeout(_TELLING_SECONDS):
                    await peer.ask(NoteEndKept(self._key))

        async with asyncio.TaskGroup() as group:
            for peer in self._candidates():
                if peer.seat is None or peer.id in self._asked:
                    group.create_task(tell(peer))

    # -- asking ------------------------------------------------------------------------------------------------------

    def _candidates(self) -> Iterable[Peer]:
        """The linked sites that may be holders: those in other runs, and those that were started in this one again."""
        records = {peer: self._node.members.get(peer.id) for peer in self._node.peers}
        in_runs = [peer for peer, record in records.items() if record is not None and record.run]
        return [*in_runs, *(() if self._guest is None else self._guest.peers)]

    async def _ask_holders(
        self, question: Callable[[], AskEnd | None], take: Callable[[Peer, HolderEnd | None], Awaitable[bool]]
    ) -> None:
        """Ask each candidate once over each link, while there is a question. Returns once `take` says so.

        `take` gets a holder with its end, or with None if it has refused this site.
        """
        due_at: dict[object, float] = {}  # by link
        while True:
            await asyncio.sleep(_LOOK_SECONDS)
            looked = self._node.changes
            if question() is None:
                due_at = {}
            else:
                self._dial_hosting_nodes()
                due_at = {peer.active: due_at.get(peer.active, 0.0) for peer in self._candidates()}
            for peer in self._candidates() if due_at else ():
                link = peer.active
                if due_at.get(link, math.inf) > self._clock() or (request := question()) is None:
                    continue
                try:
                    if await self._ask(peer, request, take):
                        return
                    due_at[link] = math.inf
                except (P2pflError, TimeoutError) as error:
                    self._warn(peer, error)
                    due_at[link] = self._clock() + _RETRY_SECONDS
            # `Node.linked_to` ends this wait, also at the guest, and so does the loss of a member or of a majority.
            await change_by(self._node, looked, min(due_at.values(), default=math.inf))

    async def _ask(
        self, peer: Peer, request: AskEnd, take: Callable[[Peer, HolderEnd | None], Awaitable[bool]]
    ) -> bool:
        self._asked.add(peer.id)
        async with asyncio.timeout(_ANSWER_SECONDS):
            shown = await peer.ask(request)
        if shown.is_refused:
            self._refuser = self._refuser or peer.name
        elif shown.end is None:
            return False
        return await take(peer, shown.end)

    def _dial_hosting_nodes(self) -> None:
        """Dial the archives of the linked users' nodes whose groups are all in named runs.

        The run without a name links to such a node itself, so that link cannot go to the archive guests.
        """
        guest = self._guest
        for peer in self._node.peers:
            address = self._node.dialler.listed_address(peer.id)
            is_hosting = self._node.runs.only_hosts_others(peer.connection().link, self._site.run.tag)
            if guest is not None and address and is_hosting and not guest.peer(peer.id).connected:
                guest.spawn(guest.dialler.identify(address))

    def _warn(self, holder: Peer, error: Exception) -> None:
        """A broken link passes by itself, and so does a node that is starting. One without a group knows no ends."""
        is_link_broken = isinstance(error, LinkError) and not isinstance(error, RemoteProtocolError)
        if is_link_broken or isinstance(error, TimeoutError | RemoteUnready | UnknownRequest):
            return
        if holder.id not in self._warned_of:
            self._warned_of.add(holder.id)
            self._node.emit(EndNotTaken(holder.name, str(error)))
