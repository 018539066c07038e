"""`cox` with weights, strata, late entry, robust errors and its test, against a live R on its own tables."""

import numpy as np
import pytest

from tests.published.live_r import r_frame
from tests.tables.methods.regressions import column, fitted

ROTTERDAM = "with(rotterdam, data.frame(id = pid, time = dtime, status = death, age, size, nodes, grade, hormon))"
CASES = {
    "start and stop, clustered": (
        "with(cgd, data.frame(id, tstart, time = tstop, status, treat, age, inherit = tolower(inherit)))",
        "Surv(tstart, time, status) ~ treat + age + inherit + strata(site), cluster = id",
        {"entry": "tstart"},
    ),
    "strata": (
        ROTTERDAM,
        "Surv(time, status) ~ age + nodes + hormon + strata(site, size, grade)",
        {"strata": ["size", "grade"]},
    ),
    "a spline and an interaction": (
        ROTTERDAM,
        "Surv(time, status) ~ splines::ns(age, knots = 55, Boundary.knots = c(30, 80)) + size * hormon + strata(site)",
        {"formula": "Surv(time, status) ~ ns(age, knots=[55], bounds=[30, 80]) + size * hormon"},
    ),
    "propensity weights": (
        f"transform({ROTTERDAM}, w = 1 / abs(1 - hormon - fitted(glm(hormon ~ age + grade, binomial))))",
        "Surv(time, status) ~ age + size + nodes + grade + hormon + strata(site), weights = w",
        {"weight": "w"},
    ),
    "whole weights, late entry and many ties": (
        f"transform({ROTTERDAM}, w = 1 + id %% 5, time = age + ceiling(time / 365))",
        "Surv(age, time, status) ~ nodes + grade + hormon + strata(site, size), weights = w + 0",
        {"weight": "w", "entry": "age", "strata": ["size"]},
    ),
    "matched pairs": (
        "with(retinopathy, data.frame(id, pair = paste0('p', id), time = futime, status, trt, risk))",
        "Surv(time, status) ~ trt + risk + strata(pair), robust = TRUE",
        {"strata": ["pair"], "errors": "robust"},
    ),
}


@pytest.mark.parametrize("transform", ["identity", pytest.param("log", marks=pytest.mark.full)])
@pytest.mark.parametrize("case", CASES)
def test_cox_equals_coxph_and_cox_zph(case, transform):
    table, model, settings = CASES[case]
    frame = r_frame(table).replace({"<=20": "a", "20-50": "b", ">50": "c"})
    data = {"label": "status", "time": "time"} | ({"person": "id"} if "cluster" in model else {"drop": ["id"]})
    result = fitted("cox", [each for _, each in frame.groupby(frame["id"] % 3)], data, ph_test=transform, **settings)
    found = {
        "coef(f)": column(result, "estimate"),
        "sqrt(diag(vcov(f)))": column(result, "error"),
        "vcov(f)": np.ravel(result.covariance),
        "-2 * f$loglik[2]": [result.deviance],
        f"t(cox.zph(f, '{transform}')$table)": np.ravel([(t.statistic, t.freedom, t.p) for t in result.ph_tests]),
    }
    if "weight" not in settings:
        found["f$concordance['concordance']"] = [result.quality.metrics["concordance"]]
    code = f"f <- coxph({model}, data = d, eps = 1e-11); data.frame(x = c({', '.join(found)}))"
    expected = r_frame(code, frame.assign(site=frame["id"] % 3))["x"]
    assert np.concatenate(list(found.values())) == pytest.approx(expected.to_numpy(), rel=1e-6)
    assert transform in result.shown().tables[-1].title
