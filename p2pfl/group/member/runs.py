"""The runs in a member's folder.

The run without a name lies in the folder itself, and a named one in `runs/`. When hosts are declared gone, the
survivors found a new run with the state of the old one. Its votes lie in `after-loss-1/` within that of the old one.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Collection
from dataclasses import dataclass
from itertools import count, takewhile
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pfl.errors import ConfigError
from p2pfl.group.calls.commits import stored_state
from p2pfl.group.calls.results import GroupState, LoopEnd
from p2pfl.journal.disk import Disk, Folder
from p2pfl.journal.journal import Journal
from p2pfl.journal.writable import check_writable, remedy_for

__all__ = ["GroupSeat", "KeptRun", "ProgramEnd", "places_in"]

_SEAT = "seat"  # in the journal
_LEFT = "left"
_DISCARDED = "discarded"
_SHOWN = 40  # characters of a run's name in that of its folder


class GroupSeat(NamedTuple):
    """A node's place in a run."""

    run: str
    """The id of the run."""
    seat: int
    founder: str
    """The id with which the chain of voters begins."""


@dataclass(frozen=True, slots=True)
class ProgramEnd:
    """The point at which a member's program has come to its end."""

    version: int
    loops: dict[int, LoopEnd]
    """The loops of rounds that it has ended, by stage."""
    stayers: tuple[str, ...] = ()
    """The ids of the members that wanted to go on with a loop that it has left early."""


