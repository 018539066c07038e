"""Makes the terms of a formula from those of its single columns, with the treatment contrasts of R."""

from __future__ import annotations

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import product

import numpy as np
from msgspec.structs import replace
from numpy.typing import ArrayLike

from p2pfl.data.expressions.formula import MAX_TERMS, Formula
from p2pfl.data.site_table import Numbers
from p2pfl.errors import CourseError
from p2pfl.tables.columns.design import Design, Feature
from p2pfl.tables.regression.estimates import Term

__all__ = ["check_products", "formula_terms", "interaction_cells"]


def formula_terms(formula: Formula, design: Design, singles: list[Term]) -> list[Term]:
    """The terms of a model. `singles`: those that it has without a formula. Raises CourseError if they are too many.

    In an interaction, a factor also has a flag for its reference, unless an earlier term has all the other factors.
    """
    found, places = list[Term](), {each.name: at for at, each in enumerate(design.features)}
    for at, factors in enumerate(formula.terms):
        choices = []
        for factor in factors:
            own = [term for term in singles if design.features[term.feature].name in factor]
            others, place = {*factors} - {factor}, places.get(factor[0], -1)
            covered = not others or any(others <= {*earlier} for earlier in formula.terms[:at])
            flagged = not covered and place >= 0 and design.features[place].values
            choices.append([_reference(design.features[place], place, own), *own] if flagged else own)
        if len(found) + math.prod(map(len, choices)) > MAX_TERMS:
            raise CourseError(f"course.formula makes more than {MAX_TERMS} terms; use fewer interactions or categories")
        group = ":".join(factor[0][:-1] if factor[1:] else factor[0] for factor in factors)
        found += (replace(_product(each[::-1]), group=group) for each in product(*choices[::-1]))
    return found if formula.terms else singles


def _reference(feature: Feature, place: int, flags: Sequence[Term]) -> Term:
    """The flag of the first category, and of those that count as it."""
    values = sorted({*range(len(feature.terms()) + 1)} - {each.value for each in flags})
    share = max(0.0, 1 - math.fsum(each.centre for each in flags))
    scale = math.sqrt(share * (1 - share)) or 1.0
    return Term(name=feature.terms()[0], kind="product", parts=[(place, values)], centre=share, scale=scale)


def _product(terms: Sequence[Term]) -> Term:
    """Its centre and scale would be its mean and deviation if the factors were independent."""
    if len(terms) == 1:
        return terms[0]
    centre, variance = 1.0, 0.0
    for each in terms:
        variance = (variance + centre * centre) * each.scale * each.scale + variance * each.centre * each.centre
        centre *= each.centre
    name, parts = ":".join(each.name for each in terms), [part for each in terms for part in each.factors]
    return Term(name=name, kind="product", parts=parts, centre=centre, scale=math.sqrt(variance))


def check_products(formula: Formula, design: Design, terms: Sequence[Term]) -> None:
    """Raise CourseError if a question multiplies other columns than the formula does."""
    asked = {tuple(design.features[at].name for at, _ in each.parts) for each in terms if each.kind == "product"}
    if not asked <= {*formula.interactions}:
        raise CourseError("the question has an interaction that course.formula does not have")


def interaction_cells(
    terms: Sequence[Term], cells: Sequence[Numbers], usual: Mapping[int, float]
) -> Iterator[ArrayLike]:
    """The rows of each cell of each interaction. `usual`: for numbers that count as flags, their usual value."""
    for places in dict.fromkeys(tuple(dict(term.parts)) for term in terms if term.parts):
        sides = []
        for at in places:
            levels = {tuple(own) for term in terms for place, own in term.parts if place == at and own}
            flags = [cells[at] == usual[at]] if at in usual else [np.isin(cells[at], each) for each in sorted(levels)]
            sides.append([*flags, sum(flags, np.zeros(len(cells[at]))) == 0])
        if math.prod(map(len, sides)) > 4 * MAX_TERMS:
            raise CourseError("course.formula has an interaction with too many cells; use fewer categories")
        yield from (np.all(each, 0) for each in product(*sides))
