"""The privacy ledger: records the budget spent on one body of data, over all runs, in an append-only file.

A charge is on disk before its noise is drawn. So a crash may charge a round that was never released, but a released
round is always charged. Each line contains the hash of the previous one. If a line in the middle is changed or removed,
this is detected, and nothing more is released. A user with write access can still cut lines off the end.

Several processes may charge one ledger. Each locks the file for a charge, and first reads the lines that others have
added.
"""

import errno
import hashlib
import math
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import BinaryIO, Self

import msgspec

from p2pfl.errors import JournalError, PrivacySpent
from p2pfl.privacy.pld import Steps
from p2pfl.privacy.spec import DELTA
from p2pfl.privacy.spent import Spent
from p2pfl.system.atomic import lock_file, sync, sync_descriptor

__all__ = ["Charge", "Limit", "PrivacyLedger"]


_ROUNDING = 1 + 1e-9  # tolerance for a sum of many costs that should exactly reach the limit
_LOCK_SECONDS = 10.0  # to wait for the file's lock; a charge holds it for milliseconds
_RETRY_SECONDS = 0.002


@dataclass(frozen=True, slots=True)
class Limit:
    """The largest epsilon that the host's user allows, at the user's own delta. No course can change either."""

    epsilon: float
    delta: float = DELTA
    option: str = "--epsilon-max"


class Charge(msgspec.Struct, frozen=True, omit_defaults=True):
    """One line of the ledger: the cost of one round of a run."""

    run: str
    round: int
    mu_squared: float
    curve: tuple[float, ...]
    before: str  # the hash of the previous line; in the first line, of the data's name
    seat: int | None = None  # of the node that was charged; None counts for every seat
    copied: str = ""  # the hash of the line that was copied from another ledger
    steps: tuple[Steps, ...] = ()  # of DP-SGD: the sampling rate, the noise multiplier, and their number
    person: str = ""  # the column whose persons the noise protects; empty: single rows, or the node in its own ledger

    @property
    def spent(self) -> Spent:
        """The cost, in a form that can be added up."""
        return Spent(self.mu_squared, self.curve, self.steps)


