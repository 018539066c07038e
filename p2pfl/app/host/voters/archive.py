"""Answers for a host's elected runs from their folders, whatever run the host is in now."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from p2pfl.app.course.run_files import REPORT
from p2pfl.app.host.joining.resume import StoredRun
from p2pfl.app.host.service.process_options import ProcessOptions
from p2pfl.app.host.voters.stored_runs import GrantedSeat, elected_runs, has_rounds, stored_seats
from p2pfl.consensus.chain_transfer import ShowVoters, VotersShown, page_of
from p2pfl.consensus.replica import Fetched, Manifest, Snapshot, TensorHash, saved_snapshot
from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.consensus.voter_chain import VoterChain
from p2pfl.errors import CourseError, JournalError
from p2pfl.journal.certificate import Certificate
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.sums.vectors import Vector
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals
from p2pfl.wire.tensor import Tensors, TensorSpec

__all__ = ["AskRun", "FetchLastRound", "FetchLastTensor", "FetchLastVoters", "LastRound", "RunArchive", "RunStanding"]


class RunStanding(Message, reveals=Reveals.NODE):
    """The answer to AskRun. It is empty if the sender has no folder of the run, or the asker was no member."""

    has_rounds: bool = False
    has_ended: bool = False
    seats: tuple[GrantedSeat, ...] = ()


class AskRun(Request[RunStanding], reveals=Reveals.NOTHING):
    """Asks whether a run lives or has ended."""

    run: str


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


class RunArchive:
    """The role that tells the members of a run how it stands, and hands its result to those that have missed it."""

    def __init__(self, node: Node, options: ProcessOptions) -> None:
        self._id = node.id
        self._options = options
        self._turn = asyncio.Lock()  # one state at a time is in memory

    @AskRun.handler
    async def tell(self, request: AskRun, peer: Peer) -> RunStanding:
        return await asyncio.to_thread(self._standing, request.run, peer.id)

    @FetchLastRound.handler
    async def describe(self, request: FetchLastRound, peer: Peer) -> LastRound:
        async with self._turn:
            certificate, snapshot = await asyncio.to_thread(self._last_round, request.run, peer.id)
        return LastRound(certificate, snapshot.manifest)

    @FetchLastTensor.handler
    async def give(self, request: FetchLastTensor, peer: Peer) -> Fetched:
        entry = request.entry
        async with self._turn:
            raw = await asyncio.to_thread(self._last_tensor, request.run, peer.id, entry)
        return Fetched(Tensors((TensorSpec("params", entry.dtype, entry.shape),), (raw.data,)))

    @FetchLastVoters.handler
    async def show_voters(self, request: FetchLastVoters, peer: Peer) -> VotersShown:
        return page_of(await asyncio.to_thread(self._chain, request.run, peer.id), ShowVoters(request.round))

    def _chain(self, name: str, asker: str) -> VoterChain:
        run = self._run_of(name, asker)
        if run is None or (certificate := _committed(run)) is None:
            raise CourseError("this node has no result of that run for the asker")
        return VoterChain.saved(run.journal, certificate.round + 1)

    def _standing(self, name: str, asker: str) -> RunStanding:
        if (run := self._run_of(name, asker)) is None:
            return RunStanding()
        return RunStanding(has_rounds(run), _has_ended(run), stored_seats(run.journal))

    def _run_of(self, name: str, asker: str) -> StoredRun | None:
        """The stored run of this name, if the asker has had a seat in it."""
        for run in elected_runs(self._options, self._id):
            if run.mark.run == name:
                holders = {each.holder for each in stored_seats(run.journal)}
                if (committed := _committed(run)) is not None:
                    holders.update(committed.seats, committed.signatures)
                return run if asker in holders else None
        return None

    def _last_round(self, name: str, asker: str) -> tuple[Certificate, Snapshot]:
        from p2pfl.rounds.election.torch_states import TorchArrays  # noqa: PLC0415 - loads torch

        run = self._run_of(name, asker)
        if run is None or not _has_ended(run) or (certificate := _committed(run)) is None:
            raise CourseError("this node has no result of that run for the asker")
        if (snapshot := saved_snapshot(run.journal, TorchArrays(), certificate.state)) is None:
            raise CourseError("this node's copy of the result is damaged; start another member that has finished")
        return certificate, snapshot

    def _last_tensor(self, name: str, asker: str, entry: TensorHash) -> Vector:
        from p2pfl.rounds.election.torch_states import TorchArrays  # noqa: PLC0415 - loads torch

        if (tensor := self._last_round(name, asker)[1].tensors.get(entry)) is None:
            raise CourseError("the result of that run has no such tensor")
        return TorchArrays().raw(tensor)


def _has_ended(run: StoredRun) -> bool:
    """An endless course has a report whenever it is stopped."""
    return run.mark.ended or ((run.path / REPORT).exists() and "stopped_after" not in run.report)


def _committed(run: StoredRun) -> Certificate | None:
    with suppress(JournalError):
        if (vote := run.journal.intact(VOTE)) is not None:
            return Voter.restored(run.mark.run, vote).committed
    return None
