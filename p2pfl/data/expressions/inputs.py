"""Collects the columns of a table that the expressions of a course read."""

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from p2pfl.data.column_uses import column_uses
from p2pfl.data.expression_syntax import Expression
from p2pfl.data.expressions.values import Evaluator
from p2pfl.data.input_columns import ExpressionInputs
from p2pfl.data.names import matches
from p2pfl.data.site_column import SiteColumn
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError
from p2pfl.text import name_key

__all__ = ["inputs_of"]


def inputs_of(
    spec: DataSpec, columns: Mapping[str, SiteColumn], persons: NDArray[Any] | None
) -> ExpressionInputs | None:
    """Those of these settings, under the course's names; None if there are no expressions."""
    read = {name: columns[own] for name, own in matches(spec.inputs, columns).items()}
    lists = {name_key(name): values for name, values in ({spec.label: spec.labels} | spec.categories).items()}
    found = column_uses(spec.derive, spec.where)
    uses = {name: replace(found[name_key(name)], listed=lists.get(name_key(name), ())) for name in read}
    return ExpressionInputs(read, uses, persons, _equal) if read else None


def _equal(column: SiteColumn, constant: str | float) -> NDArray[np.bool_]:
    """The rows in which an expression finds a constant."""
    both = Expression("column", value="x"), Expression("constant", value=constant)
    try:
        return np.asarray(Evaluator({"x": column}, len(column.cells)).value(Expression("Eq", both)).cells == 1)
    except ConfigError:  # the expression itself converts the column first, as coalesce may
        return np.zeros(len(column.cells), bool)
