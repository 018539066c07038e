"""`Group.index` and `Group.size`: a member claims its index, the leader commits it, and the folder remembers it."""

import asyncio
from contextlib import suppress
from dataclasses import dataclass

from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.founding import SETTLE_SECONDS
from p2pfl.consensus.host_list import HostList
from p2pfl.errors import ConfigError, JournalError, LinkError, RemoteError, require
from p2pfl.journal.entries import JournalEntry
from p2pfl.node.events import Trouble
from p2pfl.node.peer import Peer
from p2pfl.node.waits.deadlines import change_by, wait_while
from p2pfl.peer_protocol.member.index_table import MOST_INDEXES, IndexClaim, IndexTable, marks_of
from p2pfl.peer_protocol.member.site import GroupSite
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["ClaimIndex", "IndexKeeper", "IndexesTold", "ListDiffers", "OwnIndex", "RunGrown"]

_RETRY_SECONDS = 5.0
_TOO_EARLY = "group.index and group.size are known once this site has joined; call `group.ready()` first"


class IndexesTold(Message, tag="group/indexes", reveals=Reveals.NODE):
    """The leader's committed table. A member that returns may have an older one."""

    table: str


class ClaimIndex(Request[IndexesTold], tag="group/claim-index", reveals=Reveals.NODE):
    """Asks the leader for an index, or tells it a new address."""

    claim: IndexClaim


@dataclass(frozen=True, slots=True)
class ListDiffers(Trouble):
    """This host's list would give another index or size than the run has."""

    listed: tuple[int, int]
    committed: tuple[int, int]

    def __str__(self) -> str:
        position, count = self.listed
        index, size = self.committed
        return (
            f"WARNING: peers has this host at place {position} of {count}, but in this run its group.index is {index}, "
            f"and group.size is {size}; the index of a departed host waits for its replacement, and only a new name "
            "in run= numbers the hosts anew"
        )


@dataclass(frozen=True, slots=True)
class RunGrown(Trouble):
    """The run has got a new index since the script has read the size."""

    before: int
    size: int

    def __str__(self) -> str:
        return (
            f"WARNING: a host was added, so group.size is now {self.size}. If the script has divided its data by "
            f"{self.before}, restart it, so that it divides them by the new size"
        )


class OwnIndex:
    """The index and the size as a script reads them. Until its admission, the folder or else the list gives them."""

    def __init__(self, site: GroupSite) -> None:
        self._site = site
        self._journal = site.run.journal_of_pledges("")
        kept = None if self._journal is None else self._journal.kept(JournalEntry.INDEXES)
        self.table = IndexTable.parse("" if kept is None else str(kept["table"]))
        """The last committed one."""
        self.hosts: HostList | None = None
        """From the admission on."""
        granted = IndexTable() if kept is not None and kept.get("borrowed") else self.table
        self._saved = granted
        self._held = granted.index_of(site.node.id)
        self._listed = marks_of(site.hosts if site.network is None or site.network.is_listed else ())[:MOST_INDEXES]
        self._read_index: int | None = None
        self._read_size = 0
        self._untold: ListDiffers | None = None

    @property
    def only_dials(self) -> bool:
        """False for a node of the user's own, which may answer through a web application."""
        return self._site.network is not None and not self._site.node.ports.addresses

    @property
    def claim(self) -> IndexClaim:
        site = self._site
        node = site.node
        network = site.network
        given = node.ports.advertised if network is None else (*network.addresses.advertise, *network.listen)
        found = [each for each in site.hosts if self.hosts is not None and self.hosts.id_at(each) == node.id]
        own = marks_of(filter(None, (*found, *given, site.addresses.get(node.id), *node.addresses)))
        address = next((each for each in own if each in self._listed), own[0] if own else "")
        return IndexClaim(address, self._listed, marks_of(site.run.gone)[:MOST_INDEXES], self._held)

    @property
    def index(self) -> int:
        """Raises ConfigError."""
        index = self.table.index_of(self._site.node.id) if self.table else self.claim.position
        if index is None or self._held not in (None, index):
            raise ConfigError(self._why_none())
        self._read_index = index
        self._tell_of_list()
        return index

    @property
    def size(self) -> int:
        """Raises ConfigError."""
        self._read_size = len(self.table or self._listed)
        require(self._read_size > 0, _TOO_EARLY)
        self._tell_of_list()
        return self._read_size

    def _why_none(self) -> str:
        if self.hosts is None:
            return _TOO_EARLY
        if self._held is not None:
            return (
                f"group.index was {self._held} here, but another host has replaced this one; to join beside it, start "
                "with a new folder, and with both hosts in peers"
            )
        if len(self.table) == MOST_INDEXES:
            return f"group.index is unknown, since this run has given out all {MOST_INDEXES}; begin another with run="
        if self.claim.position is not None:
            return "group.index is taken by a linked site with this host's address; stop it, or change advertise"
        return (
            "group.index is unknown, since this host has not found itself in peers, and may be a listed one that has "
            "not come; if it is listed, pass that address as advertise, and otherwise start it after the listed hosts"
        )

    def adopt(self, table: IndexTable) -> None:
        """Raises ConfigError if the script already works with another index."""
        node = self._site.node
        self.table = table
        index = table.index_of(node.id)
        if self._read_index not in (None, index):
            too_early = f"group.index was {self._read_index} by peers, but not in the run; call `group.ready()` first"
            raise ConfigError(too_early if self._held is None else self._why_none())
        if self._held is None:
            self._held = index
        if 0 < self._read_size < len(table):
            node.emit(RunGrown(self._read_size, len(table)))
            self._read_size = 0

    async def save(self) -> None:
        """A host that is replaced keeps its last own table, and so never takes another index."""
        table = self.table
        is_own = self._held is not None and table.index_of(self._site.node.id) == self._held
        if self._journal is not None and is_own and table != self._saved:
            self._saved = table
            with suppress(JournalError):  # the vote has the table too, and reports the disk
                await self._journal.keep(JournalEntry.INDEXES, {"table": str(table)})

    async def take_from_end(self, table: IndexTable, index: int | None) -> None:
        """Take the table of a run that has ended. `index`: that of this host's address. Raises JournalError.

        No leader has granted that one, so it is only *borrowed*. If the run goes on, this host claims it as a new one.
        """
        own_id = self._site.node.id
        if table.index_of(own_id) is not None:
            self.adopt(table)
            await self.save()
        elif self._held is None and index is not None and 0 <= index < len(table):
            self.table = table.with_holder(index, own_id)
            if self._journal is not None:
                await self._journal.keep(JournalEntry.INDEXES, {"table": str(self.table), "borrowed": 1})

    def compare_list(self) -> None:
        """A list of one address only names a place to meet."""
        position = self.claim.position
        if position is not None and self._held is not None and len(self._listed) > 1:
            listed = position, len(self._listed)
            if listed != (committed := (self._held, len(self.table))):
                self._untold = ListDiffers(listed, committed)
                self._tell_of_list()

    def _tell_of_list(self) -> None:
        """Lists rightly differ once hosts have joined or retired. That matters only to a script that reads them."""
        if self._untold is not None and (self._read_index is not None or self._read_size):
            self._site.node.emit(self._untold)
            self._untold = None


