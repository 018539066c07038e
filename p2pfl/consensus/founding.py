"""The role with which hosts that share a list of addresses agree on one founder. `FounderVote` has the rules."""

import asyncio
import hashlib
from collections.abc import Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass

import msgspec

from p2pfl.consensus.founder_vote import Bid, FounderVote, VoterStance
from p2pfl.consensus.host_list import HostList
from p2pfl.consensus.settings import disagreement
from p2pfl.errors import ConfigError, LinkError, RemoteError
from p2pfl.journal.disk import Disk
from p2pfl.link.base import random_name
from p2pfl.node.events import Trouble
from p2pfl.node.peer import Peer
from p2pfl.text import joined
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["SETTLE_SECONDS", "Founding", "OwnStance", "SettingsDiffer", "SwapStances"]

SETTLE_SECONDS = 3.0
"""The time for the first links to the listed hosts that are up."""
_STARTING_SECONDS = 30.0  # for a linked host that says nothing: it may be loading a run that it has already
_RETRY_SECONDS = 0.5


class OwnStance(Message, tag="founding/stance", reveals=Reveals.COURSE):
    """The answer to SwapStances."""

    stance: VoterStance
    settings: dict[str, str]
    run: str = ""


class SwapStances(Request[OwnStance], tag="founding/swap", reveals=Reveals.COURSE):
    """This is my stance; tell me yours. `address`: the one in my list at which I have reached you, if any."""

    stance: VoterStance
    settings: dict[str, str]
    address: str
    run: str = ""


@dataclass(frozen=True, slots=True)
class SettingsDiffer(Trouble):
    """A listed host has other settings, so the two found no run together."""

    address: str
    settings: str

    def __str__(self) -> str:
        return f"WARNING: the host at {self.address} has other settings: {self.settings}"