class PrivacyLedger:
    """The ledger of one body of data, called `name`. Without a file, it lasts as long as the process.

    `limit` applies to every charge. `seat` is the seat of the node that charges here: nodes of one run may share a
    ledger.
    """

    def __init__(
        self, name: str, path: Path | None = None, limit: Limit | None = None, seat: int | None = None
    ) -> None:
        """Raises JournalError if the file is damaged or cannot be written."""
        self.path = path
        self.limit = limit
        self.spent = Spent()
        self.charges: list[Charge] = []
        self._nodes: dict[tuple[str, int | None], Spent] = {}  # by run and seat
        self._own_seat = seat
        self._kind = name.partition("-")[0]  # without the name of the data, which may change during a run
        self._originals: set[str] = set()  # for each charge, the hash of the line in which it was first written
        self._copy: PrivacyLedger | None = None
        self._head = _hash(name.encode())
        self._end = 0  # position after the last line that was read or written
        self._file: BinaryIO | None = None
        if path is not None:
            try:
                self._file = _opened(path)
            except OSError as error:
                raise _unusable(path, error) from error
            try:
                with self._turn(self._file):
                    pass
            except JournalError:
                self._file.close()
                raise

    def charge(self, run: str, round: int, cost: Spent, most: float, delta: float, person: str = "") -> None:
        """Record a cost on disk, before the noise is drawn. Waits for the disk, which takes milliseconds.

        Raises PrivacySpent if the total would exceed epsilon = `most` at this delta (0: the course sets no limit), or
        the host's own limit, and JournalError if the charge cannot be written. In either case, nothing may be released.
        Limits apply to the sum of the charges of all units, so that another `person` gives no new budget.
        """
        with nullcontext() if self._file is None else self._turn(self._file):
            self._add(run, round, cost, most, delta, person)

    def refresh(self) -> None:
        """Read the charges that others have added to the file. Raises JournalError."""
        if self._file is not None:
            with self._turn(self._file):
                pass

    def of(self, run: str) -> list[Charge]:
        """The charges of this node in one run."""
        return [each for each in self.charges if each.run == run and self._is_own(run, each.run, each.seat)]

    def spent_on(self, run: str) -> Spent:
        """The sum of the charges of this node in one run."""
        return sum((self._nodes.get((run, seat), Spent()) for seat in {None, self._own_seat}), Spent())

    def counted(self, run: str) -> int:
        """The number of charges that `spent_in` adds up."""
        return sum(self._is_own(run, each.run, each.seat) for each in self.charges)

    def spent_in(self, run: str) -> Spent:
        """The privacy budget that one node of a run has spent: in all other runs, and by itself in this one.

        Other nodes of this run that use the same ledger have other parts of the data, so a course counts each node
        separately.
        """
        if all(self._is_own(run, *node) for node in self._nodes):
            return self.spent
        return sum((spent for node, spent in self._nodes.items() if self._is_own(run, *node)), Spent())

    def by_unit(self, run: str) -> dict[str, Spent]:
        """The parts of `spent_in`, by `Charge.person`. Each is a guarantee for its own unit only."""
        parts: dict[str, Spent] = {}
        for each in self.charges:
            if self._is_own(run, each.run, each.seat):
                parts[each.person] = parts.get(each.person, Spent()) + each.spent
        return parts

    def adopt(self, other: Path) -> int:
        """Copy all charges from another ledger, each line once. Returns the number of new ones.

        Raises JournalError if that ledger cannot be read, or is still being written.
        """
        return self._merge(_lines_of(other))

    def keep_copy(self, home: Path) -> None:
        """Write further charges to a run's folder too, and take over those that only it has, as in a new container."""
        if self._file is not None:
            path = home / f"charged-{self._kind}.ledger"
            self._copy = PrivacyLedger(path.stem, path)
            self.adopt(path)

    def _merge(self, found: Iterable[tuple[Charge, bytes]]) -> int:
        assert self._file is not None, "only a ledger with a file can adopt another"
        with self._turn(self._file):
            head, lines = self._head, []
            for charge, line in found:
                if (copied := charge.copied or _hash(line)) not in self._originals:
                    lines.append(msgspec.json.encode(msgspec.structs.replace(charge, before=head, copied=copied)))
                    head = _hash(lines[-1])
            if lines:
                self._append(self._file, lines)
        return len(lines)

    def close(self) -> None:
        """Close the file."""
        if self._file is not None:
            self._file.close()
        if self._copy is not None:
            self._copy.close()

    def _is_own(self, run: str, other: str, seat: int | None) -> bool:
        return other != run or seat in (None, self._own_seat)

    def _add(self, run: str, round: int, cost: Spent, most: float, delta: float, person: str) -> None:
        if not all(map(math.isfinite, (cost.mu_squared, *cost.curve))):
            raise PrivacySpent(
                f"round {round + 1} has almost no noise, so its epsilon is infinite; the course needs more noise"
            )
        if most:
            self._check(round, self.spent_in(run) + cost, Limit(most, delta), "privacy.epsilon_max of the course")
        if self.limit is not None:
            shared = len({seat for each, seat in self._nodes if each == run} - {None, self._own_seat})
            hint = f"; {shared} other nodes of this run share it: give each that has other data its own --privacy-data"
            self._check(
                round, self.spent + cost, self.limit, f"{self.limit.option} of this host", hint if shared else ""
            )
        charge = Charge(run, round, cost.mu_squared, cost.curve, self._head, self._own_seat, "", cost.steps, person)
        line = msgspec.json.encode(charge)
        if self._file is None:
            self._take(charge, line)
        else:
            self._append(self._file, [line])
        if (copy := self._copy) and copy.path and copy.path.exists():  # a script may outlast its run's folder
            copy._merge([(charge, line)])

    def _check(self, round: int, after: Spent, limit: Limit, whose: str, hint: str = "") -> None:
        """Raise PrivacySpent if the total `after` this round is above the limit."""
        epsilon = after.epsilon(limit.delta)
        if epsilon <= limit.epsilon * _ROUNDING:
            return
        where = "the ledger of this process" if self.path is None else self.path.name  # peers see this: no folder
        raise PrivacySpent(
            f"the privacy budget is spent: round {round + 1} would make epsilon {epsilon:.4g} of at most "
            f"{limit.epsilon:g}, at delta {limit.delta:g}, which is {whose}; {len(self.charges)} charges are in "
            f"{where}{hint}"
        )

    @contextmanager
    def _turn(self, file: BinaryIO) -> Iterator[None]:
        """Lock the file for this process, and read all lines that others have added."""
        if file.closed:
            raise JournalError(f"the privacy ledger {self.path} was closed after an error; start this node again")
        try:
            _lock(file, self.path)
            self._catch_up(file)
        except OSError as error:
            file.close()
            raise _unusable(self.path, error) from error
        try:
            yield
        finally:
            if not file.closed:
                lock_file(file, "none")

    def _catch_up(self, file: BinaryIO) -> None:
        status = os.fstat(file.fileno())
        if status.st_size < self._end or not status.st_nlink:
            file.close()
            raise JournalError(
                f"the privacy ledger {self.path} was cut or deleted while it was in use; nothing is released from "
                "these data until it is restored from a copy and this node is started again"
            )
        file.seek(self._end)
        content = file.read()
        whole = content[: content.rfind(b"\n") + 1]
        try:
            for charge, line in _parsed(whole, self._head, self.path, len(self.charges)):
                self._take(charge, line)
        except JournalError:
            file.close()
            raise
        if len(whole) < len(content):  # an unfinished charge: it was not confirmed, so nothing was released
            file.truncate(self._end)
            sync_descriptor(file.fileno())

    def _append(self, file: BinaryIO, lines: list[bytes]) -> None:
        content = b"".join(line + b"\n" for line in lines)
        file.seek(self._end)
        try:
            if file.write(content) < len(content):
                raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
            sync_descriptor(file.fileno())
        except OSError as error:
            with suppress(OSError):  # if this fails, the next reader drops the rest of the line
                file.truncate(self._end)
            file.close()  # the process must read the file again to know the disk's state
            raise JournalError(
                f"the privacy ledger {self.path} cannot be written: {error.strerror or error}"
            ) from error
        for line in lines:
            self._take(msgspec.json.decode(line, type=Charge), line)

    def _take(self, charge: Charge, line: bytes) -> None:
        self.spent += charge.spent
        node = charge.run, charge.seat
        self._nodes[node] = self._nodes.get(node, Spent()) + charge.spent
        self.charges.append(charge)
        self._head = _hash(line)
        self._originals.add(charge.copied or self._head)
        self._end += len(line) + 1

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


