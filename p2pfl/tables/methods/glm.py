"""Logistic, linear and Poisson regression over the rows of all sites, by Newton's method; see regressing.py.

J. A. Nelder, R. W. M. Wedderburn: "Generalized linear models", 1972. The robust errors are White's of 1980 (HC0).
"""

import math
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Literal

import msgspec
import numpy as np

from p2pfl.data.expression_syntax import GROUPED_BINOMIAL
from p2pfl.data.names import listed
from p2pfl.data.site_table import SiteTable
from p2pfl.errors import CourseError, require
from p2pfl.sums.protocols.exact import Summand, Total
from p2pfl.tables.methods.cluster_notes import cluster_notes
from p2pfl.tables.methods.knots import FittedWithKnots
from p2pfl.tables.methods.noisy.regression import NoisyGlm
from p2pfl.tables.methods.outcomes import REPEATS_NOTE, check_two_values
from p2pfl.tables.methods.preparing import Wanted, learning_algorithm
from p2pfl.tables.methods.regressing import FitQuestion, FitRows, FitState, RegressionLearner, RegressionSettings
from p2pfl.tables.regression.estimates import (
    MAX_LOG,
    Family,
    GlmResult,
    Term,
    coefficients_of,
    covariance_of,
    event_of,
    row_fit,
)
from p2pfl.tables.regression.newton import Curvature, symmetric, upper_half
from p2pfl.tables.sums.method import Question
from p2pfl.tables.variables.design import Design
from p2pfl.tables.variables.measuring import pooled_quality, quality_totals, quality_units
from p2pfl.tables.variables.persons import person_sums
from p2pfl.tables.variables.portable import combined, gram, portable_exp, portable_log

__all__ = ["GLM", "GlmLearner", "GlmSettings"]

_LEAST_WEIGHT = 1e-9  # on average; sums have 64 bits after the point
_LEAST_MEAN = 1e-9  # of a count in Pearson's sum, which must stay small enough to add
_CLEAR_DISPERSION, _CLEAR_DEVIATIONS = 1.2, 4  # a dispersion gets a note above this, and so many deviations above 1
_EXACT_FIT = 1e-22  # residuals with less than this share of the label's variance are rounding errors


@dataclass(frozen=True, slots=True, kw_only=True)
class GlmSettings(RegressionSettings):
    """The settings of `glm` (table [course])."""

    name: str = "glm"
    family: Literal["auto", "binomial", "gaussian", "poisson"] = "auto"
    """Logistic, linear or Poisson regression. `auto`: binomial for a label with two values, and else gaussian."""
    weight: str = ""
    """A column of weights, like `weights` in R's glm. Rows with a weight of 0 are dropped."""
    offset: str = ""
    """A column that is added to the linear predictor, such as the logarithm of the time at risk."""
    errors: Literal["auto", "model", "robust"] = "auto"
    """The standard errors. `robust`: the sandwich estimate HC0, which holds even if the family's variance is wrong.
    With data.person, it also allows for several rows of a person. `model`: those of R's glm. `auto`: robust if a weight
    is not whole."""
    site_intercepts: bool = False
    """Add a term for each site but the first. It shows that site's sums, so a site allows it in its policy, with
    site_statistics."""


