"""Estimates by site against R's fits, and their meta-analysis against metafor."""

import msgspec
import numpy as np
import pandas as pd
import pytest

from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.data.site_table import SiteColumn, SiteTable
from p2pfl.data.specs import DataSpec
from p2pfl.errors import CourseError
from p2pfl.privacy.policy import Policy
from p2pfl.tables.methods.by_site import FittedBySite
from p2pfl.tables.methods.cox import CoxLearner, CoxSettings
from p2pfl.tables.regression.meta_analysis import SiteEstimate, random_effects
from tests.published.live_r import r_frame
from tests.tables.methods.regressions import SURVIVAL, dealt, fitted, gbsg2, setup_of

pytestmark = pytest.mark.slow
RMA = "with(rma(x$b, sei = x$s, control = list(threshold = 1e-13, maxiter = 9999)), "
RMA += "data.frame(b[1], se, ci.lb, ci.ub, pval, tau2, I2 / 100, QE, QEp))"


def sites(columns=("horTh", "pnodes")):
    return [each.copy() for each in dealt(gbsg2()[[*columns, "time", "cens"]])]


@pytest.mark.parametrize(
    ("name", "data", "settings", "fit"),
    [
        ("cox", SURVIVAL, {"baseline": "common"}, "coxph(Surv(time, cens) ~ horTh + pnodes, x)"),
        (
            "glm",
            {"label": "cens", "drop": ["time"]},
            {"site_intercepts": True, "topology": "full"},
            "glm(cens ~ horTh + pnodes, binomial, x, epsilon = 1e-15)",
        ),
    ],
)
def test_estimates_equal_r_and_are_pooled_as_by_metafor(name, data, settings, fit):
    frame = pd.concat(each.assign(site=at) for at, each in enumerate(sites()))
    each = f"function(x) {{f <- {fit}; data.frame(k = 1:2, b = tail(coef(f), 2), s = tail(sqrt(diag(vcov(f))), 2))}}"
    own = r_frame(f"do.call(rbind, by(d, d$site, {each}))", frame).sort_values("k", kind="stable")
    pooled = r_frame(f"do.call(rbind, by(d, d$k, function(x) {RMA}))", own, ("metafor",))
    result = fitted(name, sites(), data, by_site=True, **settings)
    np.testing.assert_allclose(result.frame("sites")[["estimate", "error"]], own[["b", "s"]], rtol=1e-6)
    np.testing.assert_allclose(result.frame("meta_analysis").iloc[:, 1:], pooled, rtol=1e-6, atol=1e-9)
    assert [len(plot.estimates) for plot in result.shown().pictures[1:]] == [5, 5]


def test_a_site_fits_the_formula_with_its_reference_strata_and_weights():
    frames = sites(["horTh", "pnodes", "menostat", "age"])
    formula = "Surv(time, cens) ~ C(horTh, ref='yes') * log(pnodes) + strata(menostat)"
    result = fitted("cox", frames, {}, formula=formula, weight="age", errors="robust", by_site=True)
    fit = "coxph(Surv(time, cens) ~ I(horTh == 'no') * log(pnodes) + strata(menostat), d, age, robust = TRUE)"
    expected = r_frame(f"f <- {fit}; cbind(coef(f), sqrt(diag(vcov(f))))", frames[0])
    np.testing.assert_allclose(result.frame("sites")[["estimate", "error"]][::4], expected, rtol=1e-6)


@pytest.mark.smoke
def test_equal_errors_give_the_closed_form():
    found = random_effects([SiteEstimate("", value, 0.5, 0, 0) for value in (1.0, 2.0, 6.0)])
    assert (found.estimate, found.tau2, found.error**2, found.q) == pytest.approx((3, 7 - 0.25, 7 / 3, 56))


@pytest.mark.parametrize("values", [["no"] * 3, []], ids=["rare", "no reference"])
def test_a_site_with_a_small_cell_is_silent_and_a_second_is_hidden(values):
    frames = sites()
    frames[0]["horTh"] = values + ["yes"] * (len(frames[0]) - len(values))
    result = fitted("cox", frames, SURVIVAL, by_site=True)
    assert [len(term.sites) for term in result.by_site] == [2, 2] and len(result.notes) == 3
    assert not any(term.pooled for term in result.by_site) and "random effects" not in str(result)
    assert result.frame("meta_analysis").empty


def test_a_site_whose_weights_are_whole_has_the_errors_of_the_pooled_model():
    frames = [each.assign(w=2 + (at > 0) / 2) for at, each in enumerate(sites())]
    usual, robust = (fitted("cox", frames, SURVIVAL, by_site=True, weight="w", errors=e) for e in ("auto", "robust"))
    assert usual.by_site == robust.by_site


def test_a_site_keeps_to_its_own_limit_and_course_whatever_the_question_says():
    frames = sites(["pnodes"])
    question = b"s" + msgspec.json.encode(fitted("cox", frames, SURVIVAL, min_rows=0))
    table = SiteTable({name: SiteColumn(cells.to_numpy(float)) for name, cells in frames[0].items()})

    def told(min_rows, by_site=True):
        settings = CoxSettings(by_site=by_site, min_rows=0)
        method = FittedBySite(CoxLearner(settings), settings, DataSpec(source="own.csv", **SURVIVAL))
        return len(msgspec.msgpack.decode(method.tell(question, table, min_rows)))

    fewest = int(frames[0]["cens"].value_counts().min())
    assert (told(fewest), told(fewest + 1)) == (1, 0)
    with pytest.raises(CourseError):
        told(0, by_site=False)


def test_it_needs_the_consent_of_each_site():
    terms = terms_of(setup_of("cox", sites(), SURVIVAL, by_site=True).config)
    found = [breaches(Policy(site_statistics=allowed), terms, SiteFacts()) for allowed in (False, True)]
    assert [[breach.rule for breach in each if breach.binding] for each in found] == [["site_statistics"], []]