class IndexKeeper:
    """The role that claims this member's index, and grants the claims of all while its node leads."""

    def __init__(self, own: OwnIndex, hosts: HostList, consensus: ConsensusDriver) -> None:
        self.is_settled = False
        """Whether this member has got its index, or cannot get one now."""
        self._own = own
        self._hosts = own.hosts = hosts
        self._node = hosts.node
        self._consensus = consensus
        self._claims: dict[str, IndexClaim] = {}  # by id, until they are granted
        self._node.members.index_of = lambda peer_id: IndexTable.parse(self._committed).index_of(peer_id)
        consensus.give_indexes_by(self._next_table)

    @property
    def _committed(self) -> str:
        return "" if self._consensus.committed is None else self._consensus.committed.indexes

    @property
    def _linked(self) -> set[str]:
        return {self._node.id, *(peer.id for peer in self._node.peers)} & self._consensus.seats.keys()

    @ClaimIndex.handler
    async def note_claim(self, message: ClaimIndex, peer: Peer) -> IndexesTold:
        await self._consensus.asker(peer)
        if peer.id in self._consensus.seats:
            self._claims[peer.id] = message.claim
            self._node.notify_change()
        return IndexesTold(self._committed)

    def _next_table(self) -> str:
        """After the loss of a majority, the new run begins with the table in its leader's folder."""
        if not self._claims:
            return self._committed
        linked = self._linked
        committed = IndexTable.parse(self._committed)
        table = committed or self._own.table
        for peer_id, claim in sorted(self._claims.items(), key=lambda each: each[1].held is None):
            if peer_id not in linked or committed.granting(peer_id, claim, linked) == committed:
                del self._claims[peer_id]
            else:
                table = table.granting(peer_id, claim, linked)
        return str(table)

    async def run(self) -> None:
        """Follow the committed table, until this is cancelled. Raises ConfigError."""
        node = self._node
        clock = asyncio.get_running_loop().time
        await wait_while(node, self._may_find_itself, SETTLE_SECONDS)
        while True:
            text = self._committed
            lead = self._consensus.leadership
            is_open = await self._look(IndexTable.parse(text))
            end = clock() + _RETRY_SECONDS if is_open else float("inf")
            while (text, lead) == (self._committed, self._consensus.leadership) and clock() < end:
                await change_by(node, node.changes, end)

    def _may_find_itself(self) -> bool:
        if self._own.only_dials:
            return False
        claim = self._own.claim
        return claim.held is None and claim.position is None and not all(map(self._hosts.id_at, self._hosts.addresses))

    async def _look(self, table: IndexTable) -> bool:
        """Returns whether this member's claim is still open."""
        node = self._node
        claim = self._own.claim
        is_due = table.granting(node.id, claim, self._linked) != table
        is_current = (self.is_settled and not is_due) or await self._ask_leader(claim) == table
        if is_due or not is_current:
            return True
        if table:
            self._own.adopt(table)
            await self._own.save()
        if not self.is_settled:
            self.is_settled = True
            self._own.compare_list()
            node.notify_change()
        return table.index_of(node.id) is None

    async def _ask_leader(self, claim: IndexClaim) -> IndexTable | None:
        """The leader's table; None without an answer."""
        lead = self._consensus.leadership
        if self._consensus.leads:
            self._claims[self._node.id] = claim
            self._node.notify_change()
            return IndexTable.parse(self._committed)
        if lead is not None and (leader := self._node.at(lead.seat)) is not None:
            with suppress(LinkError, RemoteError):
                return IndexTable.parse((await leader.ask(ClaimIndex(claim))).table)
        return None
