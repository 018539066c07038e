"""Draws formulas and conditions as users of R write them, and compares the results with R's.

`python -m tests.published.formula_cases` stores R's answers for the seeds of CI. With two numbers, it compares the
seeds from the first to the second with a live R instead.
"""

import random
import subprocess
import sys
import tempfile
from collections import Counter
from dataclasses import replace
from functools import cache
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd

from p2pfl.course.building.derived_tables import course_table
from p2pfl.course.building.site_tables import whole_table
from p2pfl.course.config import from_mapping
from p2pfl.data.specs import DataSpec
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.methods.cox import CoxLearner
from p2pfl.tables.methods.glm import GlmLearner
from p2pfl.tables.methods.kaplan_meier import KaplanMeierLearner
from p2pfl.tables.methods.knots import FittedWithKnots
from p2pfl.tables.methods.preparing import PreparedMethod
from p2pfl.tables.sums.method import run_alone
from tests.tables.methods.regressions import decoded

SEEDS = range(120)
ANSWERS = Path(__file__).parent / "r" / "formulas.tsv"

METHODS = ["gaussian", "gaussian", "gaussian", "binomial", "binomial", "poisson", "cox", "cox", "kaplan-meier"]
OUTCOMES = {
    "gaussian": ["sbp", "sbp", "log(sbp)", "I(sbp - 120)", "sbp / 10"],
    "binomial": ["dead", "dead", "I(sbp > 135)", "status == 2", "factor(dead)", "sbp >= 130"],
    "poisson": ["visits"],
    "cox": ["Surv(days, dead)", "Surv(days, status == 2)", "Surv(days / 365.25, status)", "Surv(days, event = dead)"],
}
OUTCOMES["kaplan-meier"] = OUTCOMES["cox"]
NUMBERS = {
    "age": [
        "age", "age", "age", "I(age / 10)", "I(age - 60)", "I(age^2)", "I(-age^2 / 100)", "I(age %/% 10)",
        "pmin(age, 75)", "ns(age, df = 3)", "ns(age, 2)", "splines::ns(age, df=4)", "ns(age, knots = c(55, 70))",
        "bs(age, df = 4)", "poly(age, 2)",
    ],
    "bmi": ["bmi", "bmi", "log(bmi)", "log(bmi, 2)", "round(bmi)", "ns(bmi, df = 2)",
            "pmax(bmi - 25, 0)", "scale(bmi)"],
    "dose": ["dose", "dose", "sqrt(dose)", "log1p(dose)", "log(dose + 1)", "I(dose / bmi)", "I(2^-dose)"],
    "smoker": ["smoker", "as.numeric(smoker == 1)"],
}  # fmt: skip
FACTORS = {
    "sex": ["sex", "sex", "factor(sex)", "I(sex == 'm')", '(sex == "f")', "relevel(factor(sex), ref = 'm')"],
    "arm": [
        "arm", "arm", "as.factor(arm)", "relevel(factor(arm), 'placebo')", "I(arm != 'placebo')",
        "factor(arm, levels = c('placebo', 'low', 'high'))",
    ],
    "stage": [
        "factor(stage)", "factor(stage)", "as.factor(stage)", "I(stage >= 3)", "I(stage %in% 3:4)",
        "factor(stage, levels = 4:1)", "factor(stage, 1:4, labels = c('early', 'early', 'mid', 'late'))",
    ],
    "dx": ["dx", "is.na(dx)", "I(dx %in% c('a', 'b'))", "I(!(dx %in% 'a'))", "ifelse(is.na(dx), 'none', dx)"],
    "age": [
        "I(age > 65)", "I(age > 65)", "factor(age >= 60)", "cut(age, c(0, 55, 70, Inf))",
        "cut(age, breaks = c(40, 60, 75, 90), right = FALSE)", "cut(age, seq(40, 90, by = 25), include.lowest = TRUE)",
    ],
    "bmi": ["I(bmi >= 27)", "cut(bmi, c(-Inf, 25, 30, Inf), labels = c('normal', 'over', 'obese'))"],
    "diabetic": ["diabetic", "diabetic", "I(!diabetic)"],
    "smoker": [
        "factor(smoker)", "factor(smoker)", "as.factor(smoker)", "I(smoker == 1)", "as.logical(smoker)",
        "factor(smoker, labels = c('no', 'yes'))", "factor(smoker, levels = c(0, 1), labels = c('no', 'yes'))",
    ],
}  # fmt: skip
SHAPES = [
    "{0}", "{0} + {1}", "{0} + {1}", "{0} + {1} + {2}", "{0} + {1} + {2}", "{0} * {1}", "{0} * {1} + {2}", "{0}:{1}",
    "{0} + {0}:{1}", "{1}:{0} + {2}", "{0} / {1}", "{0} + {1} %in% {0}", "({0} + {1} + {2})^2", "({0} + {1}) * {2}",
    "({0} + {1} + {2})^2 - {0}:{2}", "{0} * {1} - {1}", "{0} + {1} + {2} - {2}", "{2}:({0} + {1})",
]  # fmt: skip
INTERCEPTS = [*["{}"] * 12, "{} - 1", "0 + {}", "{} + 0", "-1 + {}", "1 + {}"]
COMPARISONS = [
    "age >= 50", "age < 80", "age > 45 & age <= 85", "bmi < 32", "bmi > 22", "sex == 'f'", 'sex != "f"', "stage > 1",
    "arm != 'high'", "arm %in% c('low', 'placebo')", "stage %in% c(2, 3, 4)", "stage %in% 1:3", "!(dx %in% c('a'))",
    "!dx %in% c('b', 'c')", "dx %in% c('a', 'b', NA)", "dx != 'a'", "!is.na(bmi)", "!is.na(dx)",
    "is.na(dx) | dx != 'c'",
    "diabetic", "!diabetic", "diabetic == FALSE", "smoker == 0", "age %% 5 != 0", "-dose^2 > -16", "log(dose) < 1",
    "bmi / dose > 7", "abs(age - 65) < 20", "age - 40 > 2 * stage", "(age > 60) + (bmi > 27) + smoker >= 1",
    "round(dose, 1) != 2.5", "ifelse(sex == 'f', bmi > 22, bmi > 24)", "days > 30L", "dose > 0",
]  # fmt: skip
CONDITIONS = [*["{0}"] * 4, "{0} & {1}", "{0} | {1}", "!({0}) | {1}", "{0} | {1} & {2}", "({0} | {1}) & {2}"]


