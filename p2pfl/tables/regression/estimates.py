"""The families and terms of a regression, its table of estimates, and the results of `glm` and `cox`."""

import math
import sys
from collections.abc import Sequence
from typing import ClassVar, Literal

import numpy as np
from msgspec import Struct
from msgspec.structs import astuple

from p2pfl.data.expression_syntax import quoted
from p2pfl.data.site_table import Numbers, SiteTable
from p2pfl.errors import require
from p2pfl.host.monitoring.elements import TextTable
from p2pfl.tables.regression.meta_analysis import RandomEffects, SiteEstimate, TermBySite
from p2pfl.tables.regression.tails import critical_value, two_sided
from p2pfl.tables.results.method_result import Sheet, TableModel
from p2pfl.tables.results.shown import Estimate, ForestPlot, ShownResult, worded
from p2pfl.tables.variables.design import Design, Feature, is_stratum
from p2pfl.tables.variables.portable import combined, portable_exp, portable_log, product

__all__ = [
    "MAX_LOG", "Coefficient", "CoxResult", "Family", "GlmResult", "HazardsTest", "Term", "check_terms",
    "coefficients_of", "covariance_of", "event_of", "row_fit", "term_matrix", "worded_p",
]  # fmt: skip

_SMALLEST_P, _MAX_LOG = 1e-4, 709
_ERRORS = {
    "model": "Errors are model-based.",
    "robust": "Errors are robust (HC0).",
    "noise": "Errors are robust, and include the noise.",
}
_AS_COUNTS = ' They hold for weights that are counts or precisions; for any others, set course.errors = "robust".'
_ROLES = {"weight": "are weighted by", "entry": "are at risk after"}
_MODELS = {
    "binomial": ("logistic regression", "odds ratio"),
    "poisson": ("Poisson regression", "rate ratio"),
    "gaussian": ("linear regression", ""),
}
Family = Literal["binomial", "gaussian", "poisson"]  # each with its canonical link
MAX_LOG = 50.0
"""The logarithm of the largest rate. A step that overshoots it has a huge deviance, which still fits into a sum."""


def row_fit(family: Family, linear: Numbers, labels: Numbers) -> tuple[Numbers, Numbers, Numbers]:
    """The deviance, the residual and the variance of each row, for its linear predictor."""
    if family == "gaussian":
        residuals = labels - linear
        return residuals * residuals, residuals, np.ones(len(labels))
    if family == "poisson":
        linear = np.minimum(linear, MAX_LOG)
        means = portable_exp(linear)
        own = portable_log(np.where(labels > 0, labels, 1.0))
        return 2 * (labels * (own - linear) - (labels - means)), labels - means, means
    sign = 2 * labels - 1
    margins, odds = sign * linear, portable_exp(-np.abs(linear))
    missed = np.where(margins > 0, odds, 1.0) / (1 + odds)  # the probability of the other class
    return 2 * (portable_log(1 + odds) + np.maximum(-margins, 0)), sign * missed, odds / ((1 + odds) * (1 + odds))


class Term(Struct, kw_only=True, omit_defaults=True):
    """A column of the model's matrix. It is fitted as (value - centre) / scale."""

    name: str
    kind: Literal["intercept", "number", "flag", "site", "product"]
    feature: int = 0
    """The place of its column in the design."""
    value: int = 0
    """The place of its category, or of its site. Rare values come after the categories."""
    centre: float = 0.0
    scale: float = 1.0
    parts: list[tuple[int, list[int]]] = []
    """The `factors` of a product."""
    group: str = ""
    """The term of course.formula that it belongs to."""

    @property
    def factors(self) -> list[tuple[int, list[int]]]:
        """The place of each column that it multiplies, with those of the categories that count; none for a number.

        A condition is a number, and has [0] in the term for the rows in which it is false.
        """
        single = [(self.feature, [self.value] * (self.kind == "flag"))]
        return self.parts if self.kind == "product" else single * (self.kind in ("number", "flag"))


class Coefficient(Term, kw_only=True):
    """A term with its estimate in the units of the table, its standard error, 95 % interval and two-sided p-value.

    Those four are None if the noise of a private course is too large for them.
    """

    estimate: float
    error: float | None
    low: float | None
    high: float | None
    p: float | None


def check_terms(terms: Sequence[Term], design: Design) -> None:
    """Raise ValueError unless the terms are those of a design with a label."""
    places = (at for term in terms for at in (*dict(term.factors), *dict(term.parts)))
    known = all(0 <= at < len(design.features) for at in places)
    if design.label is None or not known or not all(term.scale > 0 for term in terms):
        raise ValueError("the terms do not fit the columns")


