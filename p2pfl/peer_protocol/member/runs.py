"""The runs in a member's folder.

The run without a name lies in the folder itself, and a named one in `runs/`. When hosts are declared gone, the
survivors found a new run with the state of the old one. Its votes lie in `after-loss-1/` within that of the old one.
"""

import errno
import hashlib
import logging
import re
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import count, takewhile
from pathlib import Path
from typing import NamedTuple

import msgspec

from p2pfl.consensus.voter import VOTE, Voter
from p2pfl.errors import ConfigError, JournalError
from p2pfl.journal.disk import Disk, Folder
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.journal.state import State
from p2pfl.journal.writable import check_writable, remedy_for
from p2pfl.node.naming import short_address
from p2pfl.peer_protocol.calls.commits import stored_state
from p2pfl.peer_protocol.calls.results import GroupState, LoopEnd
from p2pfl.peer_protocol.member.dialling import stored_addresses
from p2pfl.peer_protocol.member.gone_hosts import GoneHosts
from p2pfl.peer_protocol.member.older_models import OlderModels, drop_older_models, member_disk, older_models_in

__all__ = [
    "RESTORE", "GroupSeat", "KeptRun", "KeptSeat", "ProgramEnd", "home_in", "kept_seat", "key_of", "last_state",
    "places_in", "program_end_in",
]  # fmt: skip

log = logging.getLogger(__name__)

RESTORE = "restore this folder from a backup, or begin a new run with another name in run="
_PLEDGES = (JournalEntry.SECAGG, JournalEntry.SECAGG_EARLIER)
_SHOWN = 40  # characters of a run's name in that of its folder