class FormulaCase(NamedTuple):
    method: str
    formula: str
    where: str
    derived: str
    """The expression of the column z."""


@cache
def patients():
    """Made-up rows with missing cells, zeros, ties and a logical column. Python's generator is the same everywhere."""
    draws, rows = random.Random(0), []
    for row in range(900):
        age, dose = draws.randrange(40, 90), round(max(0.0, draws.uniform(-0.5, 5)), 2)
        stage, sex = draws.randrange(1, 5), draws.choice("fm")
        risk = (age - 65) / 40 + stage / 5 - dose / 8 + (sex == "m") / 4
        dead = int(draws.random() < 0.4 + risk / 4)
        rows.append({
            "age": age, "dose": dose, "stage": stage, "sex": sex, "dead": dead, "status": dead + 1, "site": row % 3,
            "bmi": None if draws.random() < 0.08 else round(draws.triangular(17, 38), 1),
            "arm": draws.choice(["high", "low", "placebo"]), "dx": draws.choice(["a", "b", "c", None]),
            "smoker": draws.randrange(2), "diabetic": draws.random() < 0.45, "visits": draws.randrange(3 + stage),
            "sbp": round(125 + 10 * risk + draws.triangular(-35, 35)),
            "days": 1 + int(draws.random() * 2000 / (2 + risk)),
        })  # fmt: skip
    return pd.DataFrame(rows)


