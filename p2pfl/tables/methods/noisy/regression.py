"""`glm` with noise: a few steps of Newton's method, each from one sum.

M. Avella-Medina, C. Bradshaw, P.-L. Loh: "Differentially private inference via noisy optimization", Annals of
Statistics 51, 2023, https://arxiv.org/abs/2103.11003. Rows far from the others get less weight, and large residuals are
cut. Neither moves the true coefficients of a right model, and both fade as the rows grow. Errors come from the sandwich
formula, with the noise. Deviation: after each step the terms are whitened, so that the next noise costs all alike.
"""

import math
from collections.abc import Generator, Sequence
from dataclasses import dataclass

import numpy as np
from msgspec.structs import replace

from p2pfl.data.expressions.formula import read_formula
from p2pfl.data.names import listed
from p2pfl.data.site_table import Numbers
from p2pfl.errors import ConfigError, require
from p2pfl.privacy.noisy_sums import CellTerms, NoisyTotal, ProductTerms, RowTerms, SumNoise
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.tables.methods.noisy.measuring import MeasureModel, measured
from p2pfl.tables.methods.noisy.public import LabelKind, ListedMethod, PublicColumns, PublicRows, RowQuestion
from p2pfl.tables.methods.noisy.survey import CLEAR, CountColumns, CountRows, NoisySurvey, surveyed
from p2pfl.tables.regression.estimates import (
    Coefficient,
    Family,
    GlmResult,
    Term,
    coefficients_of,
    row_fit,
    term_matrix,
)
from p2pfl.tables.regression.interactions import formula_terms
from p2pfl.tables.sums.noisy import NoisyQuestion
from p2pfl.tables.variables.portable import combined, portable_log, product, root_of, swept

__all__ = ["NoisyGlm"]

_SURVEY, _VERDICT = 0.07, 0.04  # shares of the budget
_STEPS, _FEW_STEPS = (0.06, 0.06, 0.08, 0.14, 0.55), (0.14, 0.2, 0.55)
_FEW_ROWS = 50  # in deviations of the whole budget's noise, times the terms to the power of 1.5
PARTS, _LAST_PARTS = (0.45, 0.5, 0.05), (0.65, 0.25, 0.1)  # of a step: gradient, information, and squares
_MAX_TERMS = 100
_LARGEST_STEP = {"binomial": 2.0, "poisson": 1.0, "gaussian": math.inf}  # of the average row's linear predictor
_WIDEST = 4.0  # the longest gradient, in usual ones
_PRIOR = 0.01  # a ridge that keeps collinear terms finite
_WEIGHT = 0.8  # the usual weight of a row
_DOUBT = 0.3  # an interval is given if the noise of the information is at most this share of it


class SumStep(RowQuestion, kw_only=True):
    """Asks for the gradient and the information. The squares are those of the residuals, or `last` of the gradients."""

    family: Family
    model: list[Term]
    fitted: list[float]
    whitening: list[list[float]]
    """Turns the standardised terms of a row into those that are added."""
    label: tuple[float, float]
    """The centre and the scale of the label."""
    cut: float
    """The largest residual; for counts, at a mean of 0."""
    longest: tuple[float, float]
    """The length of a row's gradient, and of its information, from which on the row gets less weight."""
    last: bool

    def terms(self, rows: PublicRows, history: Sequence[bytes]) -> RowTerms:
        if len(self.whitening) > _MAX_TERMS:
            raise ValueError("the model has too many terms")
        design, count = rows.design, len(rows.used)
        centres, scales = np.array([(term.centre, term.scale) for term in self.model]).T
        cells, roles = design.cells(rows.table), {role: rows.cells(each) for role, each in design.roles.items()}
        used = rows.used & ~np.isnan(np.array([*cells, *roles.values()])).any(0)
        matrix = np.nan_to_num((term_matrix(self.model, cells, count, None) - centres) / scales)
        linear = matrix @ self.fitted + np.nan_to_num(roles.get("offset", 0.0)) / self.label[1]
        labels = np.nan_to_num(rows.labels - self.label[0]) / self.label[1]
        _, residuals, variances = row_fit(self.family, linear, labels)
        bounds = _bounds(self.family, self.cut, variances)
        inside, residuals = np.abs(residuals) <= bounds * (1 + 1e-9), residuals.clip(-bounds, bounds)
        whitened = matrix @ np.array(self.whitening).T
        squared, (gradient, information) = np.square(whitened).sum(1), self.longest
        weights = np.minimum(gradient / (np.sqrt(squared) * bounds), information / (squared * variances)).clip(0, 1)
        if "weight" in roles:
            weights *= np.nan_to_num(roles["weight"] / rows.columns.range(design.roles["weight"])[1]).clip(0, 1)
        scores, first = whitened * (weights * used * residuals / gradient)[:, None], np.zeros(count, np.int64)
        roots = whitened * np.sqrt(weights * used * inside * variances / information)[:, None]
        factors = np.sqrt(_LAST_PARTS if self.last else PARTS)
        relative = used * np.square(residuals / bounds)
        squares = CellTerms(1, first, factors[2] * np.column_stack([relative, used - relative]))
        return {
            "gradient": CellTerms(1, first, factors[0] * scores),
            "information": ProductTerms(math.sqrt(factors[1]) * roots),
            "squares": ProductTerms(math.sqrt(factors[2]) * scores) if self.last else squares,
        }


