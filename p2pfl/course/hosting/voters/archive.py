"""Answers for a host's elected runs from their folders, whatever run the host is in now."""

import asyncio

from p2pfl.consensus.archive import Archive, EndedRun, committed_in
from p2pfl.consensus.snapshots import StateArrays
from p2pfl.course.hosting.joining.resume import StoredRun
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.hosting.voters.stored_runs import GrantedSeat, elected_runs, has_rounds, stored_seats
from p2pfl.course.run_files import REPORT
from p2pfl.node.node import Node
from p2pfl.node.peer import Peer
from p2pfl.wire.message import Message, Request
from p2pfl.wire.reveals import Reveals

__all__ = ["AskRun", "RunArchive", "RunStanding"]


class RunStanding(Message, reveals=Reveals.NODE):
    """The answer to AskRun. It is empty if the sender has no folder of the run, or the asker was no member."""

    has_rounds: bool = False
    has_ended: bool = False
    seats: tuple[GrantedSeat, ...] = ()


class AskRun(Request[RunStanding], reveals=Reveals.NOTHING):
    """Asks whether a run lives or has ended."""

    run: str


class RunArchive(Archive):
    """The role that tells the members of a run how it stands, and hands its result to those that have missed it."""

    def __init__(self, node: Node, options: ProcessOptions) -> None:
        super().__init__()
        self._id = node.id
        self._options = options

    @AskRun.handler
    async def tell(self, request: AskRun, peer: Peer) -> RunStanding:
        return await asyncio.to_thread(self._standing, request.run, peer.id)

    async def ended_run(self, run: str, asker: Peer) -> EndedRun | None:
        return await asyncio.to_thread(self._ended_run, run, asker.id)

    def arrays(self) -> StateArrays:
        from p2pfl.rounds.election.torch_states import TorchArrays  # noqa: PLC0415 - loads torch

        return TorchArrays()

    def _standing(self, name: str, asker: str) -> RunStanding:
        if (run := self._run_of(name, asker)) is None:
            return RunStanding()
        return RunStanding(has_rounds(run), _has_ended(run), stored_seats(run.journal))

    def _ended_run(self, name: str, asker: str) -> EndedRun | None:
        run = self._run_of(name, asker)
        if run is None or not _has_ended(run) or (certificate := committed_in(run.journal)) is None:
            return None
        return EndedRun(run.journal, certificate)

    def _run_of(self, name: str, asker: str) -> StoredRun | None:
        """The stored run of this name, if the asker has had a seat in it."""
        for run in elected_runs(self._options, self._id):
            if run.mark.run == name:
                holders = {each.holder for each in stored_seats(run.journal)}
                if (committed := committed_in(run.journal)) is not None:
                    holders.update(committed.seats, committed.signatures)
                return run if asker in holders else None
        return None


def _has_ended(run: StoredRun) -> bool:
    """An endless course has a report whenever it is stopped."""
    return run.mark.ended or ((run.path / REPORT).exists() and "stopped_after" not in run.report)
