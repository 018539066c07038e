"""Tells from an expression alone what its column is like: a condition, or a factor with an order of levels.

No cell is read, so all sites agree on it, and it is public in a course with noise.
"""

from collections.abc import Mapping
from dataclasses import dataclass

from p2pfl.data.expression_syntax import Expression, in_sequence
from p2pfl.data.names import listed, places_of
from p2pfl.text import name_key

__all__ = ["KnownValues", "known_values"]


@dataclass(frozen=True, slots=True)
class KnownValues:
    """All that the expression of a derived column says of its values."""

    is_condition: bool = False
    levels: tuple[str, ...] = ()
    """All that it can have, in their order; empty if they are the values that occur."""
    references: tuple[str, ...] = ()
    """The levels that `relevel` has moved to the front."""
    is_as_read: bool = False
    """Whether its cells are those of a column of the file."""

    def ordered(self, column: str, values: list[str], error: type[Exception]) -> list[str]:
        """These categories in the declared order. Raises `error` if they lack the reference level."""
        if self.references and places_of(self.references[:1], values)[0] < 0:
            lacks = f"data.derive gives {column!r} the reference {self.references[0]!r}, which it does not have"
            raise error(f"{lacks}; choose from {listed(values)}, or list it in data.categories if it is rare")
        first = [values[at] for at in places_of((*self.references, *self.levels), values) if at >= 0]
        return list(dict.fromkeys((*first, *values)))


def known_values(derive: Mapping[str, str]) -> dict[str, KnownValues]:
    """For each column of data.derive, by its `name_key`."""
    found: dict[str, KnownValues] = {}
    for name, expression in in_sequence(derive).items():
        found[name_key(name)] = _known(expression, found)
    return found


def _known(expression: Expression, earlier: Mapping[str, KnownValues]) -> KnownValues:
    def of_column(name: str) -> KnownValues:
        return earlier.get(name_key(name), KnownValues(is_as_read=True))

    kind, arguments = expression.kind, expression.arguments
    if kind == "column":
        return of_column(expression.value)
    if kind == "bands" or (kind == "factor" and len(arguments) > 1):
        return KnownValues(levels=tuple(dict.fromkeys(arguments[2].value)))
    if kind == "I":
        return _known(arguments[0], earlier)
    if kind in ("factor", "relevel"):
        inner = _known(arguments[0], earlier)
        references = (*(each.value for each in arguments[1:]), *inner.references)
        return KnownValues(levels=inner.levels, references=references, is_as_read=inner.is_as_read)
    return KnownValues(is_condition=expression.is_condition(lambda name: of_column(name).is_condition))