def _bounds(family: Family, cut: float, variances: Numbers) -> Numbers:
    """The largest residual of each row. It does not depend on the row's label, and so neither does its weight."""
    if family == "binomial":
        return 0.5 + np.sqrt(np.maximum(0.25 - variances, 0))
    return cut * np.sqrt(variances + (family == "poisson"))


@dataclass(eq=False)
class _Fit:
    """The state of Newton's method, in standardised terms."""

    fitted: Numbers
    whitening: Numbers
    variance: float
    """That of the average row, by its family."""
    spread: float
    """The deviation of the residuals, over the one that the family expects."""


class NoisyGlm(ListedMethod):
    """The method `glm` in a course with noise."""

    questions = CountRows | CountColumns | SumStep | MeasureModel
    result = GlmResult

    def __init__(self, context: SeatContext) -> None:
        settings, data, family = context.settings, context.data, context.settings.family
        self._family: Family = family if family != "auto" else "binomial" if data.labels else "gaussian"
        label: LabelKind = "classes" if self._family == "binomial" else "number"
        roles = {"weight": settings.weight, "offset": settings.offset}
        formula = read_formula(settings.formula)
        keep = "leave out + 0 or - 1; with a factor, the fit is the same"
        require(formula.has_intercept, f"course.formula has no intercept, which a course with noise needs; {keep}")
        for spline in formula.splines.values():
            fix = "write knots = c(50, 65) and Boundary.knots = c(20, 90)"
            raise ConfigError(f"course.formula has {spline.call.text[:60]!r}, but with noise knots are public; {fix}")
        columns = PublicColumns(data, context.seed, label, roles, not formula.is_empty, settings.event, formula)
        super().__init__(context, columns)
        two = f"data.labels has {len(data.labels)} classes, but logistic regression needs two; use boost for more"
        require(label == "number" or len(data.labels) == 2, two)
        widths = {each.name: len(each.terms()) for each in self.columns.design.features}
        terms = 1 + sum(widths.values()) + sum(math.prod(map(widths.__getitem__, own)) for own in formula.interactions)
        many = (
            f"data.ranges and data.categories make {terms} terms, but with noise {_MAX_TERMS} is the most; list fewer"
        )
        require(terms <= _MAX_TERMS, many)

    def steps(self, noise: SumNoise) -> Generator[NoisyQuestion, NoisyTotal, GlmResult]:
        """Settle the terms, take the steps, and measure the model."""
        survey = yield from surveyed(self, noise, _SURVEY)
        design, family = survey.design, self._family
        assert design.label is not None, "it is wanted"
        terms, notes = _terms_of(survey)
        terms[1:] = formula_terms(self.columns.formula, design, terms[1:])
        label = (design.label.mean, design.label.deviation) if family == "gaussian" else (0.0, 1.0)
        fit = _start(family, survey, len(terms))
        few = design.rows < _FEW_ROWS * noise.deviation(1) * len(terms) * math.sqrt(len(terms))
        for share in _FEW_STEPS if few else _STEPS:
            last = share == _STEPS[-1]
            cut, longest = self._limits(fit, design.rows, noise, share, last)
            asked = SumStep(
                family=family, model=terms, fitted=fit.fitted.tolist(), whitening=fit.whitening.tolist(), label=label,
                cut=cut, longest=longest, last=last,
            )  # fmt: skip
            step = _Step(asked, (yield NoisyQuestion(asked, share)), self.settings.l2)
            if not last:
                fit = step.following(fit, design.rows)
        coefficients = step.coefficients(design.rows * fit.variance)
        if unsure := [each.name for each in coefficients if each.error is None]:
            notes.append(
                f"the noise is too large for an interval of {listed(unsure)}, so do not rely on these estimates; raise "
                "privacy.epsilon, bring more rows, or use fewer columns and categories"
            )
        if self.settings.l2:
            notes.append("course.l2 shrinks the estimates towards 0, so intervals and p-values are only a guide")
        model = GlmResult(
            design=design, family=family, errors="noise", coefficients=coefficients, rows=design.rows, dropped=None,
            deviance=None, notes=notes,
        )  # fmt: skip
        return replace(model, quality=(yield from measured(model, survey, noise, _VERDICT, held_out=False)))

    def _limits(
        self, fit: _Fit, rows: int, noise: SumNoise, share: float, last: bool
    ) -> tuple[float, tuple[float, float]]:
        """The cut and the lengths of a step. They widen as the noise gets small beside the sample's own."""
        size, parts = len(fit.fitted), _LAST_PARTS if last else PARTS
        # an exponential tail beyond the cut is too thin to matter
        cut = fit.spread * max(3.0, 0.7 * rows.bit_length() - 4.5)
        usual = np.array([fit.variance])
        gradient = math.sqrt(size) * float(_bounds(self._family, cut, usual)[0])
        room = fit.spread * math.sqrt(rows * fit.variance) / (2 * gradient * noise.deviation(share * parts[0]))
        wider = min(_WIDEST, math.sqrt(max(1.0, room)))
        room = rows / (75 * size * math.sqrt(2 * size) * noise.deviation(share * parts[1]))
        information = 1.5 * size * fit.variance * min(_WIDEST * _WIDEST, math.sqrt(max(1.0, room)))
        return cut * math.sqrt(wider), (gradient * wider, information)


