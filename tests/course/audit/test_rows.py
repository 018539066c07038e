"""`p2pfl audit` on tables: whoever adds recovers planted rows from exact totals, and none from those with noise."""

import json
from pathlib import Path
from typing import Any

import numpy as np
import polars as pl
import pytest

from p2pfl.cli.main import main
from p2pfl.course.audit.rows import TableAudit
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.privacy import integer_noise
from p2pfl.tables.attacks.guesses import checked
from p2pfl.tables.attacks.totals import noisy_guesses
from tests.sweeps import full
from tests.tables.methods.noisy.kit import listing, setup_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

ROWS, PLANTED = 300, 7
FIRST = np.arange(ROWS) == PLANTED


def patients(rows: int = ROWS) -> pl.DataFrame:
    rng = np.random.default_rng(0)
    age, weight, noise = rng.normal(size=(3, rows))
    smokes = rng.integers(0, 2, rows)
    label = (age + weight + smokes + 2 * noise > 0).astype(int)
    return pl.DataFrame(
        {"age": 50 + 9 * age, "weight": 70 + 9 * weight, "smokes": smokes, "sex": rng.choice([*"fm"], rows), "y": label}
    )


def audited(name: str, frame: pl.DataFrame, data: dict[str, Any] | None = None, **course: Any) -> TableAudit:
    """The rows keep their numbers, as the three sites have them in order."""
    tables = {"course": {"name": name, **course}, "topology": {"n": 4}, "partition": {"scheme": "own"}}
    sites = dict(enumerate(frame.iter_slices(len(frame) // 3), 1))
    audit = TableAudit(prepare(from_mapping({**tables, "data": {"label": "y", **(data or {})}}), data=sites))
    audit.simulate()
    return audit


@pytest.mark.parametrize("course", [{}, full({"min_rows": 0})])
def test_deep_boosted_trees_show_most_rows_and_stumps_none(course: dict[str, Any]) -> None:
    deep = audited("boost", patients(), depth=6, bins=256, rounds=40, **course).run("whole rows")
    assert deep.outcome == "succeeded" and deep.score > 0.5
    assert not audited("boost", patients(), depth=1, bins=4, rounds=10).recovered()[0]


@pytest.mark.parametrize(
    ("name", "label"), [("forest", "rare"), ("boost", "number"), ("forest", "number"), ("boost", "three")]
)
def test_other_trees_show_whole_rows(name: str, label: str) -> None:
    frame = patients().select("age", "weight", "y")
    labels = {
        "rare": 1 * (np.arange(ROWS) % 9 == 0),
        "number": frame["age"] * frame["weight"],
        "three": np.arange(ROWS) % 3,
    }
    data = {"task": "regression"} if label == "number" else {}
    whole, values = audited(name, frame.with_columns(y=labels[label]), data, depth=6, bins=256, rounds=10).recovered()
    assert len(values) >= len(whole) > 5


def test_trees_show_rows_of_a_table_with_persons_too() -> None:
    frame = patients().with_columns(patient=np.arange(ROWS) // 2)
    assert audited("boost", frame, {"person": "patient"}, depth=6, bins=256, rounds=30).run("single values").score > 0.3


@pytest.mark.smoke
def test_kmeans_shows_a_row_that_is_alone_and_those_that_change_their_cluster_alone() -> None:
    frame = (
        patients()
        .with_columns(**{name: np.where(FIRST, 5e3, patients()[name]) for name in ("age", "weight")})
        .drop("y")
    )
    whole, _ = audited("kmeans", frame, {"label": ""}, clusters=8, min_rows=1).recovered()
    assert PLANTED in whole and len(whole) > 2
    assert not audited("kmeans", frame, {"label": ""}, clusters=1).recovered()[0]


def test_statistics_show_single_values_and_the_only_row_that_lacks_one() -> None:
    frame = patients().select("age", "weight", "smokes")
    whole, values = audited("statistics", frame, {"label": ""}).recovered()
    assert not whole and len(values) > ROWS / 2
    gapped = frame.with_columns(weight=pl.when(pl.Series(FIRST)).then(None).otherwise("weight"))
    assert [*audited("statistics", gapped, {"label": ""}).recovered()[0]] == [PLANTED]
    twins = frame.with_columns(smoked=frame["smokes"].to_numpy() ^ FIRST, sex=patients()["sex"])
    assert [*audited("statistics", twins, {"label": ""}, by="sex").recovered()[0]] == [PLANTED]


@pytest.mark.parametrize("family", ["binomial", "gaussian", "poisson"])
def test_glm_shows_the_row_in_which_two_terms_differ(family: str) -> None:
    frame = patients().with_columns(y=patients()["y"] * (1 if family == "binomial" else 3))
    assert audited("glm", frame, family=family).recovered() == [{}, {}]
    twins = frame.with_columns(smoked=frame["smokes"].to_numpy() ^ FIRST)
    assert [*audited("glm", twins, family=family, l2=1.0).recovered()[0]] == [PLANTED]


@pytest.mark.smoke
def test_glm_shows_the_row_in_which_two_flags_meet() -> None:
    rows = np.arange(ROWS)
    frame = patients().with_columns(a=1 * (rows <= 30), b=1 * ((rows >= 30) & (rows < 60)))
    assert [[*each] for each in audited("glm", frame).recovered()] == [[], [30]]


def test_survival_shows_single_times_and_with_exact_ones_whole_rows() -> None:
    times = np.random.default_rng(1).integers(1, 900, ROWS)
    frame, data = patients().with_columns(days=times), {"time": "days"}
    single = frame.select(pl.struct("days", "y", "sex").is_unique()).to_series().to_numpy()
    assert sorted(audited("kaplan-meier", frame, data, by="sex").recovered()[0]) == np.flatnonzero(single).tolist()
    assert audited("cox", frame, data).recovered() == [{}, {}]
    whole, values = audited("cox", frame, data, baseline="common").recovered()
    assert not whole and len(values) > ROWS / 2
    assert len(audited("cox", frame, data, baseline="common", min_rows=0).recovered()[0]) > ROWS / 3


def with_noise(name: str, epsilon: float, rows: int) -> TableAudit:
    frame = patients(rows).with_columns(days=np.random.default_rng(1).exponential(50, rows).round())
    frame = frame.with_columns(smoked=frame["smokes"].to_numpy() ^ (np.arange(rows) == PLANTED))
    data = listing(frame) | ({"time": "days"} if name == "kaplan-meier" else {})
    audit = TableAudit(setup_of(name, frame, data, epsilon, **{"rounds": 10, "depth": 8} if name == "boost" else {}))
    audit.simulate()
    return audit


@pytest.mark.parametrize("name", ["boost", "statistics", "kaplan-meier", "kmeans", "glm"])
def test_no_row_shows_at_epsilon_1_though_the_same_attacks_read_the_totals_without_their_noise(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    audit = with_noise(name, 1.0, 3000)
    assert [audit.run(attack).score for attack in audit.attacks] == [0, 0]
    monkeypatch.setattr(integer_noise, "skellam", lambda source, size, variance: np.zeros(size, np.int64))
    audit = with_noise(name, 1e4, ROWS)
    assert audit.run("single values").outcome == "succeeded"
    guesses = checked(noisy_guesses(audit.heard, audit._method), list(audit.setup.tables.values()))
    assert name == "statistics" or any(len(guess.spans) > 1 for _, guess in guesses), "from the method's own sums"


def test_the_terminal_the_json_and_the_page_have_the_share(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    patients().rename({"age": "<b>age"}).write_csv("t.csv")
    Path("c.toml").write_text('course.name = "boost"\ntopology.n = 4\ndata = {source = "t.csv", label = "y"}')
    command = ["audit", "c.toml", "--rounds", "8", "--course.depth", "6", "--course.bins", "256"]
    assert main([*command, "--json"]) == 0
    whole, values = map(json.loads, capsys.readouterr().out.splitlines())
    assert (whole["attack"], values["attack"]) == TableAudit.attacks and 0 < whole["score"] < values["score"] <= 1
    assert main(command) == 0
    page, share = Path("audit.html").read_text(), f"{values['score']:.1%}"
    assert share in capsys.readouterr().out and share in page and "&lt;b&gt;age: " in page and "<b>" not in page
    assert main([*command, "--property", "weight"]) == 2
