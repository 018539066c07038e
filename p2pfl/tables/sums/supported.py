"""Adds one sum before the first on each design, by which a site learns how well other sites' rows hide its own.

The total comes back with every question on that design. See leverage.py for its content.
"""

import hashlib
from collections.abc import Sequence
from dataclasses import dataclass, replace
from typing import cast

import msgspec
import numpy as np
from msgspec import Struct
from numpy.typing import NDArray

from p2pfl.data.site_table import Counts, Numbers, SiteTable
from p2pfl.errors import CourseError
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.sums.added import AddedRows, DesignedMethod
from p2pfl.tables.sums.leverage import BlockFit
from p2pfl.tables.sums.method import Question, TableMethod, UnmaskedAnswer

__all__ = ["DesignFindings", "SupportedMethod"]

_MARK = b"\xc1"  # begins no other question or state, as msgpack never uses it
_OWN_SHARE = 0.99  # of all that decides an estimate


class _Support(Struct):
    """The total. `lone`: the places in `AddedRows.behind` to which only one site adds."""

    products: bytes
    lone: list[int]


class _Supported(Struct):
    """A question on a design. Without the support, it asks for that."""

    content: bytes
    support: _Support | None = None


class _SupportState(Struct):
    key: bytes
    question: Question
    support: _Support | None = None


@dataclass(frozen=True, slots=True, eq=False)
class DesignFindings:
    """The result of judging a design at one site. Masks are over the rows of its table."""

    added: AddedRows
    origins: Counts
    """The place of each row among all rows of the data."""
    owners: Counts
    """The person of each row."""
    fitted: NDArray[np.bool_]
    """The rows that the answer fits exactly."""
    fitted_alone: NDArray[np.bool_]
    """Those that it would fit without the other sites."""
    own: list[str]
    """The parts of the answer that this site alone decides."""


class SupportedMethod:
    """A DesignedMethod for one job at one site; see TableMethod. It remembers only that site's latest design."""

    def __init__(self, method: TableMethod, *, is_masked: bool) -> None:
        self._method, self._designed = method, cast("DesignedMethod", method)
        self._is_masked = is_masked
        self._latest: tuple[bytes, AddedRows, Counts, list[BlockFit]] | None = None
        self.check, self.start, self.tell, self.result = method.check, method.start, method.tell, method.result

    # -- a site ------------------------------------------------------------------------------------------------------

    def key(self, question: bytes) -> bytes:
        """The key of the design on which a question adds; empty if it adds on none. Raises CourseError."""
        if question[:1] == _MARK:
            asked = msgspec.msgpack.decode(question[1:], type=_Supported)
            return b"" if asked.support is None else self._designed.design_key(asked.content)
        if self._designed.design_key(question):
            raise CourseError("it cannot judge a question without the rows of the other sites")
        return b""

    def answer(self, question: bytes, table: SiteTable, history: Sequence[bytes] = ()) -> Summand:
        """The support of a site, or its share in a sum of the method."""
        if question[:1] != _MARK:
            return self._method.answer(question, table, history)
        asked = msgspec.msgpack.decode(question[1:], type=_Supported)
        if asked.support is not None:
            return self._method.answer(asked.content, table, history)
        added, _, fits = self._fits(asked.content, table)
        persons = np.array([count for _, count in added.behind], np.int64)
        products = np.concatenate([each.support.ravel() for each in fits])
        return Summand({"sites": np.sign(persons)}, {"products": products})

    def _fits(self, question: bytes, table: SiteTable) -> tuple[AddedRows, Counts, list[BlockFit]]:
        if not (key := self._designed.design_key(question)):
            raise CourseError("the question has no design to judge")
        if self._latest is None or self._latest[0] != key:
            added = self._designed.added(question, table)
            persons = table.persons
            owners = np.arange(len(table)) if persons is None else np.unique(persons, return_inverse=True)[1]
            random = np.random.default_rng(list(hashlib.sha256(key + table.digest().encode()).digest()))
            self._latest = key, added, owners, [BlockFit(each, owners, random) for each in added.blocks]
        return self._latest[1:]

    def findings(self, question: bytes, table: SiteTable) -> DesignFindings:
        """Judge a question that has a `key`. Raises CourseError."""
        asked = msgspec.msgpack.decode(question[1:], type=_Supported)
        assert asked.support is not None, "it has a key"
        added, owners, fits = self._fits(asked.content, table)
        self._latest = None  # it is as large as the design
        fitted, alone = np.zeros((2, len(table)), bool)
        own = []
        for block, fit, total in zip(added.blocks, fits, _totals(asked.support, fits), strict=True):
            among, share = fit.among(total)
            fitted[block.rows] |= among
            alone[block.rows] |= fit.alone
            if share > _OWN_SHARE and len(np.unique(owners[block.rows])) >= added.min_rows:
                own.append(block.name)
        if alone.any() and (not self._is_masked or added.is_told_alone()):
            fitted = alone
        behind = dict(enumerate(added.behind))
        lone = (behind[at] for at in asked.support.lone if at in behind)
        own += (name for name, persons in lone if persons >= max(1, added.min_rows))
        return DesignFindings(added, table.origins, owners, fitted, alone, own)

    # -- whoever adds ------------------------------------------------------------------------------------------------

    def advance(self, state: bytes, total: Total | Sequence[UnmaskedAnswer]) -> Question | bytes:
        """Take the support, or let the method go on."""
        known = msgspec.msgpack.decode(state[1:], type=_SupportState) if state[:1] == _MARK else None
        if known is not None and known.support is None:
            assert isinstance(total, Total), "the support is a sum"
            known.support = _support_of(total)
            return replace(_question(known), same_round=True)
        following = self._method.advance(state if known is None else known.question.state, total)
        if isinstance(following, bytes) or not following.summed:
            return following
        if not (key := self._designed.design_key(following.content)):
            return following
        return _question(_SupportState(key, following, known.support if known and known.key == key else None))


def _question(state: _SupportState) -> Question:
    content = msgspec.msgpack.encode(_Supported(state.question.content, state.support))
    return replace(state.question, state=_MARK + msgspec.msgpack.encode(state), content=_MARK + content)


def _support_of(total: Total) -> _Support:
    products = np.array(total.reals["products"], "<f8").tobytes()
    return _Support(products, np.flatnonzero(total.counts["sites"] == 1).tolist())


def _totals(support: _Support, fits: Sequence[BlockFit]) -> list[Numbers]:
    sizes = [each.support.size for each in fits]
    found = np.frombuffer(support.products, "<f8", len(support.products) // 8)
    if len(found) != sum(sizes) or not np.isfinite(found).all():
        raise CourseError("the question has totals that do not fit its design")
    parts = np.split(found, np.cumsum(sizes)[:-1])
    return [part.reshape(fit.support.shape) for part, fit in zip(parts, fits, strict=True)]
