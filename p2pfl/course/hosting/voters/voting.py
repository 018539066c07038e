"""The work of a voter's host beside the rounds: it regains a lost vote, fetches a missed end, and stores the seats."""

import asyncio
import logging
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import asynccontextmanager
from functools import partial

from p2pfl.consensus.actions import Claim
from p2pfl.consensus.driver import ConsensusDriver
from p2pfl.consensus.readmission import Readmission
from p2pfl.course.hosting.voters.missed_end import MissedEnd
from p2pfl.course.hosting.voters.stored_runs import GrantedSeat, store_absent, store_seats, stored_seats
from p2pfl.errors import JournalError
from p2pfl.host.interruption import interrupted_by
from p2pfl.journal.journal import Journal
from p2pfl.node.node import Node

__all__ = ["voting"]

log = logging.getLogger("p2pfl.app")
_DISK_SECONDS = 10.0  # before a write that has failed is tried again


@asynccontextmanager
async def voting(
    node: Node, journal: Journal, roles: Sequence[object], say: Callable[[str], None]
) -> AsyncIterator[None]:
    """Do that work while the block runs these roles."""
    consensus = next(role for role in roles if isinstance(role, ConsensusDriver))
    node.add(readmission := Readmission(consensus))
    if consensus.voter.abstains:
        say("this seat has been in the run before; it trains, and votes once that cannot contradict its lost votes")
    fetching = MissedEnd(node, consensus, journal, say).watch
    keeping = partial(_keep_seats, node, journal, consensus)
    async with interrupted_by(fetching, partial(_regain_vote, node, readmission), keeping):
        yield
    try:
        await store_absent(journal, _members(consensus, journal) - consensus.informed - {node.id})
    except JournalError as error:
        log.warning("the sites that have missed the end cannot be stored: %s", error)


def _members(consensus: ConsensusDriver, journal: Journal) -> set[str]:
    return {*consensus.seats, *(each.holder for each in stored_seats(journal))}


async def _regain_vote(node: Node, readmission: Readmission) -> None:
    while True:
        try:
            return await readmission.regain_vote(node)
        except JournalError:
            await asyncio.sleep(_DISK_SECONDS)  # the rounds report a full disk


async def _keep_seats(node: Node, journal: Journal, consensus: ConsensusDriver) -> None:
    """Store the hub's grants. They prove who has voted when all have gone, and give a hub its lost list back."""
    stored = {each.seat: each for each in stored_seats(journal)}
    consensus.recall(_claims(stored))
    while node.members.own.grant is not None:
        looked = node.changes
        seats = dict(stored)
        for member in node.members:
            if member.grant is not None and (seat := node.members.seat_of(member.id)) is not None:
                seats[seat] = GrantedSeat(seat, member.id, member.grant)
        try:
            if seats != stored:
                consensus.recall(_claims(seats))
                await store_seats(journal, tuple(seats.values()))
        except JournalError:
            await asyncio.sleep(_DISK_SECONDS)  # the same
        else:
            stored = seats
            await node.change(looked)


def _claims(seats: Mapping[int, GrantedSeat]) -> list[Claim]:
    return [Claim(each.holder, seat) for seat, each in seats.items()]