def event_of(design: Design) -> str:
    """The label's value that counts as 1, such as "ill=yes", or the name of a label of numbers."""
    return "".join(design.label.terms()[-1:]) if design.label else ""


def term_matrix(terms: Sequence[Term], cells: Sequence[Numbers], rows: int, site: int | None) -> Numbers:
    """(rows, terms) The values for `Design.cells`. Rows of no known `site` get the mean of all sites."""
    found = np.ones((rows, len(terms)))
    for column, term in zip(found.T, terms, strict=True):
        if term.kind == "site":
            column[:] = term.centre if site is None else site == term.value
        for at, values in term.factors:
            column *= np.where(np.isnan(cells[at]), np.nan, np.isin(cells[at], values)) if values else cells[at]
    return found


def _written(feature: Feature, values: Sequence[int] = ()) -> str:
    """The expression for a factor of a term."""
    column, names = f"({feature.expression or quoted(feature.name)})", feature.values or []
    if not values:
        return f"({column} - '1970-01-01')" if feature.date else column
    if feature.values is None:  # a condition
        return f"(!{column})"
    rest = len(names) in values
    named = ", ".join(quoted(name, "'") for at, name in enumerate(names) if (at in values) != rest)
    return f"({column} {'not in' if rest else 'in'} [{named}])"


def _unscaling(terms: Sequence[Term]) -> Numbers:
    """The matrix that takes the coefficients of standardised terms to the units of the table."""
    found = np.outer([term.kind == "intercept" for term in terms], [-term.centre / term.scale for term in terms])
    np.fill_diagonal(found, [1 / term.scale for term in terms])
    return found


def covariance_of(terms: Sequence[Term], covariance: Numbers, scale: float = 1.0) -> list[list[float]]:
    """The covariance of standardised terms in the units of the table. `scale`: that of the label."""
    factors = scale * _unscaling(terms)
    found = product(product(factors, covariance), factors.T)
    return [line.tolist() for line in (found + found.T) / 2]


def coefficients_of(
    terms: Sequence[Term],
    fitted: Sequence[float],
    covariance: Numbers,
    label: tuple[float, float] = (0.0, 1.0),
    freedom: int | None = None,
) -> list[Coefficient]:
    """Undo the scaling of the terms, and that of the `label` by a centre and a scale. `freedom`: for Student's t."""
    found, reach = [], critical_value(freedom)
    for term, factors in zip(terms, _unscaling(terms), strict=True):
        intercept = term.kind == "intercept"
        estimate = label[0] * intercept + label[1] * math.fsum(factors * fitted)
        error = label[1] * math.sqrt(max(0.0, math.fsum(factors * combined(covariance, factors))))
        low, high = estimate - reach * error, estimate + reach * error
        p = two_sided(estimate / error, freedom) if error else 0.0
        own = {name: getattr(term, name) for name in Term.__struct_fields__}
        found.append(Coefficient(**own, estimate=estimate, error=error, low=low, high=high, p=p))
    return found


def worded_p(p: float) -> str:
    """A p-value as it is shown.

    >>> worded_p(0.03456), worded_p(3e-7)
    ('0.0346', '<0.0001')
    """
    return f"<{_SMALLEST_P:.4f}" if p < _SMALLEST_P else f"{p:.4f}"