class KeptRun:
    """All that a member keeps of one run. Without a folder, it keeps nothing."""

    def __init__(self, folder: Path | None, name: str, gone: Collection[str]) -> None:
        """`gone`: the addresses of the hosts that are declared gone. Raises ConfigError and JournalError."""
        self.name = name
        self.tag = hashlib.blake2b(name.encode(), digest_size=8).hexdigest()
        """Stands for the name where peers see it."""
        self.gone = sorted(set(gone))
        self.disk: Disk | None = None
        """Has the seat, the votes and the states."""
        self._folder = folder
        self._former: list[Path] = []  # the places of the runs that this one has replaced, the oldest first
        self.home: Path | None = None
        """Has all that outlasts the loss of a majority."""
        if folder is not None:
            self.home = folder / "runs" / f"{_readable(name)}-{self.tag[:8]}" if name else folder
            place = self._present_place(self.home)
            for each in dict.fromkeys((folder, self.home, place)):  # sent.jsonl, the pledges and the votes
                _require_writable(each)
            self.disk = Folder(place)

    def _present_place(self, home: Path) -> Path:
        places = places_in(home)
        kept = _kept_seat(places[-1])
        if kept is not None and not set(self.gone) <= set(kept.gone):
            places.append(home / f"after-loss-{len(places)}")
        *self._former, place = places
        return place

    def __str__(self) -> str:
        run = f"the run {self.name!r}" if self.name else "the run"
        return f"{run} of this group" if self._folder is None else f"{run} in the folder {self._folder}"

    def journal(self, run: str) -> Journal | None:
        """The journal for the votes and states of the run with this id."""
        return None if self.disk is None else Journal(self.disk, run)

    def journal_of_pledges(self, run: str) -> Journal | None:
        """Pledges outlast the loss of a majority, like the state that they protect. So does the member's pace."""
        return None if self.home is None else Journal(Folder(self.home), run)

    # -- the seat ----------------------------------------------------------------------------------------------------

    def seat(self, node_id: str, *, is_masked: bool) -> GroupSeat | None:
        """The stored seat, if there is one. Raises ConfigError if it is another node's, and JournalError."""
        kept = _kept_seat(self.disk.path) if isinstance(self.disk, Folder) else None
        if kept is None:
            return None
        if kept.id != node_id:
            raise ConfigError(
                f"folder belongs to the node {kept.id[:10]}; give this node that identity, or another folder"
            )
        if kept.is_masked != is_masked:
            raise ConfigError(
                f"masked is {is_masked}, but {self} has masked={kept.is_masked}; give all the same, or begin a new run "
                "with another name in run="
            )
        return kept.seat

    async def keep_seat(self, seat: GroupSeat, node_id: str, *, is_masked: bool) -> None:
        """Store a new seat. From then on, this member never follows a former run again. Raises JournalError."""
        if (journal := self.journal(seat.run)) is not None:
            earlier = (host for kept in self._former_seats() for host in kept.gone)
            gone = msgspec.json.encode(sorted({*self.gone, *earlier})).decode()
            await journal.keep(_SEAT, {**seat._asdict(), "id": node_id, "masked": int(is_masked), "gone": gone})

    # -- the runs that this one replaces -----------------------------------------------------------------------------

    def former_runs(self) -> set[str]:
        """Their ids."""
        return {kept.seat.run for kept in self._former_seats()}

    def former_disks(self) -> list[Disk]:
        """Their places, the oldest first."""
        return [Folder(place) for place in self._former]

    def inherited_state(self) -> GroupState:
        """The last state that one of them has committed; the empty one if there is none. Raises JournalError."""
        for place, kept in reversed(list(zip(self._former, self._former_seats(), strict=True))):
            if (state := stored_state(Journal(Folder(place), kept.seat.run))) is not None:
                return state.without_seats()
        return GroupState()

    def _former_seats(self) -> list[_KeptSeat]:
        return [kept for place in self._former if (kept := _kept_seat(place)) is not None]

    # -- the first weights -------------------------------------------------------------------------------------------

    async def note_discarded(self, stage: int) -> bool:
        """Record that a loop has replaced this member's first weights. Returns whether that is news.

        A script without a seed has other ones at each start. Raises JournalError.
        """
        journal = self.journal("")
        if journal is None:
            return True
        stages = str((journal.kept(_DISCARDED) or {}).get("stages", "")).split()
        if str(stage) in stages:
            return False
        await journal.keep(_DISCARDED, {"stages": " ".join([*stages, str(stage)])})
        return True

    # -- the end -----------------------------------------------------------------------------------------------------

    def program_end(self) -> ProgramEnd | None:
        """The last one that was stored."""
        journal = self.journal("")
        left = None if journal is None else journal.kept(_LEFT)
        if left is None:
            return None
        loops = msgspec.json.decode(str(left.get("loops", "{}")), type=dict[int, LoopEnd])
        return ProgramEnd(int(left["version"]), loops, tuple(str(left.get("stayers", "")).split()))

    async def keep_program_end(self, program_end: ProgramEnd) -> None:
        """Raises JournalError."""
        if (journal := self.journal("")) is not None:
            loops = msgspec.json.encode(program_end.loops).decode()
            stayers = " ".join(program_end.stayers)
            await journal.keep(_LEFT, {"version": program_end.version, "loops": loops, "stayers": stayers})


def places_in(home: Path) -> list[Path]:
    """The folders with the votes of a run and of those that have replaced it, the oldest first. Raises JournalError."""
    later = (home / f"after-loss-{number}" for number in count(1))
    return [home, *takewhile(lambda place: _kept_seat(place) is not None, later)]


def _require_writable(folder: Path) -> None:
    try:
        check_writable(folder)
    except OSError as error:
        raise ConfigError(f"folder: {folder} cannot be written ({error.strerror}); {remedy_for(error)}") from error


class _KeptSeat(NamedTuple):
    seat: GroupSeat
    id: str
    is_masked: bool
    gone: list[str]


def _kept_seat(place: Path) -> _KeptSeat | None:
    kept = Journal(Folder(place), run="").intact(_SEAT)
    if kept is None:
        return None
    seat = GroupSeat(str(kept["run"]), int(kept["seat"]), str(kept["founder"]))
    gone = msgspec.json.decode(str(kept.get("gone", "[]")), type=list[str])
    return _KeptSeat(seat, str(kept["id"]), bool(kept["masked"]), gone)


def _readable(name: str) -> str:
    """The part of a name that every file system takes.

    >>> _readable("../GPT 3e-4")
    '_GPT_3e-4'
    """
    return re.sub(r"[^A-Za-z0-9-]+", "_", name)[:_SHOWN]
