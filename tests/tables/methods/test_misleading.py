"""Tables whose plain result would mislead."""

import math

import numpy as np
import pandas as pd
import pytest
import statsmodels.api as sm

import p2pfl
from p2pfl.errors import P2pflError

pytestmark = pytest.mark.slow
JOBS = {
    "plain": lambda study: study.glm("y ~ smoke"),
    "derived": lambda study: study.derive(ever="smoke > 0").glm("y ~ ever"),
    "subset": lambda study: study.where("y > -1").glm("y ~ smoke"),
    "described": lambda study: study.describe(["smoke"]),
}


def is_noted(job, *codes):
    rng = np.random.default_rng(0)
    frames = [pd.DataFrame({"smoke": np.resize(each, 600), "y": rng.normal(size=600)}) for each in codes]
    return any("'smoke' seems to have shifted" in note for note in JOBS[job](p2pfl.study(data=frames)).shown().notes)


@pytest.mark.parametrize(("job", "length"), [*((job, 3) for job in JOBS), ("plain", 5), ("plain", 40)])
def test_shifted_codes_of_any_length_get_a_note(job, length):
    assert is_noted(job, range(length), range(length), range(1, length + 1))


@pytest.mark.parametrize("third", [[0, 1, 2], [1, 2], [0, 1, 2, 3], [1, 2] * 299 + [3, 3]])
def test_other_rows_or_a_rare_code_are_no_shift(third):
    assert not is_noted("plain", range(3), range(3), third)


def test_a_column_that_separates_the_groups_has_a_large_information_value():
    frame = pd.DataFrame({"stage": np.repeat([*"abc"], 100), "ill": np.repeat(["no", "yes"], 150)})
    [stage] = p2pfl.study(data=[frame] * 3).describe(["stage"], by="ill").columns
    assert stage.information_value == pytest.approx(2 * 300 / 450 * math.log(300.5 / 0.5))


def test_the_advice_for_a_grouped_binomial_gives_its_estimates_and_errors():
    rng = np.random.default_rng(0)
    dose = rng.normal(size=90)
    dead = rng.binomial(20, 1 / (1 + np.exp(-dose)))
    wide = pd.DataFrame({"dose": dose, "dead": dead, "alive": 20 - dead, "share": dead / 20, "n": 20})
    for formula in ("cbind(dead, alive) ~ dose", "share ~ dose"):
        with pytest.raises(P2pflError, match="successes and failures a row each"):
            p2pfl.study(data=[wide] * 3).glm(formula, family="binomial", weight="n")
    long = pd.concat([wide.assign(y=1, n=wide.dead), wide.assign(y=0, n=wide.alive)])
    fit = p2pfl.study(data=[long[at::3] for at in range(3)]).glm("y ~ dose", weight="n")
    expected = sm.GLM(wide[["dead", "alive"]].to_numpy(), sm.add_constant(dose), sm.families.Binomial()).fit()
    np.testing.assert_allclose(fit.table.estimate, expected.params, rtol=1e-5)
    np.testing.assert_allclose(fit.table.error, expected.bse, rtol=1e-5)
