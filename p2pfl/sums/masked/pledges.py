"""A member's record of what it has given to sums, and of the sums that it has helped to reveal.

Two sums can reveal a vector. If a member is in only one of them, and the others give nearly the same both times, their
difference is nearly that member's vector. So each vector has a *basis*, such as the model that it was trained from, and
a member refuses a basis once it has helped to reveal a sum with its vector from it. Revealing a sum takes several
honest members, and none of them is in a later sum from the same basis. Therefore no combination of such sums can single
out one member. A sum that fails before anything is revealed may begin again from the same basis.

A sum can also be revealed without some of its members, who never hear of it. So a member records where it has masked a
vector. That vector enters no other *step*, and after a list that could do without it, no list of a minority; see
known_hosts.py. A member reveals only one sum for each step. In a course, all members of a sum have the same basis,
which therefore serves as the step.

Sums from two different bases can also be compared. The more similar these are, the more that reveals. Only noise
protects against it.

Each pledge takes one sync. If the host's SumRecord has a file, the pledge is synced there. The journal then gets it
without a sync, for a run folder that is moved to a host without that file. Steps and masked vectors are only in the
journal, and are synced there.

The journal's file is written anew for each pledge, so it must stay short. Where a run has no end and no SumRecord, as
in a group, that file has only the newest bases. The others lie in a second one, which is written much less often.
"""

from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from typing import NamedTuple

import msgspec

from p2pfl.errors import AggregationAborted, JournalError
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.sum_record import SumRecord

__all__ = ["UNSAVED", "MaskedFor", "Pledges", "Promise"]

UNSAVED = "the node sends nothing, because it cannot save a record of it"
_MAX_REMEMBERED = 1000
_BATCH = 64  # bases that move to the second file together; more would lengthen each pledge, fewer the extra writes
_MAX_SAVED = 16  # beside a record, since the journal's file is written anew in each round
_MAX_OPEN = 8  # vectors that are masked and not revealed; an older one counts as used
_USED = "this node has already helped to reveal a sum with these values, or with an update from the same model"


class MaskedFor(NamedTuple):
    """The sessions that have got a masked vector."""

    step: int | None
    """None in a course."""
    is_dispensable: bool
    """Whether the others could unmask one of them without this member."""


class Promise(NamedTuple):
    """The members of a sum that a value has entered; see peer_protocol/calls/repeats.py."""

    step: int
    version: int
    """That of the group's state at this step."""
    members: str
    """A digest of their ids."""
    seats: list[tuple[int, int]]
    """As `Runs`."""