class Founding:
    """Takes part in the vote for a node that has no run yet. Add it to the node, and await `win`.

    The other hosts join the founder's run by their own means, and then call `retire`. A host that has a run must not
    vote again while that run lasts.
    """

    def __init__(
        self,
        hosts: HostList,
        settings: Mapping[str, str],
        disk: Disk,
        priority: int = 0,
        remedy: str = "start with --fresh",
        *,
        run: str = "",
        is_unanimous: bool = False,
    ) -> None:
        """`settings`: only hosts with the same ones found a run together. `disk`: keeps this host's vote. `priority`:
        the lowest is preferred as the founder, and then the first in the list. `remedy`: the way in which a user
        makes this host forget its vote. `run`: hosts that found another one are not heard, and may come later.
        `is_unanimous`: see FounderVote.

        Raises ConfigError if the stored vote is damaged.
        """
        self.hosts = hosts
        self._node = hosts.node
        self._settings = dict(settings)
        self._disk = disk
        self._priority = priority
        self._remedy = remedy
        self._run = run
        self._is_unanimous = is_unanimous
        self._elsewhere: set[str] = set()  # the ids of the hosts that have last named another run
        self._stored = _stored_promise(disk, self.file_name(hosts), remedy)
        process = random_name(self._node.transport, 8)
        self._vote = FounderVote(self._node.id, process, self._stored, is_unanimous=is_unanimous)
        self._shown = self._vote.stance  # the last stance whose promise is on the disk
        self._told: dict[str, SwapStances] = {}  # by the id of a linked host
        self._settings_of: dict[str, dict[str, str]] = {}  # the same
        self._reported: set[SettingsDiffer] = set()

    @staticmethod
    def file_name(hosts: HostList) -> str:
        """The name of the file with the vote of this node among these hosts."""
        named = msgspec.json.encode([hosts.node.id, sorted(hosts.addresses)])
        return f"vote-{hashlib.blake2b(named, digest_size=8).hexdigest()}.json"

    @property
    def has_won(self) -> bool:
        """Whether this node is the founder."""
        return self._shown.phase == "founder"

    @property
    def has_retired(self) -> bool:
        """Whether this node has left the vote."""
        return self._shown.phase == "retired"

    @property
    def _needed(self) -> int:
        return self.hosts.size if self._is_unanimous else self.hosts.majority

    async def win(self, unlisted: str = "", waited: float = 0.0, cure: str = "") -> None:
        """Vote until this node is the founder. That never happens if another host is, or if this one is not listed.

        `unlisted`: what the node reports that it waits for, until it has found itself in the list. `waited`: the
        seconds for which it has waited for links already. `cure`: ends the report that listed hosts are missing.

        Raises ConfigError if too many hosts have other settings, and JournalError if the vote cannot be stored.
        """
        node = self._node
        began = asyncio.get_running_loop().time() - waited
        await self.until_listed(unlisted)
        with node.waiting("the listed hosts") as reword:
            while True:
                looked = node.changes
                self._check_settings()
                is_early = asyncio.get_running_loop().time() < (vote_at := began + self._patience())
                if not is_early:
                    await self._step()
                self._tell_hosts()
                self._link_needed_hosts()
                if self.has_won:
                    return
                reword(self._awaited(cure))
                with suppress(TimeoutError):
                    async with asyncio.timeout_at(vote_at if is_early else None):
                        await node.change(looked)
                await self.hosts.rest()

    async def until_listed(self, unlisted: str = "") -> None:
        """Wait until this node has found itself in the list. It gives no vote meanwhile. `unlisted`: see `win`."""
        node = self._node
        node.dialler.hurry()  # the node may have opened its port after it had dialled itself
        with node.waiting(unlisted) if unlisted else nullcontext():
            while not self.hosts.is_listed:
                looked = node.changes
                self._tell_hosts()
                await node.change(looked)
                await self.hosts.rest()

    def retire(self) -> None:
        """Leave the vote, because this node joins a run. Cancel `win` first."""
        self._vote.retire()
        self._shown = self._vote.stance  # nobody counts the promise of a retired host
        self._tell_hosts()

    @SwapStances.handler
    async def swap(self, request: SwapStances, peer: Peer) -> OwnStance:
        if peer.id not in self._settings_of:
            self._node.dialler.hurry()  # it counts only after it has answered at a listed address
        self.hosts.found_at(request.address)
        self._hear(peer, request)
        return OwnStance(self._shown, self._settings, self._run)

    def _hear(self, peer: Peer, told: SwapStances | OwnStance) -> None:
        if told.run == self._run:
            self._elsewhere.discard(peer.id)
            self._settings_of[peer.id] = told.settings
            self._vote.hear(peer.id, told.stance)
        else:
            self._elsewhere.add(peer.id)
            self._settings_of.pop(peer.id, None)
        self._node.notify_change()

    def _tell_hosts(self) -> None:
        """Swap stances with each listed host that does not know the present one."""
        linked = {peer.id for peer in self._node.peers}
        self._told = {peer: told for peer, told in self._told.items() if peer in linked}
        self._settings_of = {peer: settings for peer, settings in self._settings_of.items() if peer in linked}
        if len(self.hosts.addresses) == 1:  # the one host is the founder, and needs no votes
            return
        for peer, address in self.hosts.voters.items():
            told = self._told.get(peer.id)
            if told is None or (told.stance, told.address) != (self._shown, address):
                self._told[peer.id] = request = SwapStances(self._shown, self._settings, address, self._run)
                self._node.spawn(self._tell(peer, request))

    def _link_needed_hosts(self) -> None:
        """Link through a relay to the hosts that this one must hear itself. No listed address leads to a closed one."""
        needed = self.hosts.ids
        if not self._is_unanimous:
            promise = self._vote.promise
            needed &= {promise.bidder} if promise else set()
        for host in sorted(needed - {self._node.id}):
            if (member := self._node.members.get(host)) is not None:
                self._node.dialler.want_peer(member)

    async def _tell(self, peer: Peer, request: SwapStances) -> None:
        try:
            answer = await peer.ask(request)
            self._hear(peer, answer)
        except RemoteError:  # it does not vote, or not yet; then it will ask this node
            return
        except LinkError:
            await asyncio.sleep(_RETRY_SECONDS)
            self._told.pop(peer.id, None)
            self._node.notify_change()

    def _patience(self) -> float:
        """The seconds from the start for which this node waits to hear more hosts, before it votes."""
        hosts = self.hosts
        if any(peer.id not in self._settings_of and peer.id not in self._elsewhere for peer in hosts.voters):
            return _STARTING_SECONDS
        has_found_all = hosts.rank is not None and 1 + len(hosts.linked) >= hosts.size
        return 0.0 if has_found_all and not self._elsewhere else SETTLE_SECONDS

    def _agreeing(self) -> list[str]:
        return [peer.id for peer in self.hosts.voters if self._settings_of.get(peer.id) == self._settings]

    async def _step(self) -> None:
        vote = self._vote
        place = self.hosts.rank
        if place is None:  # it comes last, since the others may reach it only through a relay
            place = len(self.hosts.addresses)
        vote.step((self._priority, place), self._agreeing(), self._needed)
        if vote.promise != self._stored:
            await self._disk.write(self.file_name(self.hosts), msgspec.json.encode(vote.promise))
            self._stored = vote.promise
        self._shown = vote.stance

    def _check_settings(self) -> None:
        """Report each host with other settings. Raises ConfigError if the rest are no majority."""
        differing = [
            SettingsDiffer(address or peer.name, disagreement(self._settings, theirs))
            for peer, address in self.hosts.voters.items()
            if (theirs := self._settings_of.get(peer.id, self._settings)) != self._settings
        ]
        if self.hosts.size - len(differing) < self._needed:
            first = differing[0]
            raise ConfigError(
                f"the host at {first.address} has other settings: {first.settings}; give all hosts the same ones"
            )
        for event in differing:
            if event not in self._reported:
                self._reported.add(event)
                self._node.emit(event)

    def _awaited(self, cure: str) -> str:
        """Describe the hosts that this node waits for."""
        hosts = self.hosts
        heard = {peer: self._vote.heard[peer] for peer in self._agreeing()}
        promise = self._vote.promise
        in_runs = {member.id for member in self._node.members if member.run}
        founders = [peer for peer, stance in heard.items() if stance.phase == "founder" and peer not in in_runs]
        if founder := (promise.bidder if promise else next(iter(founders), "")):
            where = next((address for address in hosts.addresses if hosts.id_at(address) == founder), founder[:10])
            if self._node.peer(founder).connected:
                return f"the host at {where} to begin the run"
            return f"the host at {where}, which may have begun the run; if it is gone for good, {self._remedy}"
        voting = {self._node.id, *(peer for peer, stance in heard.items() if stance.phase == "voting")}
        missing = [address for address in hosts.addresses if hosts.id_at(address) not in voting]
        if hosts.ids and voting.difference(map(hosts.id_at, hosts.addresses)):  # a silent address may be a voter's
            missing = [host[:10] for host in sorted(hosts.ids - voting)]
        needed = f"{self._needed} of the {hosts.size} listed hosts"
        if not missing:
            return f"{needed} to agree on a new run"
        words = f"{joined(missing)}, since a new run needs {needed}"
        linked = hosts.linked
        elsewhere = [address for peer, address in linked.items() if peer.id in self._elsewhere]
        if elsewhere := [*self.hosts.elsewhere, *elsewhere]:
            return f"{words}; with another value of run or gone: {joined(elsewhere)}"
        if apart := [address for address in linked.values() if address in missing]:
            return f"{words}; starting, or with other settings or an unfinished run: {joined(apart)}{cure}"
        return words + cure


def _stored_promise(disk: Disk, name: str, remedy: str) -> Bid | None:
    content = disk.read(name)
    try:
        return None if content is None else msgspec.json.decode(content, type=Bid | None)
    except msgspec.DecodeError as error:
        raise ConfigError(f"{name} has this host's vote for a founder, but is damaged; {remedy}") from error
