"""Gets a node its seat in a group: the one that it has stored, the founder's, or a new one from the leader."""

import asyncio
from collections.abc import Coroutine, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any

from p2pfl.consensus.closed_ports import ClosedPorts
from p2pfl.consensus.driver import ConsensusDriver, Deposed
from p2pfl.consensus.founding import SETTLE_SECONDS, Founding
from p2pfl.consensus.host_list import HostList
from p2pfl.consensus.voter_chain import chained_name
from p2pfl.errors import ConfigError, LinkError, P2pflError, RemoteError
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by
from p2pfl.peer_protocol.calls.commits import FOUNDER
from p2pfl.peer_protocol.member.missed_end import START_ANY, EndSearch
from p2pfl.peer_protocol.member.runs import GroupSeat, KeptRun
from p2pfl.text import shell_word
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["Admit", "Admitted", "Admitter"]

_RETRY_SECONDS = 0.5
_ANSWER_SECONDS = 30.0
_ELECTION_SECONDS = 30.0  # for a run that exists to find a leader, before the others found a new one

_Search = Coroutine[Any, Any, GroupSeat | None]


class Admitted(Message, tag="group/admitted", reveals=Reveals.NODE):
    """The answer to Admit. Only the leader gives a seat, and the others name the leader if they know one."""

    masked: bool
    run: str = ""
    seat: int | None = None
    leader: str = ""
    founder: str = ""
    gone: tuple[str, ...] = ()
    returned: tuple[str, ...] = ()
    """For these two, see GoneHosts."""


class Admit(Request[Admitted], tag="group/admit", reveals=Reveals.NODE):
    """Asks for a new seat. The sender has no votes, or has forgotten them."""

    masked: bool
    run_tag: str
    """See `KeptRun.tag`."""


