"""What the users of standing sites are told, and that they can act on it."""

import polars as pl
import pytest
from scipy.stats import chi2_contingency

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.runs.summaries import Result
from p2pfl.studies.runners.table_jobs import ASK_AGAIN
from p2pfl.studies.sites.control import SiteClient
from p2pfl.studies.trainings.published import common_report
from tests.studies.kit import GLM, SITES, in_memory, patients
from tests.studies.service.test_service import NOISY, states

pytestmark = pytest.mark.slow
FRAMES = [patients(seed) for seed in range(3)]
ROW = pl.int_range(200)
RARE = {  # a and b meet in one row of each site
    name: frame.with_columns(a=(ROW <= 40).cast(int), b=ROW.is_between(40, 99).cast(int))
    for name, frame in zip(SITES, FRAMES, strict=True)
} | {"anna": None}
BOTH = {"course": {"name": "glm", "formula": "ill ~ a + b"}}


async def test_rare_values_need_a_person_at_each_site_for_each_job(tmp_path):
    async with in_memory(tmp_path, RARE) as sites:
        assert ASK_AGAIN in (await sites.ask(BOTH)).reason
        job = (await sites.ask(BOTH)).id
        for name in SITES:
            assert await states(sites, job) == {"waiting"}
            assert (await sites[name].approve(job)).objections[0].startswith("single_rows")
            await sites.stop(name)
            await sites.start(name)
        assert await states(sites, job) == {"done"} and (await sites.ask(BOTH)).id == job
        assert ASK_AGAIN in (await sites.ask(BOTH | {"seed": 1})).reason


async def test_a_restart_lifts_no_rule(tmp_path):
    async with in_memory(tmp_path, RARE) as sites:
        await sites.configure("north", policy="single_rows = true")
        await sites.ask(BOTH)
        assert set((view := await sites.ask(BOTH)).waits_for) == {"east", "south"}
        await sites.configure("north", policy="min_rows = 10")
        assert await states(sites, view.id) == {"refused"}


async def test_jobs_are_shown_with_what_a_person_decides_by(tmp_path, monkeypatch, capsys):
    async with in_memory(tmp_path, RARE) as sites:
        for _ in range(2):
            await sites.ask(BOTH | {"data": {"where": "age > 30"}})
        await sites.ask({"course": {"name": "fedavg"}, "data": {"label": "ill"}})
        *_, waiting, training = views = await sites["north"].jobs()
    monkeypatch.setattr(SiteClient, "jobs", lambda _: views)
    monkeypatch.setattr(SiteClient, "job", lambda *_: waiting)
    assert main(["jobs"]) == 0
    listed = capsys.readouterr().out
    assert "heart" in listed and "ill ~ a + b" in listed and max(map(len, listed.splitlines())) <= 100
    assert main(["jobs", "show", waiting.id]) == 0
    shown = capsys.readouterr().out
    assert shown.splitlines()[1].startswith("objection") and "data.where" in shown
    assert f"{waiting.sites[0]} is the server" in shown and "anna, gets" in shown
    assert training.terms and "--data" not in "".join(training.terms)


async def test_a_submitter_can_tell_its_mistakes_apart(tmp_path):
    async with in_memory(tmp_path) as sites:
        data = {"ranges": {"age": [20, 90]}, "labels": ["0", "1"]}
        with pytest.raises(p2pfl.ConfigError, match=r"'sex'.*data\.categories"):
            await sites.ask(NOISY | {"course": {"name": "glm", "formula": "ill ~ age + sex"}, "data": data})
        assert not await sites["anna"].jobs()
        view = await sites.ask(GLM | {"data": {"label": "ill", "where": "sex == 'x'"}})
        own = await sites[view.reason.partition(":")[0]].job(view.id)
        assert "data.where" in view.reason and "0 rows" not in view.reason and "data.where" in own.objections[0]
        await sites.configure("south", policy="example_epsilon_max = 1.0")
        assert "demands noise" in (await sites.ask(GLM)).reason
        assert "is left" in (await sites.ask(NOISY)).reason


def test_table_one_counts_a_coded_column():
    found = p2pfl.study(data=FRAMES).table_one("sex", ["C(ill)", "age"])
    counts = pl.concat(FRAMES).group_by("sex").agg(yes=pl.sum("ill"), no=(1 - pl.col("ill")).sum()).drop("sex")
    assert found.tests["ill"].p == pytest.approx(chi2_contingency(counts.to_numpy()).pvalue) and "Yates" in str(found)


@pytest.mark.smoke
def test_a_fit_prints_the_estimate_of_each_site():
    fit = p2pfl.study(data=FRAMES).glm("kg ~ age", by_site=True)
    assert [f"{each:.4g}" in str(fit) for each in fit.frame("sites").estimate] == [True] * 3


@pytest.mark.parametrize("options", [[], ["--name", "south"]])
def test_no_invitation_guesses_the_address_of_a_starting_service(tmp_path, monkeypatch, capsys, options):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("p2pfl.course.hosting.node_process.process.run_program", lambda *_: main(["invite", *options]))
    assert main(["serve", "--listen", "127.0.0.1:27800"]) != 0
    printed = capsys.readouterr()
    assert not printed.out and "--address" in printed.err


@pytest.mark.smoke
@pytest.mark.parametrize("sites", [3, 2, 0])
@pytest.mark.parametrize("mode", ["plain", "ddp"])
def test_a_submitter_gets_only_the_metrics_of_all_sites(tmp_path, sites, mode):
    quality = {"rows": 90, "by": "auc", "metrics": {"auc": 0.875}, "guessing": {"auc": 0.5}}
    scope = {"scope": "pooled over 3 sites in seats 0, 1, 2", "pooled_sites": sites}
    own = {"quality": quality, **scope, "split": "", "cause": "secret", "notes": ["secret"]}
    course = {"topology": {"n": 3}, "privacy": {"mode": mode}}
    told = str(common_report(Result(tmp_path, "", "", [], {"model_hash": "", "verdict": own}, config=course), []))
    assert ("0.875" in told) == (sites == 3 and mode == "plain") and "secret" not in told