class _Step:
    """One step of Newton's method, from the noisy sums in whitened terms."""

    def __init__(self, asked: SumStep, total: NoisyTotal, l2: float) -> None:
        self._asked, self._total, self._whitening = asked, total, np.array(asked.whitening)
        self._factors = np.sqrt(_LAST_PARTS if asked.last else PARTS)
        to_gradient, to_information = np.array(asked.longest) / self._factors[:2]
        penalties = np.array([(l2 + _PRIOR) * (term.kind != "intercept") for term in asked.model])
        gradient = total.sums["gradient"] * to_gradient - combined(self._whitening, penalties * asked.fitted)
        information = total.products("information") * to_information
        information += product(self._whitening * penalties, self._whitening.T)
        self._gradient_noise, self._information_noise = total.deviation * to_gradient, total.deviation * to_information
        self._doubt = self._information_noise * math.sqrt(2 * len(gradient))  # the largest eigenvalue of its noise
        self._ridge = 0.0 if asked.last else self._doubt
        while root_of(information + (self._ridge - self._doubt) * np.eye(len(gradient))) is None:
            self._ridge += max(self._ridge, self._doubt) / 2
        self._information = information + self._ridge * np.eye(len(gradient))
        self._inverse = swept(self._information, np.zeros(len(gradient)))[0]
        self._step = combined(self._inverse, gradient)

    def following(self, fit: _Fit, rows: int) -> _Fit:
        """The state after this step, whose whitening makes the information that it has found a multiple of 1."""
        asked = self._asked
        length = math.sqrt(math.fsum(np.square(self._step)))
        step = self._step * min(1.0, _LARGEST_STEP[asked.family] / max(length, 1e-12))
        root = root_of(self._inverse * (rows * fit.variance + self._ridge))
        assert root is not None, "the ridge has made it positive"
        spread = fit.spread
        if asked.family != "binomial":
            squares, rest = self._total.sums["squares"].tolist()
            share = (max(squares, 0.0) + self._total.deviation) / max(squares + rest, self._total.deviation)
            spread = max(min(spread, asked.cut * math.sqrt(share)), float(asked.family == "poisson"), spread / 10)
        return _Fit(
            fit.fitted + combined(self._whitening.T, step), product(root.T, self._whitening), fit.variance, spread
        )

    def coefficients(self, expected: float) -> list[Coefficient]:
        """The estimates after the last step. Those that the information's noise could move much get no interval.

        `expected`: the information that the rows should have. If that is too little, more of it is only luck.
        """
        asked, total, eye = self._asked, self._total, np.eye(len(self._step))
        to_squares = asked.longest[0] * asked.longest[0] / self._factors[2]
        squared = math.fsum(np.square(self._step))
        noise = self._gradient_noise * self._gradient_noise + total.deviation * to_squares
        noise += self._information_noise * self._information_noise * squared
        inner = total.products("squares") * to_squares + noise * eye
        inner += np.outer(self._step, self._step) * self._ridge * self._ridge
        if asked.family != "gaussian":  # the error that Newton's method leaves after a step of this length
            inner += product(self._information, self._information) * (squared * squared / 4)
        back = product(self._whitening.T, self._inverse)
        fitted = (asked.fitted + combined(self._whitening.T, self._step)).tolist()

        def errors(covariance: Numbers) -> list[Coefficient]:
            return coefficients_of(asked.model, fitted, covariance, asked.label)

        found = errors(product(product(back, inner), back.T))
        doubt = self._doubt * eye + _PRIOR * product(self._whitening, self._whitening.T)
        usual, doubted = errors(product(back, self._whitening)), errors(product(product(back, doubt), back.T))
        unknown = dict.fromkeys(("error", "low", "high", "p"))
        if self._doubt > _DOUBT * _WEIGHT * expected:
            return [replace(each, **unknown) for each in found]
        return [
            each if each.error and (two.error or 0) < math.sqrt(_DOUBT) * (one.error or 0) else replace(each, **unknown)
            for each, one, two in zip(found, usual, doubted, strict=True)
        ]