class _Regression(TableModel, kw_only=True):
    design: Design
    coefficients: list[Coefficient]
    rows: int
    dropped: int | None
    """The rows with a missing cell, or with a weight of 0. A course with noise has neither this nor the deviance."""
    few_dropped: bool = False
    """Whether they are too few to tell. `dropped` is then `min_rows` - 1."""
    deviance: float | None
    """For `cox`, -2 times the logarithm of the partial likelihood."""
    by_site: tuple[TermBySite, ...] = ()
    """With course.by_site, for each of the `effects`."""
    notes: list[str]
    covariance: list[list[float]] | None = None
    """That of the estimates, in their order and units. None with noise, and where it could show a few rows."""

    def __post_init__(self) -> None:
        check_terms(self.coefficients, self.design)
        if not self.coefficients:
            raise ValueError("it has no coefficients")

    @property
    def rows_left_out(self) -> int | None:
        """The rows of the subset that lack a value or a weight. None: too few to tell, or hidden by noise."""
        return None if self.few_dropped else self.dropped

    @property
    def ratio(self) -> str:
        """The name of e to the power of an estimate; empty if that means nothing."""
        raise NotImplementedError

    @property
    def effects(self) -> list[Coefficient]:
        """The coefficients without any intercept."""
        return [each for each in self.coefficients if each.kind not in ("intercept", "site")]

    def _values(self, each: Coefficient | SiteEstimate | RandomEffects) -> list[float]:
        """The estimate and, if it has one, its interval, as ratios if the model has them."""
        values = [value for value in (each.estimate, each.low, each.high) if value is not None]
        return np.where(np.array(values) > _MAX_LOG, np.inf, portable_exp(values)).tolist() if self.ratio else values

    def _linear(self, table: SiteTable) -> Numbers:
        matrix = term_matrix(self.coefficients, self.design.cells(table), len(table), None)
        return combined(matrix, [each.estimate for each in self.coefficients])

    def _shown(self, model: str, legend: str) -> ShownResult:
        lines, estimates = [], []
        for each in self.coefficients:
            if each.low is None or each.high is None or each.p is None:
                ratio = [worded(self._values(each)[0])] * bool(self.ratio)
                lines.append([each.name, worded(each.estimate), "", *ratio, "none", ""])
                continue
            value, low, high = self._values(each)
            middle, lower, upper = (worded(end, (high - low) / 2) for end in (value, low, high))
            interval = [*[middle] * bool(self.ratio), f"{lower} to {upper}"]
            lines.append([each.name, worded(each.estimate), worded(each.error), *interval, worded_p(each.p)])
            if each.kind != "intercept":
                estimates.append(self._drawn(each.name, each))
        columns = ["term", "estimate", "error", *[self.ratio] * bool(self.ratio), "95 % interval", "p"]
        flagged = dict.fromkeys(self.design.features[each.feature].name for each in self._of_kind("flag"))
        for each in self._of_kind("product"):
            if len(each.parts) == 1:  # without an intercept, each level has a term
                flagged.pop(self.design.features[each.parts[0][0]].name, None)
        references = [term for each in self.design.features if each.name in flagged for term in each.terms()[:1]]
        if references := references + ["site 1"] * bool(self._of_kind("site")):
            legend = f"{legend} Categories are compared with {', '.join(references)}.".strip()
        rows = f"{self.rows:,} rows of {self.design.site_count} sites"
        if self.dropped is not None and self.deviance is not None:
            dropped = f"<{self.design.min_rows}" if self.few_dropped else f"{self.dropped:,}"
            rows += f", {dropped} dropped; deviance {worded(self.deviance, self.deviance / 1e5)}"
        axis = self.ratio or f"change of {event_of(self.design)}"
        tables, plots = self._of_sites(axis)
        return ShownResult(
            f"{model} of {event_of(self.design)}: {rows}",
            f"Each estimate is for one unit of its column. {legend}".strip(),
            [*self.design.notes, *self.notes],
            [TextTable("Estimates", columns, lines), *tables],
            [ForestPlot("Estimates with 95 % intervals", axis, estimates, bool(self.ratio)), *plots] * bool(estimates),
        )

    def _drawn(self, name: str, each: Coefficient | SiteEstimate | RandomEffects) -> Estimate:
        return Estimate(name, *(min(end, sys.float_info.max) for end in self._values(each)))

    def _of_sites(self, axis: str) -> tuple[list[TextTable], list[ForestPlot]]:
        """The tables of the sites and of the meta-analysis, and a forest plot for each term."""
        own, lines, plots = [], [], []
        for term in self.by_site:
            estimates = [self._drawn(each.site, each) for each in term.sites]
            own += [[term.term, each.name, *_with_interval(each)] for each in estimates]
            if pooled := term.pooled:
                estimates.append(drawn := self._drawn("random effects", pooled))
                differences = worded(pooled.tau2), f"{pooled.i2:.0%}", worded_p(pooled.q_p)
                lines.append([term.term, *_with_interval(drawn), worded_p(pooled.p), *differences])
            plots.append(ForestPlot(f"{term.term} by site", axis, estimates, bool(self.ratio)))
        columns = ["term", self.ratio or "estimate", "95 % interval", "p", "tau^2", "I^2", "p of Q"]
        sites = [TextTable("Estimates by site", ["term", "site", *columns[1:3]], own)] * bool(own)
        return sites + [TextTable("Random-effects meta-analysis", columns, lines)] * bool(lines), plots

    def _of_kind(self, kind: str) -> list[Coefficient]:
        return [each for each in self.coefficients if each.kind == kind]

    def sheets(self) -> dict[str, Sheet]:
        """The table of estimates, with all digits."""
        ratio = self.ratio.replace(" ", "_")
        ratios = [ratio, f"{ratio}_low", f"{ratio}_high"] * bool(ratio)
        rows = []
        for each in self.coefficients:
            as_ratios = [*self._values(each), None, None][: len(ratios)]
            rows.append([each.name, each.estimate, each.error, each.low, each.high, each.p, *as_ratios])
        sheets: dict[str, Sheet] = {"coefficients": (["term", "estimate", "error", "low", "high", "p", *ratios], rows)}
        if sites := [[each.term, *astuple(site)] for each in self.by_site for site in each.sites]:
            pooled = [[each.term, *astuple(each.pooled)] for each in self.by_site if each.pooled]
            sheets["sites"] = (["term", *SiteEstimate.__struct_fields__], sites)
            sheets["meta_analysis"] = (["term", *RandomEffects.__struct_fields__], pooled)
        return sheets


