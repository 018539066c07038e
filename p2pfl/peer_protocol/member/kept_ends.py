"""Reads from a member's folder how its script has ended its runs. runs.py describes the layout."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from p2pfl.consensus.archive import committed_in
from p2pfl.consensus.snapshots import saved_snapshot
from p2pfl.errors import JournalError, RemoteProtocolError
from p2pfl.journal.certificate import Certificate
from p2pfl.journal.disk import Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.peer_protocol.calls.byte_arrays import ByteArrays
from p2pfl.peer_protocol.calls.results import GroupState
from p2pfl.peer_protocol.member.index_table import IndexTable
from p2pfl.peer_protocol.member.runs import GroupSeat, ProgramEnd, kept_seat, key_of, places_in, program_end_in

__all__ = ["KeptEnd", "addresses_held_by", "kept_end", "newest_end"]

_REMEMBERED_STATES = 256  # a site that waits asks again over each new link, and a state may have gigabytes


@dataclass(frozen=True, slots=True)
class KeptEnd:
    """A run whose last state is the one in which this member's script has left it in order."""

    key: str
    journal: Journal
    certificate: Certificate
    seat: GroupSeat
    is_masked: bool
    gone: set[str]
    program_end: ProgramEnd
    is_final: bool
    """Whether the run is over for all. Otherwise the script has left a loop alone, or for lack of members."""
    nbytes: int
    """The size of its state."""


class _Outline(NamedTuple):
    version: int
    stages: frozenset[int]  # of the loops
    nbytes: int


def kept_end(folders: Iterable[Path], key: str) -> KeptEnd | None:
    """The end of the run with this key. A peer chooses the key, so it is only compared, and never part of a path."""
    for folder in folders:
        for home in _homes_in(folder):
            if key_of(home.relative_to(folder)) == key and (end := _end_in(home, key)) is not None:
                return end
    return None


def newest_end(folder: Path) -> KeptEnd | None:
    """The end of the run that was last joined or ended; None if that has none. A replay changes neither time."""
    times = {
        home: file.stat().st_mtime_ns
        for home in _homes_in(folder)
        for entry in (JournalEntry.SEAT, JournalEntry.LEFT)  # the second one counts, if it is there
        if (file := places_in(home)[-1] / f"kept-{entry}.safetensors").exists()
    }
    if not times:
        return None
    home = max(times, key=times.__getitem__)
    return _end_in(home, key_of(home.relative_to(folder)))


def addresses_held_by(folders: Iterable[Path], peer_id: str) -> set[str]:
    """The addresses with which a site has had an index in any run, as `marks_of` gives them."""
    held = set()
    for home in (home for folder in folders for home in _homes_in(folder)):
        committed = committed_in(Journal(Folder(places_in(home)[-1]), run=""))
        table = IndexTable.parse("" if committed is None else committed.indexes)
        if (index := table.index_of(peer_id)) is not None and table.rows[index].address:
            held.add(table.rows[index].address)
    return held


def _homes_in(folder: Path) -> list[Path]:
    return [folder, *sorted(folder.glob("runs/*/"))]


def _end_in(home: Path, key: str) -> KeptEnd | None:
    """A run with damaged files has no end to show. Its member names the damage when it is started in that run."""
    place = places_in(home)[-1]
    journal = Journal(Folder(place), run="")
    program_end = program_end_in(journal)
    if program_end is None or (certificate := committed_in(journal)) is None:
        return None
    try:
        kept = kept_seat(place)
        outline = _outline(place, certificate.state, certificate.aggregate_hash)
    except JournalError, RemoteProtocolError:
        return None
    if kept is None or outline.version != program_end.version:  # the member has since gone on with the run
        return None
    is_final = not program_end.stayers and outline.stages <= program_end.loops.keys()
    gone = kept.gone | kept.heard_gone
    return KeptEnd(key, journal, certificate, kept.seat, kept.is_masked, gone, program_end, is_final, outline.nbytes)


@lru_cache(maxsize=_REMEMBERED_STATES)
def _outline(place: Path, state_hash: str, model_hash: str) -> _Outline:
    """Read a stored state. Raises JournalError and RemoteProtocolError."""
    snapshot = saved_snapshot(Journal(Folder(place), run=""), ByteArrays(), state_hash, {model_hash})
    if snapshot is None:
        raise JournalError(f"{place} has lost the last state of its run")
    state = GroupState.of(snapshot.state)
    stages = frozenset(each.call.position.stage for each in state.loops)
    return _Outline(state.version, stages, sum(tensor.nbytes for tensor in snapshot.tensors.values()))