def _terms_of(survey: NoisySurvey) -> tuple[list[Term], list[str]]:
    """The terms, and a note on the categories that are too rare for one."""
    terms, merged = [Term(name="(intercept)", kind="intercept")], []
    for place, feature in enumerate(survey.design.features):
        if feature.values is None:
            terms.append(
                Term(name=feature.name, kind="number", feature=place, centre=feature.mean, scale=feature.deviation)
            )
            continue
        counts, names = survey.histograms[feature.name].counts, [*feature.terms(), f"{feature.name}=(other)"]
        for at, share in enumerate((counts / max(1.0, math.fsum(counts))).tolist()):
            if at and counts[at] > CLEAR * survey.deviation:
                scale = math.sqrt(share * (1 - share)) or 1.0
                terms.append(Term(name=names[at], kind="flag", feature=place, value=at, centre=share, scale=scale))
            elif 0 < at < len(feature.values):
                merged.append(names[at])
    notes = [f"these count as the first category of their column, as the noise drowns their rows: {listed(merged)}"]
    notes = notes * bool(merged)
    if gaps := [each.name for each in (*survey.design.features, *survey.design.roles.values()) if each.has_missing]:
        notes.append(f"rows with a missing cell are dropped, but counted; cells are missing in {listed(gaps)}")
    return terms, notes


def _start(family: Family, survey: NoisySurvey, size: int) -> _Fit:
    """The model without features."""
    label, fitted = survey.design.label, np.zeros(size)
    assert label is not None, "it is wanted"
    if family == "gaussian":
        return _Fit(fitted, np.eye(size), 1.0, 1.0)
    offset = survey.design.roles["offset"].mean if "offset" in survey.design.roles else 0.0
    if family == "poisson":
        mean = max(label.mean, 0.01)
        fitted[0] = float(portable_log(mean)) - offset
        return _Fit(fitted, np.eye(size), mean, max(1.0, label.deviation / math.sqrt(mean)))
    others, events = np.maximum(survey.histograms[label.name].counts[:2], max(1.0, survey.deviation)).tolist()
    fitted[0] = float(portable_log(events / others)) - offset
    return _Fit(fitted, np.eye(size), events * others / (events + others) / (events + others), 1.0)