class GlmLearner(RegressionLearner):
    """The method `glm`."""

    settings: GlmSettings
    result = GlmResult

    def __init__(self, settings: GlmSettings) -> None:
        self.settings, family = settings, settings.family
        self.wanted = Wanted(
            label="auto" if family == "auto" else "classes" if family == "binomial" else "number",
            roles={"weight": settings.weight, "offset": settings.offset},
            features=not self.formula.is_empty,
            products=True,
            by_site=settings.site_intercepts,
        )

    @property
    def is_centred(self) -> bool:
        """Whether the model has an intercept."""
        return self.formula.has_intercept

    def check(self, table: SiteTable, columns: Mapping[str, str]) -> None:
        """Raise ConfigError if a site's labels do not suit the family, or a weight is negative."""
        family, name = self.settings.family, columns["label"]
        label = table.columns[name]
        if family == "binomial" or label.values is not None:
            fix = ", or set course.family to 'gaussian'" * (label.as_codes().values is None)
            if fix and self.settings.weight:
                fix += f"; if it is a share, {GROUPED_BINOMIAL}"
            check_two_values(table, name, "logistic regression", fix or ", or use boost for more classes")
        require(
            family != "poisson" or not ((label.cells < 0) | (label.cells % 1 > 0)).any(),
            f"course.family is 'poisson', but data.label {name!r} has fractions or negative numbers; name a column of "
            "counts, or choose 'gaussian'",
        )
        super().check(table, columns)

    def _family(self, design: Design) -> Family:
        if self.settings.family != "auto":
            return self.settings.family
        return "binomial" if design.label and design.label.values else "gaussian"

    def _scaling(self, design: Design) -> tuple[float, float]:
        """The centre and the scale of the label."""
        if self._family(design) != "gaussian" or design.label is None:
            return 0.0, 1.0
        return design.label.mean * self.is_centred, design.label.deviation or 1.0

    def _is_robust(self, *, fractions: bool) -> bool:
        """Whether the errors are robust. `fractions`: whether a weight is not whole."""
        return fractions if self.settings.errors == "auto" else self.settings.errors == "robust"

    def share(self, asked: FitQuestion, rows: FitRows, least: int) -> Summand:
        """The sums for the first intercept, those of a step, or the last ones."""
        family, (centre, scale) = self._family(asked.design), self._scaling(asked.design)
        weights = rows.roles.get("weight", np.ones(len(rows.labels)))
        offsets = rows.roles.get("offset", np.zeros(len(rows.labels)))
        if family != "gaussian" and (np.abs(offsets) > MAX_LOG).any():
            raise CourseError(
                f"course.offset is {self.settings.offset!r}, which is too large", remedy="give its logarithm"
            )
        if asked.stage == "census":
            exposure = portable_exp(offsets) if family == "poisson" else offsets
            sites = np.arange(min(asked.design.site_count, 1 << 16) * self.settings.site_intercepts) == rows.site
            sums = [math.fsum(weights * each) for each in (1.0, rows.labels, exposure)]
            counts = {"sites": sites * len(weights)}
            if self.settings.errors == "auto" and self.settings.weight:
                counts["fractions"] = np.array([(weights % 1).any()], np.int64)
            return Summand(counts, {"weights": sums})
        linear = rows.linear + offsets / scale
        deviances, residuals, variances = row_fit(family, linear, (rows.labels - centre) / scale)
        if asked.stage == "step":
            gradient, information = combined(rows.terms.T, weights * residuals), gram(rows.terms, weights * variances)
            return Summand(reals=Curvature(math.fsum(weights * deviances), gradient, information).reals())
        scores = portable_exp(linear) if family == "poisson" else centre + scale * linear
        scores = np.stack([0 * scores, scores], 1) if family == "binomial" else scores
        reals = {"quality": quality_totals(scores, rows.labels, asked.design.merged_rows, rows.persons)}
        reals |= quality_units(scores, rows.labels, rows.units, asked.design.merged_rows)
        may_be_robust = self._is_robust(fractions=bool(self.settings.weight))
        if may_be_robust and rows.persons is not None:
            summed = person_sums(rows.persons, rows.terms * weights[:, None] * residuals[:, None])
            reals["scores"] = upper_half(gram(summed, np.ones(len(summed))))
        elif may_be_robust:
            reals["scores"] = upper_half(gram(rows.terms, np.square(weights * residuals)))
        if family == "poisson" and self.settings.errors != "robust":
            squares = weights * np.square(residuals) / np.maximum(variances, _LEAST_MEAN)
            reals["pearson"] = np.array([math.fsum(squares)])
        return Summand(reals=reals)

    def take(self, state: FitState, total: Total) -> Question | bytes:
        """Start from the model without features, make a step, or publish."""
        if state.asked.stage == "last":
            return msgspec.json.encode(self._result(state, total))
        if state.asked.stage == "step":
            self.take_step(state, Curvature.of(total))
            return state.question()
        asked, family = state.asked, self._family(state.asked.design)
        weight, labels, offsets = map(float, total.reals["weights"])
        state.whole_weights = not total.counts.get("fractions", [0])[0]
        if weight < _LEAST_WEIGHT * state.rows:
            raise CourseError(
                f"course.weight is {self.settings.weight!r}, which is too small to add", remedy="scale it up"
            )
        if asked.design.label and family != "binomial" and not asked.design.label.deviation:
            raise CourseError(
                f"data.label is {event_of(asked.design)!r}, which is constant", remedy="name another column"
            )
        if family == "poisson" and not labels:
            raise CourseError(
                f"data.label is {event_of(asked.design)!r}, which is 0 in all complete rows", remedy="add rows"
            )
        sites = [
            Term(
                name=f"(site {at + 1})", kind="site", value=at, centre=share, scale=math.sqrt(share * (1 - share)) or 1
            )
            for at, share in enumerate((total.counts["sites"] / state.rows).tolist())
        ]
        if self.is_centred:
            asked.terms = [Term(name="(intercept)", kind="intercept"), *sites[1:], *asked.terms]
        start = 0.0 if family != "poisson" else float(portable_log(labels / offsets))
        if family == "binomial":
            start = float(portable_log(labels / (weight - labels))) - offsets / weight
        self.start_steps(state, start, weight / state.rows)
        return state.question()

    def _result(self, state: FitState, total: Total) -> GlmResult:
        asked, newton, design = state.asked, state.newton, state.asked.design
        assert newton is not None, "the steps come first"
        family, scaling, covariance = self._family(design), self._scaling(design), np.array(newton.inverse)
        freedom = state.rows - len(asked.terms) if family == "gaussian" else None
        if freedom and state.deviance < _EXACT_FIT * newton.unit * state.rows:
            sizes = zip(asked.terms, asked.fitted, strict=True)
            moving = [term.name for term, size in sizes if abs(size) > 1e-6 and term.kind != "intercept"]
            names = listed(moving) or "course.offset"
            raise CourseError(
                f"data.label {event_of(design)!r} follows exactly from {names}", remedy="list one in data.drop"
            )
        if robust := self._is_robust(fractions=not state.whole_weights):
            state.notes += cluster_notes(state)
            scores = symmetric(np.array(total.reals["scores"], np.float64))
            covariance = np.array([combined(covariance, combined(scores, line)) for line in covariance])
        elif freedom:
            covariance *= state.deviance / freedom
        elif family == "poisson":
            state.notes += _dispersion_notes(float(total.reals["pearson"][0]), state.rows - len(asked.terms))
        if state.repeats and not robust:
            state.notes.append(f'{REPEATS_NOTE}; set course.errors = "robust"')
        totals = np.array(total.reals["quality"], np.float64)
        quality = pooled_quality(totals, 2 * (family == "binomial"), design, total.reals)
        hidden = state.few_in_cell or (state.few_dropped and family != "binomial")  # it would tell exact means
        return GlmResult(
            **state.published(),
            family=family,
            errors="robust" if robust else "model",
            coefficients=coefficients_of(asked.terms, asked.fitted, covariance, scaling, freedom),
            covariance=None if hidden else covariance_of(asked.terms, covariance, scaling[1]),
            deviance=state.deviance * scaling[1] * scaling[1],
            quality=quality.of_merged_rows() if quality and design.merged_rows and family == "binomial" else quality,
        )


def _dispersion_notes(pearson: float, freedom: int) -> list[str]:
    """A note if counts vary clearly more than Poisson's law allows."""
    dispersion = pearson / freedom
    if dispersion <= max(_CLEAR_DISPERSION, 1 + _CLEAR_DEVIATIONS * math.sqrt(2 / freedom)):
        return []
    return [
        f"the dispersion is {dispersion:,.1f}, where Poisson's law has 1, so the intervals are too narrow and the "
        'p-values too small; set course.errors = "robust"'
    ]


GLM = learning_algorithm("glm", GlmSettings, GlmLearner, NoisyGlm, FittedWithKnots)
"""Logistic, linear or Poisson regression on the rows of all sites, with standard errors, intervals and p-values. It
equals the regression on the pooled table."""
