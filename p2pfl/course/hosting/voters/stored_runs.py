"""Finds the elected runs among a host's folders, and reads what a voter has stored about the others."""

from collections.abc import Iterable
from dataclasses import dataclass

import msgspec

from p2pfl.course.hosting.joining.resume import StoredRun, interrupted
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.runs.run_folder import runs_of
from p2pfl.course.shape import CourseShape
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.node.credentials.records import Grant, Verify

__all__ = [
    "GrantedSeat", "binding_run", "elected_runs", "genuine_seats", "has_rounds", "store_absent", "store_seats",
    "stored_absent", "stored_seats",
]  # fmt: skip


@dataclass(frozen=True, slots=True)
class GrantedSeat:
    """A seat of a closed course, with the hub's signature."""

    seat: int
    holder: str
    grant: Grant


def elected_runs(options: ProcessOptions, peer: str) -> list[StoredRun]:
    """The runs of the node `peer` that have an elected leader, newest first."""
    return [run for found in runs_of(options.runs, peer) if _is_elected(run := StoredRun(*found))]


def binding_run(options: ProcessOptions, peer: str) -> StoredRun | None:
    """The run that only --fresh lets this node leave: its last one, if that is elected, unfinished and has rounds.

    Its other voters may need this node for a majority.
    """
    run = interrupted(options, peer)
    return run if run is not None and _is_elected(run) and has_rounds(run) else None


def has_rounds(run: StoredRun) -> bool:
    """Whether this node has saved a committed round."""
    return any(run.path.glob("round-*"))


def _is_elected(run: StoredRun) -> bool:
    return CourseShape(run.course).settings.is_elected


def genuine_seats(seats: Iterable[GrantedSeat], run: str, hub: str, verify: Verify) -> tuple[GrantedSeat, ...]:
    """The last grant of each seat, among those that the hub of this run has signed."""
    ordered = sorted(seats, key=lambda each: each.grant.number)
    of_hub = (each for each in ordered if each.grant.registrar == hub)
    latest = {each.seat: each for each in of_hub if each.grant.gives(run, each.seat, each.holder, verify)}
    return tuple(latest[seat] for seat in sorted(latest))


def stored_seats(journal: Journal) -> tuple[GrantedSeat, ...]:
    """The seats of the members that this node has met."""
    kept = journal.kept(JournalEntry.GRANTED)
    return () if kept is None else msgspec.json.decode(str(kept["granted"]), type=tuple[GrantedSeat, ...])


async def store_seats(journal: Journal, seats: tuple[GrantedSeat, ...]) -> None:
    """See `stored_seats`. Raises JournalError."""
    await journal.keep(JournalEntry.GRANTED, {"granted": msgspec.json.encode(seats).decode()})


def stored_absent(journal: Journal) -> list[str]:
    """The ids of the members that may have missed the end of the run."""
    return str((journal.kept(JournalEntry.ABSENT) or {}).get("absent", "")).split()


async def store_absent(journal: Journal, members: Iterable[str]) -> None:
    """See `stored_absent`. Raises JournalError."""
    await journal.keep(JournalEntry.ABSENT, {"absent": " ".join(sorted(members))})