class Pledges:
    """Saves each step before the member takes it, so that the member still refuses after a restart."""

    def __init__(
        self, journal: Journal | None, minimums: SiteMinimums, *, is_endless: bool = False, reads_given: bool = True
    ) -> None:
        """`is_endless`: keep only the latest bases in the journal; `record` goes back further. `reads_given`: whether
        the member decides anything by `given`; if not, it stays empty.

        Raises JournalError if the saved record is damaged.
        """
        self.record = minimums.record or SumRecord(is_short=is_endless)
        """The sums of other runs too."""
        self.given: deque[str] = deque(maxlen=_MAX_REMEMBERED)
        """The digests of the vectors that were sent."""
        self.revealed = ""
        """A hash of the last revealed session and its survivors."""
        self.revealed_session = ""
        """The nonce of that session."""
        self.revealed_step = -1
        """The last step for which this member has revealed."""
        self.promises: dict[str, Promise] = {}
        """By the names of their calls. `give` and `reveal` save them."""
        self._masked: dict[str, MaskedFor] = {}  # by basis, until it is used
        self._is_masked_unsynced = False
        self._used: dict[str, None] = {}
        self._journal = journal
        self._sessions_per_hour = minimums.sessions_per_hour
        self._is_endless = is_endless
        self._reads_given = reads_given
        self._saved = slice(None if minimums.record is None else -_MAX_SAVED, None)
        self._has_second_file = is_endless and minimums.record is None
        self._added = 0  # the number of bases that were read from the first file, or used since
        self._moved = 0  # the number of these that the second file has got
        if journal is not None:
            self._read(journal)

    def _read(self, journal: Journal) -> None:
        if self._is_endless and (earlier := journal.intact(JournalEntry.SECAGG_EARLIER)) is not None:
            self._used = dict.fromkeys(str(earlier["models"]).split())
        if (kept := journal.intact(JournalEntry.SECAGG)) is not None:
            if self._reads_given:
                self.given.extend(str(kept["given"]).split())
            self.revealed = str(kept["revealed"])
            self.revealed_session = str(kept.get("session", ""))
            self.revealed_step = int(kept.get("step", -1))
            self._masked = msgspec.json.decode(str(kept.get("masked", "{}")), type=dict[str, MaskedFor])
            self.promises = msgspec.json.decode(str(kept.get("promises", "{}")), type=dict[str, Promise])
            for basis in str(kept.get("models", "")).split():
                self._used.pop(basis, None)  # a killed process may have moved it without a sync
                self._add(basis)
        if self.record.has_file:  # after a power failure, it is ahead of the journal
            self.given.extend([digest for digest in self.record.given if digest not in self.given])
            self.revealed_session = self.record.revealed_session or self.revealed_session

    def _add(self, basis: str) -> None:
        self._masked.pop(basis, None)
        if basis not in self._used:
            self._used[basis] = None
            self._added += 1
        if self._is_endless and len(self._used) > _MAX_REMEMBERED:
            del self._used[next(iter(self._used))]

    def is_used(self, basis: str) -> bool:
        """Whether this member has helped to reveal a sum with its vector from this basis."""
        return basis in self._used or self.record.is_used(basis)

    def is_spent(self, basis: str, step: int | None) -> bool:
        """Whether the vector from this basis must stay out of a step, since a revealed sum may have it.

        It reads no file, and so does not know of other runs; see `is_used`.
        """
        masked = self._masked.get(basis)
        return basis in self._used or (masked is not None and masked.step != step)

    def is_begun(self, step: int) -> bool:
        """Whether this member has masked a vector for this step."""
        return step == self.revealed_step or any(each.step == step for each in self._masked.values())

    def enter_minority(self, basis: str) -> None:
        """Raise AggregationAborted if the others may have unmasked a sum with this vector. It then counts as used."""
        if (masked := self._masked.get(basis)) is not None and masked.is_dispensable:
            self._retire(basis)
            raise AggregationAborted("the hosts that are missing may have unmasked a sum with these values")

    def note_masked(self, basis: str, masked: MaskedFor, *, outlives_process: bool) -> None:
        """Record a session that is about to get a vector. `give` saves that."""
        before = self._masked.get(basis)
        if before is None or (masked.is_dispensable and not before.is_dispensable):
            self._masked[basis] = masked
            self._is_masked_unsynced |= outlives_process
        if len(self._masked) > _MAX_OPEN:
            self._retire(next(iter(self._masked)))

    def _retire(self, basis: str) -> None:
        """Treat a masked vector as revealed. The record keeps that for longer than the journal does."""
        self._add(basis)
        with _saving():
            self.record.use(basis)

    def begin(self, basis: str, step: int | None = None, *, is_counted: bool = False) -> None:
        """Count a session for a vector from this basis. Raises AggregationAborted if it must not enter one.

        `is_counted`: whether it replaces a session that has ended before it had a list of members.
        """
        if self.is_used(basis) or self.is_spent(basis, step):
            raise AggregationAborted(_USED)
        if step is not None and step <= self.revealed_step:
            raise AggregationAborted("this node has already helped to reveal a sum for this step")
        if not is_counted:  # without a limit, nothing depends on the count before `give` syncs it
            self.record.begin(self._sessions_per_hour, durable=self._sessions_per_hour > 0)

    async def give(self, digest: str) -> None:
        """Record that a vector is about to be sent. Raises AggregationAborted if that fails."""
        if self._reads_given and digest not in self.given:
            self.given.append(digest)
        with _saving():
            if self._reads_given:
                self.record.give(digest)
                await self.record.flush()
            await self._save(durable=self._is_masked_unsynced or (self._reads_given and not self.record.has_file))
        self._is_masked_unsynced = False

    async def reveal(self, basis: str, session: str, step: int | None = None) -> None:
        """Record that the member is about to help to reveal a sum. Raises AggregationAborted if that fails."""
        is_new = basis not in self._used
        if is_new and not self.record.use(basis, session, durable=False):
            raise AggregationAborted(_USED)  # in another run that goes on at the same time
        self._add(basis)
        self.revealed_session = session
        if step is not None:
            self.revealed_step = step
        with _saving():
            await self.record.flush()
            await self._save(durable=step is not None or not (is_new and self.record.has_file))

    async def _save(self, *, durable: bool) -> None:
        if self._journal is None:
            return
        added = self._added
        if self._has_second_file and added - self._moved >= _BATCH:  # synced before the first file drops them
            await self._journal.keep(JournalEntry.SECAGG_EARLIER, {"models": " ".join(self._used)})
            self._moved = added
        kept: dict[str, str | int] = {
            "given": " ".join([*self.given][self._saved]),
            "revealed": self.revealed,
            "session": self.revealed_session,
            "step": self.revealed_step,
            "masked": msgspec.json.encode(self._masked).decode(),
            "models": " ".join(self._newest_bases()),
        }
        if self.promises:
            kept["promises"] = msgspec.json.encode(self.promises).decode()
        await self._journal.keep(JournalEntry.SECAGG, kept, durable=durable)

    def _newest_bases(self) -> list[str]:
        bases = [*self._used]
        if not self._has_second_file:
            return bases[self._saved]
        unmoved = self._added - self._moved
        return bases[max(0, len(bases) - unmoved) :]


@contextmanager
def _saving() -> Iterator[None]:
    try:
        yield
    except JournalError as error:
        raise AggregationAborted(UNSAVED) from error