class GroupSeat(NamedTuple):
    """A node's place in a run."""

    run: str
    """The id of the run."""
    seat: int
    """NO_SEAT if the node has missed the whole run, and has only a copy of its end."""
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

    def __init__(self, folder: Path | None, name: str, gone: Collection[str], listed: Collection[str] = ()) -> None:
        """`gone` and `listed`: the command's `gone` and `peers`. Raises ConfigError and JournalError."""
        self.name = name
        self.tag = _tag(name)
        """Stands for the name where peers see it."""
        self.key = key_of(home_in(Path(), name))
        """The same for a peer that has to find the run in its folder, which does not keep the whole tag."""
        self.gone_hosts = GoneHosts(set(map(short_address, gone)))
        self._listed = listed
        self.disk: Disk | None = None
        """Has the seat, the votes and the states."""
        self._folder = folder
        self._former: list[Path] = []  # the places of the runs that this one has replaced, the oldest first
        self._journals: list[Journal] = []  # whose damage has not been reported
        self.home: Path | None = None
        """Has all that outlasts the loss of a majority."""
        if folder is not None:
            self.home = home_in(folder, name)
            with self.advising():
                place = self._present_place(self.home)
            for each in dict.fromkeys((folder, self.home, place)):  # sent.jsonl, the pledges and the votes
                _require_writable(each)
            self.disk = member_disk(place)
            with self.advising():
                _vote_in(place)
                for pledges in _PLEDGES:
                    _intact(self.home, pledges)

    @property
    def gone(self) -> list[str]:
        """The hosts that nobody waits for. Survivors found a new run only if they agree on them."""
        return sorted(self.gone_hosts.absent)

    def listed_without(self, gone: Collection[str]) -> tuple[str, ...]:
        """The other addresses of `peers`, as they are written there."""
        return tuple(address for address in dict.fromkeys(self._listed) if short_address(address) not in gone)

    def check_gone(self) -> None:
        """See `GoneHosts.check`. A new host calls this late, since a leader may tell it which hosts are known."""
        if not self._former:
            self.gone_hosts.check(self._listed)

    async def keep_returned(self, returned: set[str]) -> None:
        """See `GoneHosts.returned`. Raises JournalError."""
        if returned != self.gone_hosts.returned:
            self.gone_hosts.returned = returned
            if self.home is not None:
                await Journal(member_disk(self.home), "").keep(
                    JournalEntry.RETURNED_HOSTS, {"hosts": _encoded(returned)}
                )

    @contextmanager
    def advising(self) -> Iterator[None]:
        """Add the cure to the error about a lost file. It spares the identity, the other runs and the local state."""
        try:
            yield
        except JournalError as error:
            files = "kept-* and after-loss-*" if self.home and any(self.home.glob("after-loss-*")) else "kept-*"
            cure = f"delete {files} in {self.home}, and this host joins the others as a new site"
            raise JournalError(f"{error}; {cure}. If no other host is left, {RESTORE}") from error

    def require_pledges(self) -> None:
        """Raise JournalError if a member that has been in a masked sum has no pledges. It could add its value twice."""
        with self.advising():
            if self.home is not None and _intact(self.home, _PLEDGES[0]) is None:
                raise JournalError(f"{self.home / f'kept-{_PLEDGES[0]}.safetensors'} is missing")

    def _present_place(self, home: Path) -> Path:
        places = places_in(home)
        if (kept := kept_seat(places[-1])) is not None:
            returned = _hosts_in(self._opened(Folder(home), "").kept(JournalEntry.RETURNED_HOSTS) or {}, "hosts")
            self.gone_hosts = gone = GoneHosts(self.gone_hosts.given, kept.gone, kept.heard_gone, returned)
            if gone.given - gone.known:
                gone.check([*self._listed, *stored_addresses(Folder(places[-1]))])
                places.append(home / f"after-loss-{len(places)}")
        *self._former, place = places
        return place

    def __str__(self) -> str:
        run = f"the run {self.name!r}" if self.name else "the run"
        return f"{run} of this group" if self._folder is None else f"{run} in the folder {self._folder}"

    def journal(self, run: str) -> Journal | None:
        """The journal for the votes and states of the run with this id."""
        return None if self.disk is None else self._opened(self.disk, run)

    def journal_of_pledges(self, run: str) -> Journal | None:
        """Pledges outlast the loss of a majority, like the state that they protect. So does the member's pace."""
        return None if self.home is None else self._opened(member_disk(self.home), run)

    def _opened(self, disk: Disk, run: str) -> Journal:
        self._journals.append(journal := Journal(disk, run))
        return journal

    def report_damage(self) -> None:
        """Name the damaged files that the member has found in its start, and can do without."""
        while self._journals:
            journal = self._journals.pop()
            for sentence in journal.damage:
                log.warning("in %s, %s; this site goes on without it", journal.place, sentence)

    def older_models(self, journal: Journal | None) -> OlderModels | None:
        """`journal`: the one that saves the states."""
        if journal is None or self.home is None or not isinstance(self.disk, Folder):
            return None
        return OlderModels(self.home, self.disk.path, journal.held)

    # -- the seat ----------------------------------------------------------------------------------------------------

    def seat(self, node_id: str, *, is_masked: bool) -> GroupSeat | None:
        """The stored seat, if there is one. Raises ConfigError if it is another node's, and JournalError."""
        kept = kept_seat(self.disk.path) if isinstance(self.disk, Folder) else None
        if kept is None:
            return None
        if kept.id != node_id:
            raise ConfigError(
                f"folder belongs to the node {kept.id[:10]}; give this node that identity, which is in identity.key "
                "unless you have passed one, or another folder"
            )
        if kept.is_masked != is_masked:
            raise ConfigError(
                f"masked is {is_masked}, but {self} has masked={kept.is_masked}; give all the same, or begin a new run "
                "with another name in run="
            )
        return kept.seat

    async def keep_seat(self, seat: GroupSeat, node_id: str, *, is_masked: bool) -> None:
        """Store a new seat. This member then never follows a former run again. Raises ConfigError and JournalError."""
        gone = self.gone_hosts
        self.check_gone()
        gone.declared |= gone.given
        await self.keep_returned(gone.returned - gone.given)
        if self.home is not None and not self._former:  # they may be of another run, whose other files were deleted
            for model in older_models_in(self.home):
                await Folder(self.home).delete(model.path.name)
        if (journal := self.journal(seat.run)) is not None:
            hosts = {"gone": _encoded(gone.declared), "heard_gone": _encoded(gone.heard)}
            await journal.keep(JournalEntry.SEAT, {**seat._asdict(), "id": node_id, "masked": int(is_masked), **hosts})

    # -- the runs that this one replaces -----------------------------------------------------------------------------

    def former_runs(self) -> set[str]:
        """Their ids."""
        return {kept.seat.run for kept in self._former_seats()}

    def former_disks(self) -> list[Disk]:
        """Their places, the oldest first."""
        return [Folder(place) for place in self._former]

    def inherited_state(self) -> GroupState:
        """The last state that one of them has committed; the empty one if there is none. Raises JournalError."""
        with self.advising():
            return last_state(self._former).without_seats()

    def first_state(self, run: str) -> GroupState:
        """The founder's. After the first commit, a damaged file of a former run must not stop it."""
        vote = _vote_in(self.disk.path) if isinstance(self.disk, Folder) else None
        has_committed = vote is not None and Voter.restored(run, vote).committed is not None
        return GroupState() if has_committed else self.inherited_state()

    def _former_seats(self) -> list[KeptSeat]:
        return [kept for place in self._former if (kept := kept_seat(place)) is not None]

    # -- the first weights -------------------------------------------------------------------------------------------

    # -- the end -----------------------------------------------------------------------------------------------------

    def program_end(self) -> ProgramEnd | None:
        """The last one that was stored."""
        journal = self.journal("")
        return None if journal is None else program_end_in(journal)

    async def keep_program_end(self, program_end: ProgramEnd) -> None:
        """Raises JournalError."""
        if (journal := self.journal("")) is not None:
            loops = msgspec.json.encode(program_end.loops).decode()
            stayers = " ".join(program_end.stayers)
            await journal.keep(JournalEntry.LEFT, {"version": program_end.version, "loops": loops, "stayers": stayers})


