"""Makes the terms of a formula from those of its single columns, with the treatment contrasts of R."""

import math
from collections.abc import Iterator, Mapping, Sequence
from itertools import product

import numpy as np
from msgspec.structs import replace
from numpy.typing import ArrayLike

from p2pfl.data.expressions.formula import MAX_TERMS, Formula
from p2pfl.data.site_table import Numbers
from p2pfl.errors import CourseError
from p2pfl.tables.regression.estimates import Term
from p2pfl.tables.variables.design import Design, Feature

__all__ = ["check_products", "formula_terms", "interaction_cells"]


def formula_terms(formula: Formula, design: Design, singles: list[Term], has_intercept: bool = True) -> list[Term]:
    """The terms of a model. `singles`: those that it has without a formula. Raises CourseError.

    In an interaction, a factor also has a flag for its reference, unless an earlier term has all the other factors.
    Without an intercept, so has the first factor of the model. A condition is a factor with the reference FALSE.
    """
    if has_intercept and not formula.terms:
        return singles
    terms = formula.terms or [((each.name,),) for each in design.features]
    places = {each.name: at for at, each in enumerate(design.features)}
    found = list[Term]()
    lacks_constant = not has_intercept
    for at, factors in enumerate(terms):
        choices = []
        for factor in factors:
            others = {*factors} - {factor}
            is_covered = not others or any(others <= {*earlier} for earlier in terms[:at])
            own = [term for term in singles if design.features[term.feature].name in factor]
            if not places.keys() & {*factor} and (lacks_constant or not is_covered):
                raise CourseError(
                    f"course.formula has {factor[0]!r}, which hardly varies in these rows, but the model changes "
                    "without it",
                    remedy="take it out of the formula, or widen data.where",
                )
            place = places.get(factor[0])
            feature = None if place is None else design.features[place]
            if place is not None and feature is not None and (feature.values or feature.is_truth):
                own = _all_levels(feature, place, own) if lacks_constant or not is_covered else own
                lacks_constant = False
            choices.append(own)
        if len(found) + math.prod(map(len, choices)) > MAX_TERMS:
            raise CourseError(
                f"course.formula makes more than {MAX_TERMS} terms", remedy="use fewer interactions or categories"
            )
        group = ":".join(factor[0][:-1] if factor[1:] else factor[0] for factor in factors)
        found += (replace(_product(each[::-1]), group=group) for each in product(*choices[::-1]))
    return found


def _all_levels(feature: Feature, place: int, flags: Sequence[Term]) -> list[Term]:
    """The flags after that of the first category, and of those that count as it."""
    if feature.values is None:
        name, values = f"{feature.name}=FALSE", [0]
        flags = [replace(each, name=f"{feature.name}=TRUE") for each in flags]
    else:
        name = feature.terms()[0]
        values = sorted({*range(len(feature.values) + 1)} - {each.value for each in flags})
    share = max(0.0, 1 - math.fsum(each.centre for each in flags))
    scale = math.sqrt(share * (1 - share)) or 1.0
    return [Term(name=name, kind="product", parts=[(place, values)], centre=share, scale=scale), *flags]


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
    if not {each for each in asked if len(each) != 1} <= {*formula.interactions}:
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
            raise CourseError("course.formula has an interaction with too many cells", remedy="use fewer categories")
        yield from (np.all(each, 0) for each in product(*sides))
