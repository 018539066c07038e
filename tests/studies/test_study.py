"""A study gives R's numbers, in a rehearsal and from standing sites."""

import json
import re
from pathlib import Path

import numpy as np
import pandas as pd
import polars as pl
import pytest

import p2pfl
from p2pfl.cli.main import main
from tests.published.live_r import r_frame
from tests.studies.kit import SERVICE, SITES, Processes

pytestmark = pytest.mark.slow
MODEL = "Surv(days, dead) ~ C(arm, ref='placebo') * sex + log(bmi)"


def trial(site, rows=600):
    rng = np.random.default_rng(site)
    age, sex, m = rng.integers(5, 90, rows), rng.choice(["f", "m"], rows), rng.normal(1.7, 0.08, rows).round(2)
    drug = rng.logistic(size=rows) < (age - 50) / 40
    days = np.ceil(rng.exponential(900 * np.exp(0.5 * drug - age / 80)))
    kg = np.where(np.arange(rows) % 4, rng.normal(75, 9, rows).round(1), np.nan)
    columns = {"age": age, "sex": sex, "m": m, "kg": kg, "arm": np.where(drug, "drug", "placebo")}
    return pd.DataFrame(columns | {"days": days.clip(1, 700), "dead": (days < 700) * 1, "n": np.arange(rows)})


FRAMES = [trial(site) for site in range(3)]
POOLED = pd.concat([each.assign(site=site) for site, each in enumerate(FRAMES)])


def adults(study):
    return study.where("age >= 18").derive(bmi="kg / (m * m)")


async def test_a_rehearsal_in_a_notebook_equals_r():
    fit = adults(p2pfl.study(data=FRAMES)).cox(MODEL)
    assert fit.rows_left_out == POOLED[POOLED.age >= 18].kg.isna().sum()
    model = "Surv(days, dead) ~ I(arm == 'drug') * sex + log(kg / m^2) + strata(site)"
    expected = r_frame(f"f <- coxph({model}, d, subset = age >= 18); cbind(b = coef(f), vcov(f))", POOLED)
    np.testing.assert_allclose(np.c_[fit.table.estimate, fit.covariance], expected, atol=1e-6)


@pytest.mark.parametrize("treatment", ["arm", "I(arm == 'drug')"])
def test_weights_from_a_propensity_model_equal_r(treatment):
    weighted = adults(p2pfl.study(data=FRAMES)).with_propensity(f"{treatment} ~ age * sex + log(bmi)")
    fit = weighted.cox("Surv(days, dead) ~ arm", weight="weight").table.loc["arm=placebo"]
    code = (
        "d <- subset(na.omit(d), age >= 18); y <- d$arm == 'drug'; "
        "p <- fitted(glm(y ~ age * sex + log(kg / m^2), binomial, d)); "
        "f <- coxph(Surv(days, dead) ~ arm + strata(site), d, weights = ifelse(y, 1 / p, 1 / (1 - p))); "
        "c(coef(f), sqrt(vcov(f)))"
    )
    np.testing.assert_allclose([fit.estimate, fit.error], r_frame(code, POOLED).x, atol=1e-6)


def test_the_page_leads_to_the_true_hazard_ratio(tmp_path, monkeypatch):
    page, study = (Path(__file__).parents[2] / "docs/tutorials/studies.md").read_text("utf-8"), p2pfl.study
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        p2pfl, "study", lambda _, **more: study(data=[*map(pd.read_csv, Path().glob("*/*.csv"))], **more)
    )
    exec("\n".join(re.findall(r"```python\n(.*?)```", page, re.DOTALL)), names := {})
    drug = names["fit"].table.loc["arm=drug"]
    assert drug.hazard_ratio_low < 0.6 < drug.hazard_ratio_high < 1
    results = [eval(call, names) for call in re.findall(r"`(adults\..*)`", page)]
    assert len(results) == 7 and all(len(each.table) and "<table" in each._repr_html_() for each in results)


def test_a_study_with_an_epsilon_has_noise():
    public = {"data.ranges": {"age": [0, 100]}, "data.labels": ["0", "1"]}
    study = p2pfl.study(data=FRAMES, epsilon=3.0, settings=public)
    first, second = (study.glm("dead ~ age") for _ in range(2))
    assert first.errors == "noise" and first.table.estimate["age"] != second.table.estimate["age"]


@pytest.mark.smoke
@pytest.mark.parametrize(
    "text", ["__import__('os')", "read_csv('/etc/passwd')", "(" * 999 + "age" + ")" * 999], ids=len
)
def test_code_is_refused_at_once(text):
    study = p2pfl.study(data=FRAMES)
    calls = {"where": study.where, "derive": lambda x: study.derive(x=x), "formula": lambda x: study.glm(f"dead ~ {x}")}
    for name, call in calls.items():
        with pytest.raises(p2pfl.ConfigError, match=name):
            call(text)


@pytest.mark.sockets(patient=True)
@pytest.mark.preloaded(*SERVICE)
def test_standing_sites_answer_ten_questions_alone_and_ask_before_one_about_a_patient(tmp_path, monkeypatch, capsys):
    def command(*arguments):
        capsys.readouterr()
        assert main([*arguments, "--json"]) == 0
        return [json.loads(line) for line in capsys.readouterr().out.splitlines()]

    with Processes(tmp_path, {name: pl.from_pandas(each) for name, each in zip(SITES, FRAMES, strict=True)}) as sites:
        monkeypatch.chdir(tmp_path / SITES[0])
        assert {each["name"] for each in command("sites") if each["offers"]} == set(SITES)
        both = adults(p2pfl.study("heart")), adults(p2pfl.study(data=FRAMES))
        for terms in ("arm", "arm + age", "arm * sex", "arm + log(bmi)", "ns(age, knots=[50], bounds=[18, 90])"):
            for method, outcome in (("glm", "dead"), ("cox", "Surv(days, dead)")):
                real, rehearsed = (each.ask(method, formula=f"{outcome} ~ {terms}").table for each in both)
                pd.testing.assert_frame_equal(real, rehearsed)

        where = f"age >= 18 and n != {FRAMES[1].age.idxmax()}"
        (course := tmp_path / "c.toml").write_text(
            f'course.name = "glm"\ncourse.formula = "dead ~ arm"\ndata.where = "{where}"'
        )
        job = command("submit", str(course), "--data", "heart", "--no-wait")[0]["id"]
        sites.until(lambda: sites[SITES[1]].job(job).needs_approval)
        assert main(["jobs", "fetch", job]) != 0
        assert main(["jobs", "show", job, "--folder", f"../{SITES[1]}"]) == 0 and where in capsys.readouterr().out

        def approve_all():
            for name in (name for name in SITES if sites[name].job(job).needs_approval):
                command("jobs", "approve", job[:8], "--folder", f"../{name}")
            return command("jobs")[-1]["state"] == "done"

        sites.until(approve_all)
        run = command("jobs", "fetch", job)[0]["folder"]
    assert list(pd.read_csv(f"{run}/coefficients.csv").term)[-1] == "arm=placebo"
    assert main(["predict", run, "heart.csv"]) == main(["report", run, "--html", "r.html"]) == 0
