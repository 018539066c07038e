"""Makes a method on tables from two pure functions on plain data. It is the way for a user's own method."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

import msgspec
import numpy as np
from numpy.typing import ArrayLike, NDArray

from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError
from p2pfl.rounds.algorithm import Algorithm
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.sums.method import Question, TableSettings, UnmaskedAnswer

__all__ = ["FinalResult", "FunctionMethod", "sum_algorithm"]

_Plain = dict[str, Any]


@dataclass(frozen=True, slots=True)
class FinalResult:
    """The end of a method on tables. Every node gets `values`, which must fit into JSON."""

    values: Mapping[str, Any]


_Answer = Callable[[_Plain, SiteTable], Mapping[str, ArrayLike]]
_Advance = Callable[[_Plain, dict[str, NDArray[Any]]], _Plain | FinalResult]


@dataclass(frozen=True, slots=True)
class FunctionMethod:
    """The functions of `sum_algorithm` as a TableMethod."""

    settings: TableSettings
    answering: _Answer
    advancing: _Advance
    result = _Plain

    def check(self, table: SiteTable) -> None:
        """Accept any table: only the first answer shows what the method reads."""

    def start(self) -> Question:
        """The settings are the first question."""
        return _question(asdict(self.settings))

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """Whole numbers are added in 64 bits, and others in 192. A name carries the shape of its array."""
        counts, reals = {}, {}
        for name, value in self.answering(msgspec.msgpack.decode(question, type=_Plain), table).items():
            array = np.asarray(value)
            key = msgspec.json.encode((name, array.shape)).decode()
            if array.dtype.kind in "iub":
                counts[key] = array.ravel()
            elif array.dtype.kind == "f" and np.isfinite(array).all():
                reals[key] = array.ravel()
            else:
                raise CourseError(f"the answer {name!r} is not all finite numbers; leave out the missing cells (NaN)")
        return Summand(counts, reals)

    def tell(self, question: bytes, table: SiteTable, min_rows: int) -> bytes:
        """Refuse, as nothing leaves a site but sums."""
        raise CourseError("this site gives only sums")

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Pass on the totals in the shapes of the answers."""
        assert isinstance(total, Total), "all questions are sums"
        totals, reals = {}, {key: np.array(each, float) for key, each in total.reals.items()}
        for key, values in {**total.counts, **reals}.items():
            name, shape = msgspec.json.decode(key, type=tuple[str, tuple[int, ...]])
            totals[name] = np.reshape(values, shape)[()]
        following = self.advancing(msgspec.msgpack.decode(state, type=_Plain), totals)
        if isinstance(following, FinalResult):
            return msgspec.json.encode(dict(following.values), enc_hook=_listed)
        return _question(following)


def _listed(value: object) -> object:
    if isinstance(value, np.ndarray | np.generic):
        return value.tolist()
    raise CourseError(f"advance has returned a {type(value).__name__}; use numbers, texts, lists, dicts and arrays")


def _question(content: object) -> Question:
    if not isinstance(content, dict):
        raise CourseError(f"advance has returned a {type(content).__name__}; return a dict or a FinalResult")
    encoded = msgspec.msgpack.encode(content, enc_hook=_listed)
    return Question(encoded, encoded)


def sum_algorithm(
    name: str, answer: _Answer, advance: _Advance, settings: type[TableSettings] = TableSettings
) -> Algorithm:
    """Declare a method on tables by two pure functions.

    `answer(question, table)` gives a site's numbers or arrays by name. `advance(question, total)` gets their sums over
    all sites, and gives the next question or a `FinalResult`. A question is a dict; the first has the settings.
    """
    from p2pfl.tables.sums.engine import table_algorithm  # noqa: PLC0415 - only methods on tables need it

    return table_algorithm(name, settings, lambda context: FunctionMethod(context.settings, answer, advance))
