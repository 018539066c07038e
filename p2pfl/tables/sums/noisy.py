"""Methods on tables with differential privacy. Nothing but noisy sums leaves a site, whatever it is asked.

Such a method is a generator that reads from top to bottom: it yields a question, and gets the noisy total. A site
charges its ledger for the whole run before its first answer, and then keeps count of the shares that questions take.
Held-out persons are in no other sum, so their sums have a budget of their own.
"""

import hashlib
import math
from collections.abc import Generator, Sequence
from dataclasses import dataclass
from typing import NamedTuple, Protocol

import msgspec
import numpy as np
from numpy.typing import NDArray

from p2pfl.crypto.signing import Signer
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import AggregationAborted, CourseError, MethodFailed
from p2pfl.journal.entries import JournalEntry
from p2pfl.journal.journal import Journal
from p2pfl.privacy.account import Account
from p2pfl.privacy.noise import Keyed, Source
from p2pfl.privacy.noisy_sums import NoisyTotal, RowTerms, SumNoise
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.system.offload import offload
from p2pfl.tables.sums.method import Question, UnmaskedAnswer

__all__ = ["MAX_SUMS", "BoundedMethod", "NoisyAnswers", "NoisyMethod", "NoisyQuestion"]

MAX_SUMS = 2000
"""The most questions that a site answers in a run."""
_ROUNDING = 1 + 1e-12  # for shares that should add up to exactly 1
_WORK = 64  # an answer takes as long as so many passes over the table


class NoisyQuestion(NamedTuple):
    """A question of a method. Sites get `content` in MessagePack."""

    content: msgspec.Struct
    share: float
    """Its share of the privacy budget."""
    held_out: bool = False
    """Whether it is about the held-out rows, and not the others."""
    history: tuple[bytes, ...] = ()
    begins_round: bool = False


class BoundedMethod(Protocol):
    """A method whose sums have bounded terms for each row."""

    def check(self, table: SiteTable) -> None:
        """Raise ConfigError if a site's table lacks what the course lists."""

    def held_out(self, table: SiteTable) -> NDArray[np.bool_]:
        """The rows that only measure the model. That must follow from the course, and from each person's own rows."""

    def terms(self, history: Sequence[bytes], question: bytes, table: SiteTable) -> RowTerms:
        """The terms of all rows. It may raise for a bad question, but never because of a row."""

    def steps(self, noise: SumNoise) -> Generator[NoisyQuestion, NoisyTotal, msgspec.Struct]:
        """Ask the questions, and return the result. Equal totals give equal bytes on every host."""

    @property
    def result(self) -> type:
        """The type as which its result can be decoded."""


class _Posed(msgspec.Struct, array_like=True):
    """A question as it travels."""

    content: bytes
    share: float
    held_out: bool


class NoisyMethod:
    """A BoundedMethod as the TableMethod of whoever adds. Its state is the totals so far."""

    def __init__(self, method: BoundedMethod, noise: SumNoise) -> None:
        self.method, self.noise = method, noise
        self.check, self.result = method.check, method.result
        self.start()

    def start(self) -> Question:
        """Begin the steps anew, and give the first question."""
        self._steps = self.method.steps(self.noise)
        self._asked, self._state = next(self._steps), b""
        return self._question()

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """Refuse: a site answers through `NoisyAnswers`."""
        raise CourseError("this site gives only sums with noise")

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """Refuse, as the course lists all columns and values."""
        raise CourseError("this site gives only sums with noise")

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Give the method a total. After a restart, it first gets all earlier ones again."""
        assert isinstance(total, Total), "all questions are sums"
        if state != self._state:
            self.start()
            at = 0
            while at < len(state):
                end = at + 4 + int.from_bytes(state[at : at + 4])
                self._take(state[at + 4 : end])
                at = end
        try:
            self._take(msgspec.msgpack.encode({name: each.tolist() for name, each in total.counts.items()}))
        except StopIteration as end:
            return msgspec.json.encode(end.value)
        return self._question()

    def _take(self, entry: bytes) -> None:
        self._state += len(entry).to_bytes(4) + entry
        total = {name: np.array(each, np.int64) for name, each in msgspec.msgpack.decode(entry).items()}
        self._asked = self._steps.send(self.noise.decode(total, self._asked.share))

    def _question(self) -> Question:
        asked = self._asked
        content = msgspec.msgpack.encode(_Posed(msgspec.msgpack.encode(asked.content), asked.share, asked.held_out))
        return Question(self._state, content, same_round=not asked.begins_round, history=asked.history)


class _Spending(msgspec.Struct):
    """A site's record of a run, which is on its disk before an answer leaves."""

    nonce: bytes
    shares: dict[str, tuple[float, bool]] = {}
    """By the digest of each question: its share, and whether it was about the held-out rows."""


