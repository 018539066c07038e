"""Counts the DP-SGD steps of a script, and charges them to the host's ledger before their result leaves."""

import math
import threading
import weakref
from bisect import bisect_left
from contextlib import suppress
from functools import partial
from pathlib import Path

from p2pfl.errors import PrivacySpent
from p2pfl.host.monitoring.status import BudgetStatus, PrivacyAnswer
from p2pfl.journal.disk import Folder
from p2pfl.privacy.host_ledgers import HostLedgers
from p2pfl.privacy.ledger import Limit, PrivacyLedger
from p2pfl.privacy.pld import Steps
from p2pfl.privacy.spec import UNCOVERED
from p2pfl.privacy.spent import Spent

__all__ = ["RecordBudget"]


class RecordBudget:
    """A step is allowed only if it can be charged. It is charged later, so a training that a kill has lost is free."""

    def __init__(self, limit: Limit, ledgers: HostLedgers, *, is_simulated: bool) -> None:
        """`limit`: the script's, for all runs on these data. Raises ConfigError and JournalError."""
        self.limit = limit
        self.is_simulated = is_simulated
        self.refusal = ""
        """A sentence, once a step was beyond a limit. No further step is allowed in this process."""
        self.uncovered = ""
        """The words for a training of this model for which no epsilon holds."""
        self.ledgers = ledgers
        self._home: Path | None = None
        self._is_guarded = False
        self._uncharged = Spent()
        self._is_overdrawn = False  # steps beyond a limit are in the model
        self._kind = (0.0, 0.0)  # the sampling rate and the noise multiplier of the last step
        self._allowed = 0  # further steps of that kind that are known to fit
        self._usual = 1  # the steps of the last charge
        self._turn = threading.Lock()  # the thread of a cancelled charge goes on
        self._open("", None, None)

    def enter_run(self, run: str, seat: int | None, cap: Limit | None, home: Path | None) -> None:
        """Charge further steps to this run. `cap`: the limit of the site's policy. Raises JournalError.

        `seat`: given in a trial on one host, where the other members of the run have other rows, but this ledger.
        """
        with self._turn:
            self._closing()
            self._open(run, seat, cap)
            self._is_guarded = True
            self._home = home
            if home is not None:
                self._ledger.keep_copy(home)
                self.void(bytes(Folder(home).read(UNCOVERED) or b"").decode(errors="replace") or self.uncovered)

    def leave_run(self) -> None:
        """Charge each further step at once, since no guard will."""
        self._is_guarded = False

    def void(self, what: str) -> None:
        """Record a training for which no epsilon holds, unless `what` is empty. Raises JournalError."""
        self.uncovered = self.uncovered or what
        if what and self._home is not None and not (self._home / UNCOVERED).exists():
            Folder(self._home).store(UNCOVERED, what.encode())

    def _open(self, run: str, seat: int | None, cap: Limit | None) -> None:
        self._run = run
        self._seat = seat
        self._ledger: PrivacyLedger = self.ledgers.of_data(seat, unit="example")
        self._ledger.limit = cap
        self._closing = weakref.finalize(self, self._ledger.close)
        self._allowed = 0

    @property
    def _charged(self) -> Spent:
        return self._ledger.spent if self._seat is None else self._ledger.spent_in(self._run)

    @property
    def epsilon(self) -> float:
        """That of all runs on these data, with the steps that are not charged yet."""
        with self._turn:
            self._ledger.refresh()
            return math.inf if self.uncovered else (self._charged + self._uncharged).epsilon(self.limit.delta)

    @property
    def has_uncharged(self) -> bool:
        return bool(self._uncharged.steps)

    def take_step(self, rate: float, multiplier: float) -> bool:
        """Count a step. Returns False if it is beyond a limit, and must not be made."""
        with self._turn:
            if self.refusal:
                return False
            known = len(self._ledger.charges)
            if not self._is_guarded:
                self._ledger.refresh()
            if self._kind != (rate, multiplier) or len(self._ledger.charges) > known:
                self._kind = rate, multiplier
                self._allowed = 0
            if not self._allowed:
                self._allowed = self._most_steps()
            if not self._allowed:
                self.refusal = self._refusal(self._broken_limit(1), self._uncharged)
                return False
            self._allowed -= 1
            self._uncharged += Spent(steps=(Steps(rate, multiplier, 1),))
            if not self._is_guarded:  # nobody would charge it before the model leaves
                self._ledger.charge(self._run, 0, self._uncharged, 0, self.limit.delta)
                self._uncharged = Spent()
                self._usual += 1
            return True

    def _most_steps(self) -> int:
        """Look a round ahead, since an epsilon takes longer to compute than a small step."""
        self._ledger.refresh()
        wanted = max(self._usual, _count(self._uncharged))
        if self._broken_limit(wanted) is None:
            return wanted
        return bisect_left(range(1, wanted), True, key=lambda steps: self._broken_limit(steps) is not None)

    def _broken_limit(self, steps: int) -> Limit | None:
        cost = self._uncharged + Spent(steps=(Steps(*self._kind, steps),))
        for spent, limit in ((self._charged, self.limit), (self._ledger.spent, self._ledger.limit)):
            if limit is not None and (spent + cost).epsilon(limit.delta) > limit.epsilon:
                return limit
        return None

    def _refusal(self, limit: Limit | None, leaving: Spent) -> str:
        """`leaving`: the steps that will still be charged."""
        limit = limit or self.limit
        spent = self._charged if limit is self.limit else self._ledger.spent
        epsilon = (spent + leaving).epsilon(limit.delta)
        return (
            f"the privacy budget is spent: the steps in {self._ledger.path} have an epsilon of {epsilon:.3g}, and "
            f"{limit.option} is {limit.epsilon:g}, so the optimizer makes no more steps, and this site adds nothing "
            "more; raise that limit or, if other sites or runs have charged it for other people's data, give each "
            "data set its own name in RecordNoise(privacy_data=...), or for a job as ledger in site.toml"
        )

    def charge(self, round: int, *, is_forced: bool = False) -> bool:
        """Put the steps so far on disk. Returns whether their result may leave. It blocks. Raises JournalError.

        They are refused only if another process has spent the budget meanwhile. `is_forced`: record them even then,
        because their result is stored, and could leave after a restart with a higher limit.
        """
        with self._turn:
            if not self.has_uncharged:
                return not self._is_overdrawn
            charge = partial(self._ledger.charge, self._run, round, self._uncharged, delta=self.limit.delta)
            with suppress(PrivacySpent):
                charge(most=self.limit.epsilon)
                self._note_charge()
                return True
            self.refusal = self._refusal(self._broken_limit(0), Spent())
            if is_forced:
                cap, self._ledger.limit = self._ledger.limit, None
                charge(most=0)
                self._ledger.limit = cap
                self._is_overdrawn = True
                self._note_charge()
            return False

    def _note_charge(self) -> None:
        self._usual = _count(self._uncharged)
        self._uncharged = Spent()
        self._allowed = 0  # the ledger now has the charges of other processes, too

    def status(self) -> tuple[PrivacyAnswer, BudgetStatus | None]:
        """The charged epsilon, against the lower of the limits."""
        if self.uncovered:
            return PrivacyAnswer("No guarantee", f"No epsilon covers {self.uncovered}."), None
        spent, limit = self._charged, self.limit
        if (cap := self._ledger.limit) is not None and cap.epsilon < limit.epsilon:
            spent, limit = self._ledger.spent, cap
        epsilon = spent.epsilon(limit.delta)
        earlier = sum((each.spent for each in self._ledger.charges if each.run != self._run), Spent())
        budget = BudgetStatus(spent=epsilon, limit=limit.epsilon, earlier=earlier.epsilon(limit.delta))
        answer = f"{epsilon:.2f} of {limit.epsilon:g}{', and used up' * bool(self.refusal)}"
        if self.is_simulated:
            return PrivacyAnswer(
                "No guarantee", f"The noise follows from the seed. A host would have {answer}."
            ), budget
        return PrivacyAnswer(
            answer, f"At delta {limit.delta:.2g}, for each record, over all runs on these data."
        ), budget


def _count(spent: Spent) -> int:
    return sum(each.times for each in spent.steps)
