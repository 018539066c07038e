"""Hands the last round of a run that has ended to a member that has missed it, in a group and in a course among peers.

The holder answers from its folder, so it needs no seat in that run, and may be in another one by now. The asker checks
the round like any other: by the signatures of a quorum, and by the chain of voters.
"""

import asyncio
from abc import ABC, abstractmethod
from collections.abc import Collection
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple

from p2pfl.consensus.actions import Claim
from p2pfl.consensus.chain_transfer import ShowVoters, VotersShown, page_of
from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.replica import DescribeState, Fetch, Fetched, StateDescribed
from p2pfl.consensus.snapshots import Manifest, Snapshot, StateArrays, TensorHash, saved_snapshot
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import CourseError, JournalError, RequestDeclined
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.journal import Journal
from p2pfl.node.peer import Peer
from p2pfl.node.waits.relinking import ask_across_links
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = [
    "Archive", "EndedRun", "FetchLastRound", "FetchLastTensor", "FetchLastVoters", "LastRound", "committed_in",
    "learn_last_round", "show_last_voters",
]  # fmt: skip

_KEPT_SECONDS = 60.0  # from a request until the state is freed; each tensor would otherwise need all files read again


class LastRound(Message, reveals=Reveals.DIGESTS):
    """The answer to FetchLastRound."""

    certificate: Certificate
    manifest: Manifest


class FetchLastRound(Request[LastRound], reveals=Reveals.NOTHING, task="hand over the result"):
    """Asks for the last round of a run that has ended."""

    run: str


class FetchLastTensor(Request[Fetched], reveals=Reveals.NOTHING, task="hand over the result"):
    """Asks for a tensor of that round's state."""

    run: str
    entry: TensorHash


class FetchLastVoters(Request[VotersShown], reveals=Reveals.NOTHING, task="hand over the result"):
    """Asks for that run's chain of voters, as ShowVoters does."""

    run: str
    round: int


class EndedRun(NamedTuple):
    """A run in a holder's folder, with the certificate of its last round."""

    journal: Journal
    certificate: Certificate


class Archive(ABC):
    """The role that gives the last rounds of stored runs. A subclass finds them, and knows who may have them."""

    def __init__(self) -> None:
        self._turn = asyncio.Lock()  # one state at a time is in memory
        self._snapshot: Snapshot | None = None
        self._freeing: asyncio.TimerHandle | None = None

    @abstractmethod
    async def ended_run(self, run: str, asker: Peer) -> EndedRun | None:
        """The stored run that a request names; None unless it has ended, and the asker may have its result."""

    @abstractmethod
    def arrays(self) -> StateArrays:
        """The kind of arrays in the stored states. It may load a library, so it is called on a thread first."""

    @FetchLastRound.handler
    async def describe(self, request: FetchLastRound, peer: Peer) -> LastRound:
        ended = await self._required(request.run, peer)
        return LastRound(ended.certificate, (await self._state_of(ended)).manifest)

    @FetchLastTensor.handler
    async def give(self, request: FetchLastTensor, peer: Peer) -> Fetched:
        snapshot = await self._state_of(await self._required(request.run, peer))
        entry = request.entry
        if (tensor := snapshot.tensors.get(entry)) is None:
            raise RequestDeclined("the result of that run has no such tensor")
        return Fetched(Tensors((TensorSpec("params", entry.dtype, entry.shape),), (self.arrays().raw(tensor).data,)))

    @FetchLastVoters.handler
    async def show_voters(self, request: FetchLastVoters, peer: Peer) -> VotersShown:
        ended = await self._required(request.run, peer)
        chain = await asyncio.to_thread(VoterChain.saved, ended.journal, ended.certificate.round + 1)
        return page_of(chain, ShowVoters(request.round))

    async def _required(self, run: str, asker: Peer) -> EndedRun:
        if (ended := await self.ended_run(run, asker)) is None:
            raise RequestDeclined("this node has no result of that run for the asker")
        return ended

    async def _state_of(self, ended: EndedRun) -> Snapshot:
        async with self._turn:
            if self._freeing is not None:
                self._freeing.cancel()
            if self._snapshot is None or self._snapshot.manifest.hash != ended.certificate.state:
                self._free()
                self._snapshot = await asyncio.to_thread(self._read, ended)
            self._freeing = asyncio.get_running_loop().call_later(_KEPT_SECONDS, self._free)
            return self._snapshot

    def _read(self, ended: EndedRun) -> Snapshot:
        last = ended.certificate
        if (snapshot := saved_snapshot(ended.journal, self.arrays(), last.state, {last.aggregate_hash})) is None:
            raise CourseError("this node's copy of the result is damaged; start another site that has finished")
        return snapshot

    def _free(self) -> None:
        self._snapshot = None


def committed_in(journal: Journal) -> Certificate | None:
    """The last committed round in the journal of a run; None if there is none, or if the vote is damaged."""
    with suppress(JournalError):
        if (vote := journal.intact(VOTE)) is not None:
            return Voter.restored(journal.run, vote).committed
    return None


async def learn_last_round(consensus: ConsensusDriver, holder: Peer, run: str, voters: Collection[Claim] = ()) -> None:
    """Take the last round of a run from a holder's archive, unless this member knows it. Raises a P2pflError.

    `voters`: see `ConsensusDriver.learn_from_former`.
    """
    last = await holder.ask(FetchLastRound(run))
    ask = partial(_from_archive, holder, run, last)
    await consensus.learn_from_former(last.certificate, holder, ask, voters)
    if consensus.voter.rounds <= last.certificate.round:
        raise CourseError("its last round lacks the signatures of a majority")


async def show_last_voters(holder: Peer, run: str, request: ShowVoters) -> VotersShown:
    """Ask a holder's archive for a page of a run's chain of voters; see `fetch_chain`."""
    return await holder.ask(FetchLastVoters(run, request.round))


async def _from_archive(holder: Peer, run: str, last: LastRound, request: Request[Any]) -> Any:
    """Answer a request that a member would, from the archive of one that has left."""
    if isinstance(request, DescribeState):
        return StateDescribed(last.manifest, None)
    if isinstance(request, ShowVoters):
        return await show_last_voters(holder, run, request)
    assert isinstance(request, Fetch), "a round is learnt by these three"
    return await ask_across_links(holder, FetchLastTensor(run, request.entry))
