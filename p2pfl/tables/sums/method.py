"""The parts of a method on tables: pure functions that answer a question, and that advance by the total."""

from collections.abc import Sequence
from dataclasses import KW_ONLY, dataclass, replace
from typing import Literal, Protocol

from p2pfl.bounds import bounded, check_bounds
from p2pfl.data.site_table import SiteTable
from p2pfl.privacy.policy import MIN_ROWS
from p2pfl.sums.protocols.exact import Summand, SumWords, Total

__all__ = ["Question", "TableMethod", "TableSettings", "UnmaskedAnswer", "run_alone"]


@dataclass(frozen=True, slots=True)
class TableSettings:
    """The settings that all methods on tables share (table [course])."""

    name: str = ""
    rounds: int = bounded(100, least=1)
    """The maximum number of rounds."""
    _: KW_ONLY
    privacy: Literal["masked", "plain"] = "masked"
    """`masked`: whoever adds sees only the totals of all sites; this needs three sites. `plain`: it sees each site's
    sums."""
    min_rows: int = bounded(MIN_ROWS, least=0)
    """The fewest rows behind a published value. Each site needs so many rows, and its policy can raise the limit."""
    server_trains: bool = False
    """Seat 0 has rows too, which count like those of any site."""
    rejoin_seconds: float = bounded(30.0, least=0)
    """At the end, a node that is cut off has this much time to reconnect for the result. Until then, a lost site is
    awaited without a limit."""

    def __post_init__(self) -> None:
        check_bounds(self, "course")

    @property
    def exposed(self) -> str:
        """A note for the user on what others can learn, besides single rows; see course/policy/exposure.py."""
        seen = "every total" if self.privacy == "masked" else "the sums of each single site"
        return f"whoever adds the sums sees {seen}, small counts included"


@dataclass(frozen=True, slots=True)
class Question:
    """The next question of a method. Sites get `content`; `state` stays with whoever adds."""

    state: bytes
    content: bytes
    summed: bool = True
    """Whether sites `answer` it. Otherwise each `tell`s something of its own, without masks."""
    same_round: bool = False
    """Whether it belongs to the round of the question before. A restart repeats a round from its first question."""
    history: tuple[bytes, ...] = ()
    """Entries that this sum builds on, such as the trees so far. Later questions may add to them, but not change them.
    Each travels to a site only once."""


@dataclass(frozen=True, slots=True)
class UnmaskedAnswer:
    """The unmasked answer of one site. Nothing has checked the content yet."""

    site: str
    content: bytes


class TableMethod(Protocol):
    """A method without any state of its own. Equal arguments give equal bytes, so peers can advance by themselves.

    Questions and answers come from other nodes: raise CourseError for a bad one, or msgspec.DecodeError for a bad
    question. Any other exception in `advance` counts as an error of the method.
    """

    def check(self, table: SiteTable) -> None:
        """Raise ConfigError if the settings do not suit a site's table."""

    def start(self) -> Question:
        """The first question."""

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The share of one site in a sum. `history`: that of the `Question`. Peers may ask in any order."""

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """Give a site's answer without masks. `min_rows`: the limit of its policy."""

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """The next question, or the result as a JSON object. `total`: the sum, or what sites have told, by seat."""

    @property
    def result(self) -> type:
        """The type as which its result can be decoded."""


def run_alone(method: TableMethod, tables: Sequence[SiteTable], min_rows: int = 0) -> bytes:
    """The result of a method on tables that are all here, without messages or masks. Raises CourseError."""
    tables = [replace(table, place=place, min_rows=min_rows) for place, table in enumerate(tables)]
    question: Question | bytes = method.start()
    while isinstance(question, Question):
        total: Total | list[UnmaskedAnswer]
        if question.summed:
            answers = (method.answer(question.content, each, question.history) for each in tables)
            words, *others = (SumWords.of(answer, len(tables)) for answer in answers)
            for other in others:
                words.add(other.content())
            total = words.total()
        else:
            total = [UnmaskedAnswer(each.name, method.tell(question.content, each, min_rows)) for each in tables]
        question = method.advance(question.state, total)
    return question