def _lines_of(path: Path) -> list[tuple[Charge, bytes]]:
    """The lines of another ledger, whose name is its file's name. The file is not changed. Raises JournalError."""
    try:
        with path.open("rb") as file:
            lock_file(file, "shared")
            content = file.read()
    except BlockingIOError as error:
        raise JournalError(
            f"the privacy ledger {path} is in use by another process, which spends the same budget; end that one first"
        ) from error
    except OSError as error:
        raise JournalError(f"the privacy ledger {path} cannot be read: {error.strerror or error}") from error
    return list(_parsed(content[: content.rfind(b"\n") + 1], _hash(path.stem.encode()), path))


def _parsed(content: bytes, head: str, path: Path | None, known: int = 0) -> Iterator[tuple[Charge, bytes]]:
    """Parse whole lines after the first `known` ones, the last of which has the hash `head`. Raises JournalError."""
    for number, line in enumerate(content.split(b"\n")[:-1], start=known + 1):
        try:
            charge = msgspec.json.decode(line, type=Charge, strict=True)
            if charge.before != head:
                raise ValueError("it does not follow the previous line")
            _ = charge.spent  # checks the numbers
        except (msgspec.MsgspecError, ValueError) as error:
            raise JournalError(
                f"the privacy ledger {path} is damaged in line {number} ({error}); nothing is released from these "
                "data until it is restored from a copy"
            ) from error
        head = _hash(line)
        yield charge, line


def _opened(path: Path) -> BinaryIO:
    """Open the file, and create it if necessary, readable for its owner only."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    file = os.fdopen(os.open(path, os.O_RDWR | os.O_CREAT, 0o600), "r+b", buffering=0)
    try:
        sync(path.parent)
    except OSError:
        file.close()
        raise
    return file


def _lock(file: BinaryIO, path: Path | None) -> None:
    """Lock the file. Raises JournalError if other processes do not release it in time."""
    until = time.monotonic() + _LOCK_SECONDS
    while True:
        try:
            lock_file(file, "exclusive")
        except BlockingIOError as error:
            if time.monotonic() > until:
                raise JournalError(
                    f"the privacy ledger {path} has been locked by another process for {_LOCK_SECONDS:g} s; end that "
                    "process, or wait until it has finished"
                ) from error
            time.sleep(_RETRY_SECONDS)
        else:
            return


def _unusable(path: Path | None, error: OSError) -> JournalError:
    return JournalError(f"the privacy ledger {path} cannot be used: {error.strerror or error}")


def _hash(line: bytes) -> str:
    return hashlib.blake2b(line, digest_size=16, person=b"p2pfl-privacy").hexdigest()