@dataclass(eq=False)
class NoisyAnswers:
    """The answers of one site. A question gets the same noise again, also after a restart, and so costs only once."""

    method: NoisyMethod
    table: SiteTable
    account: Account
    journal: Journal | None
    signer: Signer | None
    source: Source
    """For the nonce from which, with the node's key, all noise follows."""

    def __post_init__(self) -> None:
        kept = None if self.journal is None else self.journal.intact(JournalEntry.NOISY_SUMS)
        self._spending = None if kept is None else msgspec.json.decode(str(kept["spending"]), type=_Spending)
        self._held = self.method.method.held_out(self.table)
        self._weights = _person_weights(self.table)

    async def answer(self, history: Sequence[bytes], question: bytes) -> Summand:
        """The noisy share of this site. Raises CourseError if the budget is spent, and msgspec.DecodeError."""
        posed = msgspec.msgpack.decode(question, type=_Posed)
        digest = hashlib.sha256(msgspec.msgpack.encode((history, posed))).hexdigest()
        nonce = await self._pay(digest, posed)
        secret = b"" if self.signer is None else self.signer.sign(b"p2pfl noisy sums v1\0" + nonce).encode()
        source = Keyed(hashlib.sha256(nonce + secret + digest.encode()).digest())  # the run's folder is not enough
        size = _WORK * len(self.table) * len(self.table.columns)
        return await offload(size, self._noisy, history, posed, source)

    def _noisy(self, history: Sequence[bytes], posed: _Posed, source: Source) -> Summand:
        with np.errstate(all="ignore"):
            try:
                terms = self.method.method.terms(history, posed.content, self.table)
            except (LookupError, ValueError) as error:
                raise MethodFailed(
                    f"the code of the method has failed on this question ({type(error).__name__}); please report this"
                ) from error
            weights = self._weights * (self._held == posed.held_out)
            return Summand(self.method.noise.encode(terms, weights, posed.share, source))

    async def _pay(self, digest: str, posed: _Posed) -> bytes:
        """Record the share of a question, unless it was asked before. Returns the nonce."""
        if self._spending is None:
            if self.account.ledger.of(self.account.run):
                raise AggregationAborted("this site has lost its record of this run; start a new one with --fresh")
            self._spending = _Spending(self.source.draw(32))
            await self._keep()  # first, so that a crash never leaves a charge without its record
        nonce, shares = self._spending.nonce, self._spending.shares
        if not shares and not self.account.ledger.of(self.account.run):
            self.account.charge(0)
        if digest not in shares:
            spent = math.fsum(share for share, held_out in shares.values() if held_out == posed.held_out)
            if not 0 < posed.share <= _ROUNDING - spent or len(shares) >= MAX_SUMS:
                raise AggregationAborted("this question needs more of privacy.epsilon than the run has left")
            shares[digest] = posed.share, posed.held_out
        await self._keep()
        return nonce

    async def _keep(self) -> None:
        if self.journal is not None:
            await self.journal.keep(JournalEntry.NOISY_SUMS, {"spending": msgspec.json.encode(self._spending).decode()})


def _person_weights(table: SiteTable) -> Numbers:
    """(rows,) one over the number of rows of each row's person."""
    if table.persons is None:
        return np.ones(len(table))
    _, places, rows = np.unique(table.persons, return_inverse=True, return_counts=True)
    return 1 / rows[places]