class GlmResult(_Regression, kw_only=True):
    """The result of `glm`. With two classes, the second of the design's label counts as 1."""

    family: Family
    errors: Literal["model", "robust", "noise"]

    @property
    def ratio(self) -> str:
        """Odds or rates."""
        return _MODELS[self.family][1]

    def shown(self) -> ShownResult:
        """The table of estimates, and their forest plot."""
        legend = _ERRORS[self.errors] + " Each person is a cluster." * (
            self.errors == "robust" and self.design.by_person
        )
        if weight := self.design.roles.get("weight"):
            legend = f"Rows are weighted by {weight.name}. {legend}" + _AS_COUNTS * (self.errors == "model")
        return self._shown(_MODELS[self.family][0], legend)

    def linear_predictor(self) -> str:
        """The linear predictor as an expression for data.derive, as propensity weights need it. Raises ConfigError."""
        require(not self._of_kind("site"), "course.site_intercepts is set, but no expression knows its site; unset it")
        terms = [
            " * ".join([repr(each.estimate), *(_written(self.design.features[at], own) for at, own in each.factors)])
            for each in self.coefficients
        ]
        return " + ".join([*terms, *map(_written, filter(None, [self.design.roles.get("offset")]))])

    def scores(self, table: SiteTable) -> Numbers:
        """Logits or expected values. The table also needs the column of offsets, if the model has one."""
        offsets = self.design.column("offset", table) if "offset" in self.design.roles else 0.0
        linear = self._linear(table) + offsets
        if self.family == "binomial":
            return np.stack([0 * linear, linear], 1)
        return portable_exp(linear) if self.family == "poisson" else linear


class HazardsTest(Struct):
    """A chi-squared test of proportional hazards, for a column or for "(all)". Events at one time give no `p`."""

    name: str
    statistic: float
    freedom: int
    p: float | None


class CoxResult(_Regression, kw_only=True):
    """The result of `cox`. The second class of the design's label is the event."""

    predicts: ClassVar[Literal["label", "risk", "cluster"]] = "risk"
    ratio: ClassVar[str] = "hazard ratio"
    baseline: Literal["site", "common"]
    events: int
    few_censored: bool = False
    """Whether the censored rows are too few to tell. `events` is then the number of all rows."""
    errors: Literal["model", "robust"] = "model"
    ph_transform: Literal["none", "identity", "log"] = "none"
    """The function of time in `ph_tests`, like `transform` in R's cox.zph."""
    ph_tests: tuple[HazardsTest, ...] = ()

    def shown(self) -> ShownResult:
        """The table of estimates, and their forest plot."""
        baseline = "Each site has its own" if self.baseline == "site" else "All sites share one"
        model = "site-stratified Cox regression" if self.baseline == "site" else "Cox regression"
        few = f"Fewer than {self.design.min_rows} {'persons' if self.design.by_person else 'rows'} are censored"
        events = few if self.few_censored else f"There are {self.events:,} events"
        roles = self.design.roles
        strata = " and ".join(each.name for role, each in roles.items() if is_stratum(role))
        legend = f"{events}. {baseline} baseline hazard{f' for each {strata}' * bool(strata)}."
        legend += "".join(f" Rows {verb} {roles[role].name}." for role, verb in _ROLES.items() if role in roles)
        if self.errors == "robust":
            legend += " Errors are robust." + " Each person is a cluster." * self.design.by_person
        else:
            legend += f" {_ERRORS['model']}" + _AS_COUNTS * ("weight" in roles)
        shown = self._shown(model, legend)
        if self.ph_tests:
            title = f"Test of proportional hazards (transform of time: {self.ph_transform})"
            lines = [
                [each.name, worded(each.statistic), str(each.freedom), "" if each.p is None else worded_p(each.p)]
                for each in self.ph_tests
            ]
            shown.tables.append(TextTable(title, ["column", "chi-squared", "df", "p"], lines))
        return shown

    def scores(self, table: SiteTable) -> Numbers:
        """The logarithm of the risk, relative to a row with the mean of each term."""
        return self._linear(table) - math.fsum(each.estimate * each.centre for each in self.coefficients)


def _with_interval(each: Estimate) -> tuple[str, str]:
    value, low, high = (worded(end, (each.high - each.low) / 2) for end in (each.value, each.low, each.high))
    return value, f"{low} to {high}"