def home_in(folder: Path, name: str) -> Path:
    """See `KeptRun.home`."""
    return folder / "runs" / f"{_readable(name)}-{_tag(name)[:8]}" if name else folder


def key_of(home: Path) -> str:
    """See `KeptRun.key`. `home`: relative to the member's folder."""
    return _tag(home.name)


def _tag(name: str) -> str:
    return hashlib.blake2b(name.encode(errors="surrogateescape"), digest_size=8).hexdigest()


def last_state(places: Sequence[Path]) -> GroupState:
    """The last committed state in these places of a run; the empty one if there is none. Raises JournalError."""
    for place in reversed(places):
        if _vote_in(place) is not None:
            state = stored_state(Journal(Folder(place), run=""))
            if state is not None:
                return state
    return GroupState()


def program_end_in(journal: Journal) -> ProgramEnd | None:
    """The last one that was stored."""
    if (left := journal.kept(JournalEntry.LEFT)) is None:
        return None
    loops = msgspec.json.decode(str(left.get("loops", "{}")), type=dict[int, LoopEnd])
    return ProgramEnd(int(left["version"]), loops, tuple(str(left.get("stayers", "")).split()))


def places_in(home: Path) -> list[Path]:
    """The folders with the votes of a run and of those that have replaced it, the oldest first."""
    later = (home / f"after-loss-{number}" for number in count(1))
    return [home, *takewhile(lambda place: _has_any(place, JournalEntry.SEAT, VOTE), later)]


def _has_any(place: Path, *names: str) -> bool:
    return any((place / f"kept-{name}.safetensors").exists() for name in names)


def _require_writable(folder: Path) -> None:
    try:
        check_writable(folder)
    except OSError as error:
        if error.errno not in (errno.ENOSPC, errno.EDQUOT) or not drop_older_models(folder):
            raise ConfigError(f"folder: {folder} cannot be written ({error.strerror}); {remedy_for(error)}") from error
        _require_writable(folder)


def _intact(place: Path, name: str, *later: str) -> State | None:
    """A state without which a member would break its promises. Raises JournalError if it is damaged or lost.

    `later`: the names of states that are only saved after this one, and so show that it has existed.
    """
    has_existed = _has_any(place, *later)
    file = place / f"kept-{name}.safetensors"
    try:
        state = Journal(Folder(place), run="").intact(name)
    except JournalError as error:
        raise JournalError(f"{file} cannot be used: {error}") from error
    if state is None and has_existed:
        raise JournalError(f"{file} is missing")
    return state


def _vote_in(place: Path) -> State | None:
    return _intact(place, VOTE, JournalEntry.LEFT, JournalEntry.DISCARDED, *_PLEDGES)


class KeptSeat(NamedTuple):
    """All that a member stores with its seat."""

    seat: GroupSeat
    id: str
    is_masked: bool
    gone: set[str]
    heard_gone: set[str]


def kept_seat(place: Path) -> KeptSeat | None:
    """The one in a place of a run, if any. Raises JournalError."""
    kept = _intact(place, JournalEntry.SEAT, VOTE)
    if kept is None:
        return None
    seat = GroupSeat(str(kept["run"]), int(kept["seat"]), str(kept["founder"]))
    return KeptSeat(seat, str(kept["id"]), bool(kept["masked"]), _hosts_in(kept, "gone"), _hosts_in(kept, "heard_gone"))


def _encoded(hosts: Collection[str]) -> str:
    return msgspec.json.encode(sorted(hosts)).decode()


def _hosts_in(kept: State, name: str) -> set[str]:
    return set(map(short_address, msgspec.json.decode(str(kept.get(name, "[]")), type=list[str])))


def _readable(name: str) -> str:
    """The part of a name that every file system takes.

    >>> _readable("../GPT 3e-4")
    '_GPT_3e-4'
    """
    return re.sub(r"[^A-Za-z0-9-]+", "_", name)[:_SHOWN]