def drawn_case(seed):
    draws = random.Random(seed)
    method = draws.choice(METHODS)

    def condition():
        return draws.choice(CONDITIONS).format(*draws.sample(COMPARISONS, 3))

    terms = []
    for name in draws.sample(sorted(FACTORS if method == "kaplan-meier" else {*NUMBERS, *FACTORS}), 3):
        terms.append(draws.choice(FACTORS.get(name, []) + NUMBERS.get(name, []) * (method != "kaplan-meier")))
    derived = ""
    if draws.random() < 0.15:
        derived, terms[0] = (condition() if draws.random() < 0.5 else terms[0].replace("splines::", "")), "z"
    if method == "kaplan-meier":
        right = draws.choice(["1", "{0}", "{0}", "{0} + {1}", "strata({0})"]).format(*terms)
    elif method != "cox" and draws.random() < 0.04:
        right = "1"
    else:
        right = draws.choice(INTERCEPTS).format(draws.choice(SHAPES).format(*terms))
    right += " + offset(log(days))" * (method == "poisson" and draws.random() < 0.6)
    right += " + strata(visits > 1)" * (method == "cox" and draws.random() < 0.2)
    where = condition() if draws.random() < 0.6 else ""
    return FormulaCase(method, f"{draws.choice(OUTCOMES[method])} ~ {right}", where, derived)


def answers_of_r(seeds):
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        patients().assign(diabetic=lambda d: d.diabetic.map({True: "TRUE", False: "FALSE"})).to_csv(
            folder / "table.csv", index=False
        )
        lines = ["\t".join(each) for each in (FormulaCase._fields, *map(drawn_case, seeds))]
        (folder / "cases.tsv").write_text("\n".join(lines) + "\n")
        subprocess.run(["Rscript", ANSWERS.with_suffix(".R"), folder], check=True)
        return (folder / "answers.tsv").read_text()


@cache
def site_tables():
    return [whole_table(DataSpec(source="own.csv"), rows) for _, rows in patients().groupby("site")]


def our_result(case, min_rows=0, **policy):
    """Raises ConfigError or CourseError."""
    name = case.method if case.method in ("cox", "kaplan-meier") else "glm"
    course = {"name": name, "formula": case.formula, "min_rows": min_rows} | (
        {"family": case.method} if name == "glm" else {}
    )
    data = {"where": case.where, "derive": {"z": case.derived} if case.derived else {}}
    config = from_mapping({"course": course, "data": data})
    learner = {"glm": GlmLearner, "cox": CoxLearner, "kaplan-meier": KaplanMeierLearner}[name](config.course)
    method = (PreparedMethod if name == "kaplan-meier" else FittedWithKnots)(learner, config.course, config.data)
    tables = [replace(course_table(config, each), **policy) for each in site_tables()]
    for table in tables:
        method.check(table)
    return decoded(name, run_alone(method, tables, min_rows))


def digest(result):
    """As formulas.R makes it."""
    if hasattr(result, "curves"):
        sizes = np.array([each.rows for each in result.curves])
        return [sizes.sum(), sum(each.events for each in result.curves), len(sizes), (sizes**2).sum(), 0]
    estimates = np.array([each.estimate for each in result.coefficients])
    return [result.rows, result.deviance, len(estimates), estimates.sum(), np.abs(estimates).sum()]


def verdict(seed, answer):
    """One of "equal", "refused", "differs" and "R fails", and the details."""
    case = drawn_case(seed)
    if not answer:
        return "R fails", str(case)
    try:
        found = digest(our_result(case))
    except (ConfigError, CourseError) as error:
        return "refused", f"{case}: {error}"
    expected = [*map(float, answer.split())]
    is_equal = np.allclose(found, expected, rtol=1e-5, atol=1e-5 * expected[-1])
    return "equal" if is_equal else "differs", f"{case}: {np.array(found).tolist()}, in R {expected}"


if __name__ == "__main__":
    if sys.argv[1:]:
        seeds, counts = range(*map(int, sys.argv[1:])), Counter()
        for seed, answer in zip(seeds, answers_of_r(seeds).splitlines(), strict=True):
            kind, details = verdict(seed, answer)
            counts[kind] += 1
            if kind != "equal":
                print(seed, kind, details)
        print(dict(counts))
    else:
        ANSWERS.write_text(answers_of_r(SEEDS))