class Admitter:
    """The role that finds this node's seat, and then admits others."""

    def __init__(
        self, hosts: HostList, run: KeptRun, end_search: EndSearch | None, folder: Path | None, *, is_masked: bool
    ) -> None:
        self.consensus: ConsensusDriver | None = None
        """Set while this node admits others."""
        self.founding: Founding | None = None
        """A further role that this one has added to the node."""
        self.is_new = False
        """Whether this node has had no stored seat."""
        self._hosts = hosts
        self._node = hosts.node
        self._run = run
        self._end_search = end_search
        self._folder = folder
        self._tag = run.tag
        self._former_runs = run.former_runs()
        self._is_masked = is_masked
        self._seat: GroupSeat | None = None
        self._leader_seen = -float("inf")  # when a peer last named a leader, on the event loop's clock

    async def take_seat(self) -> GroupSeat:
        """Wait for a seat, and store it. Raises ConfigError and JournalError."""
        seat = self._run.seat(self._node.id, is_masked=self._is_masked)
        if seat is None:
            self.is_new = True
            seat = await self._new_seat()
            await self._run.keep_seat(seat, self._node.id, is_masked=self._is_masked)
        self._seat = seat
        self._node.members.reserve({FOUNDER: seat.founder})
        return seat

    def label(self, seat: GroupSeat) -> str:
        """The run as a member's record names it."""
        return f"{seat.run}/{self._tag}"

    def is_elsewhere(self, peer_id: str) -> bool:
        """Whether a linked node has a seat in a run of another kind, such as a course."""
        record = self._node.members.get(peer_id)
        return record is not None and record.seat is not None and not record.run.endswith(f"/{self._tag}")

    def has_rival(self, seat: GroupSeat) -> bool:
        """Whether a linked node is in another run of the same name."""
        records = (self._node.members.get(peer.id) for peer in self._peers_in_runs())
        return any(record is not None and record.run != self.label(seat) for record in records)

    def _check_masked(self, theirs: bool, whose: str) -> None:
        if theirs != self._is_masked:
            raise ConfigError(f"masked is {self._is_masked}, but {whose} has masked={theirs}; give all the same")

    async def _new_seat(self) -> GroupSeat:
        run = self._run
        self.founding = founding = Founding(
            self._hosts,
            {"masked": str(self._is_masked)},
            run.disk or _NoDisk(),
            priority=-run.inherited_state().version,
            remedy="start again with an empty folder",
            run=" ".join([run.tag, *run.gone]) if run.name or run.gone else "",
            is_unanimous=bool(run.gone),
        )
        self._node.add(founding)
        ports = ClosedPorts(self._hosts, _id_command(self._folder), is_unanimous=bool(run.gone))
        searches: list[_Search] = [self._join(), self._found(founding), ports.watch()]
        if self._end_search is not None:
            searches.append(self._end_search.hear_of_run())
        try:
            seat = await _first_of(searches)
        except P2pflError:
            if not founding.has_won:  # the others have chosen this node, and would wait for it for ever
                raise
        if founding.has_won:
            return GroupSeat(chained_name(self._node.transport), FOUNDER, self._node.id)
        # From here on, this node founds no run of this name, even if the holder that has shown one goes away.
        founding.retire()
        return seat or await self._seat_in_ended_run()

    async def _seat_in_ended_run(self) -> GroupSeat:
        """Follow a run that a holder has shown. Others may still go on with it, and then admit this node."""
        search = self._end_search
        assert search is not None, "it has heard of the run"
        searches: list[_Search] = [self._join(), search.find_run(self._check_masked)]
        searches.append(search.raise_if_refused(self._peers_in_runs))
        with self._node.waiting("a site that has left this run, to hand over its end; start the script of one again"):
            seat = await _first_of(searches)
        assert seat is not None, "the last search only raises"
        return seat

    async def await_admission(self) -> GroupSeat:
        """Wait until a leader gives this node a seat in place of NO_SEAT, and store it. See `take_seat`."""
        seat = await self._join()
        await self._run.keep_seat(seat, self._node.id, is_masked=self._is_masked)
        self._seat = seat
        return seat

    async def _found(self, founding: Founding) -> None:
        """Vote for a founder, but not while a run that lives could admit this node."""
        clock = asyncio.get_running_loop().time
        settled = clock() + SETTLE_SECONDS
        while not self._knows_all_hosts() and clock() < settled:
            await change_by(self._node, self._node.changes, settled)
            await self._hosts.rest()
        if self._peers_in_runs():
            self._leader_seen = clock()
        with self._node.waiting("the leader of the group to admit this node"):
            while clock() < (end := self._leader_seen + _ELECTION_SECONDS):
                await change_by(self._node, self._node.changes, end)
        self._run.check_gone()
        waited = SETTLE_SECONDS if self._hosts.dialling else 0.0
        cure = "" if self._end_search is None else f"; {START_ANY}"
        await founding.win(self._why_unlisted() + cure, waited, cure)

    def _why_unlisted(self) -> str:
        if not self._hosts.addresses:
            return "a site of the group at the relays"
        listed = f"a group at {', '.join(self._hosts.addresses)} to admit this node"
        if not self._node.addresses:
            return f"{listed}; if it is one of these hosts, pass listen with its port"
        return f"{listed}, which has answered at none of these addresses"

    def _knows_all_hosts(self) -> bool:
        return 1 + sum(self._node.members.get(peer.id) is not None for peer in self._hosts.linked) >= self._hosts.size

    def _peers_in_runs(self) -> list[Peer]:
        """The peers that have a seat in a run of this name, unless this node has left that run for good."""
        records = {peer: self._node.members.get(peer.id) for peer in self._node.peers}
        runs = {peer: record.run for peer, record in records.items() if record is not None and record.seat is not None}
        suffix = f"/{self._tag}"
        named = {peer: run.removesuffix(suffix) for peer, run in runs.items() if run.endswith(suffix)}
        return [peer for peer, run in named.items() if run not in self._former_runs]

    async def _join(self) -> GroupSeat:
        node = self._node
        while True:
            looked = node.changes
            for peer in filter(self._may_admit, self._peers_in_runs()):
                with suppress(LinkError, RemoteError, TimeoutError):
                    if (seat := await self._ask(peer)) is not None:
                        return seat
            await change_by(node, looked, asyncio.get_running_loop().time() + _RETRY_SECONDS)
            await self._hosts.rest()

    def _may_admit(self, peer: Peer) -> bool:
        """A node that has the end of one run must not get a seat in another one of the same name."""
        record = self._node.members.get(peer.id)
        return self._seat is None or (record is not None and record.run == self.label(self._seat))

    async def _ask(self, peer: Peer) -> GroupSeat | None:
        async with asyncio.timeout(_ANSWER_SECONDS):
            answer = await peer.ask(Admit(self._is_masked, self._tag))
        self._check_masked(answer.masked, peer.label)
        if answer.seat is not None:
            self._run.gone_hosts.hear(answer.gone)
            await self._run.keep_returned(self._run.gone_hosts.heard.intersection(answer.returned))
            return GroupSeat(answer.run, answer.seat, answer.founder)
        if (leader := self._node.members.get(answer.leader)) is not None:
            self._leader_seen = asyncio.get_running_loop().time()
            self._node.dialler.want_peer(leader)
        return None

    @Admit.handler
    async def admit(self, request: Admit, peer: Peer) -> Admitted:
        consensus = self.consensus
        seat = self._seat
        if request.run_tag != self._tag:
            return Admitted(request.masked)
        if consensus is None or seat is None or request.masked != self._is_masked:
            return Admitted(self._is_masked)
        if consensus.leads:
            with suppress(Deposed):
                admitted = await consensus.admit(peer.id)
                gone = tuple(sorted(self._run.gone_hosts.known))
                returned = tuple(sorted(self._run.gone_hosts.returned))
                return Admitted(self._is_masked, seat.run, admitted, founder=seat.founder, gone=gone, returned=returned)
        lead = consensus.leadership
        leader = None if lead is None else self._node.members.at(lead.seat)
        return Admitted(self._is_masked, leader="" if leader is None else leader.id)


async def _first_of(searches: Iterable[_Search]) -> GroupSeat | None:
    """Run the searches until one ends. Raises the error of any, and otherwise returns a seat if one has found it."""
    tasks = [asyncio.create_task(search) for search in searches]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    ended = [task for task in tasks if not task.cancelled()]
    if errors := [error for task in ended if (error := task.exception())]:
        raise errors[0]
    return next(filter(None, (task.result() for task in ended)), None)


def _id_command(folder: Path | None) -> str:
    if folder is None:  # the id would change with each start
        return 'give the Group folder="state", run `p2pfl id --folder state`'
    return f"run `p2pfl id --folder {shell_word(folder)}`"


class _NoDisk:
    """For a node that is a new member after each restart, and so need not remember its vote for a founder."""

    async def write(self, name: str, *content: bytes | memoryview) -> None:
        pass

    async def overwrite(self, name: str, *content: bytes | memoryview, durable: bool = True) -> None:
        pass

    def read(self, name: str) -> None:
        return None

    def names(self) -> Iterable[str]:
        return ()

    async def delete(self, name: str) -> None:
        pass
