"""The declaration of single rows, and its four readers: the policy, the terms, the notes and the live page."""

import re
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from p2pfl.course.config import load_config
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.disclosures import UPDATES, barred, leaving
from p2pfl.course.policy.exposure import DECLARED, exposure_notes
from p2pfl.course.policy.readers import who_can_read
from p2pfl.course.policy.rules import SiteFacts
from p2pfl.course.policy.terms import Terms
from p2pfl.course.policy.terms_page import terms_page
from p2pfl.host.monitoring.words import as_sentence
from p2pfl.privacy.policy import Policy
from p2pfl.wire.reveals import Reveals
from tests.course.hosting.kit import patients
from tests.course.policy.test_rules import SUM, VERTICAL, broken, terms

WHOLE = {"data": {"subsample": 1.0}}
BOOST = {"course": {"name": "boost"}, **WHOLE}
NOISE = {"privacy": {"mode": "ddp", "unit": "example", "epsilon": 1.0}}
POOLED = {"partition": {"scheme": "own"}, "metrics": {"pooled": True}}
STRICT = [{"min_rows": 10}, {"require": "secure-sum"}]
SHOWING = [
    *({"course": {"name": name}, **WHOLE} for name in ("boost", "forest", "kmeans", "statistics", "kaplan-meier")),
    {"course": {"name": "cox", "baseline": "common"}, **WHOLE},
]


@pytest.mark.slow
@pytest.mark.parametrize("policy", STRICT)
@pytest.mark.parametrize("course", SHOWING)
def test_a_site_refuses_single_rows_unless_it_allows_them(course, policy):
    assert broken(policy, course, seat=1) == [*policy]
    assert not broken(policy | {"single_rows": True}, course, seat=1)
    assert broken({}, course, seat=1) == ["single_rows"]


@pytest.mark.parametrize("course", [VERTICAL, {"course": {"name": "fedgc"}, "data": {"task": "contrastive"}}])
def test_so_it_does_for_scores_and_embeddings(course):
    assert broken({"min_rows": 10}, course, seat=1) == ["min_rows"]


@pytest.mark.parametrize("policy", [*STRICT, {"require": "noise"}, {}])
def test_noise_within_a_budget_needs_no_permission_and_lets_no_name_leave(policy):
    policy = policy | {"example_epsilon_max": 2.0}
    assert not broken(policy, BOOST, NOISE, seat=1, rows=1000)
    assert broken(policy, BOOST, NOISE, seat=1, rows=20) == ["epsilon_max?"]  # the noise would drown so few
    assert {Reveals.SITE_NOTE, Reveals.PLAIN_SUMS} <= barred(Policy(**policy), terms(BOOST, NOISE))
    assert "single_rows" in broken({}, BOOST, NOISE, {"privacy": {"epsilon": 1e4}}, seat=1)


@pytest.mark.parametrize(
    "parts", [[BOOST, {"course": {"name": "glm"}}], [BOOST, {"course": {"name": "cox"}}], [SUM, POOLED]]
)
def test_a_guarded_course_keeps_to_the_policy_also_without_a_file(parts):
    assert not broken({"min_rows": 10}, *parts, seat=1)
    assert not broken({}, *parts, seat=1)
    assert Policy().floors.forbids_single_rows and not Policy(single_rows=True).floors.forbids_single_rows


def test_a_hub_need_not_fear_what_only_it_sees():
    trains = {"course": {"server_trains": True}}
    assert not broken({"min_rows": 10}, BOOST, trains, seat=0)
    assert broken({"min_rows": 10}, BOOST, {"topology": {"family": "full"}}, seat=0) == ["min_rows"]


@pytest.mark.parametrize("name", [name for name, each in DECLARED.items() if each.is_honest])
def test_terms_notes_and_the_live_page_have_the_declared_sentence(name):
    course = Terms({"course": {"name": name, "privacy": "masked", "rounds": 1}, "data": {"source": "t.csv"}})
    sentence = DECLARED[name].sentence
    answer = who_can_read(course.tables, "client")
    assert as_sentence(sentence) in answer.detail and "Nobody" not in answer.answer
    assert sentence in exposure_notes(course)
    page = " ".join(" ".join(terms_page(course, SiteFacts(seat=1), Policy(), None, [], [])).split())
    assert page.count(as_sentence(sentence)) == 1


def test_a_policy_demands_its_column_of_persons():
    policy, named = {"person": "Patient"}, {"data": {"person": "patient"}, "partition": {"scheme": "own"}}
    assert broken(policy) == broken(policy, named, person="ward") == broken(policy, named, own_code=True) == ["person"]
    assert not broken(policy, named) + broken(policy, named, {"data": {"person": "id"}}, person="Patient")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "column"),
    [
        ([], "plain"),
        (["--epsilon", "3"], "DP-SGD"),
        (["--algorithm", "boost"], "tables"),
        (["--algorithm", "boost", "--epsilon", "1"], "tables with noise"),
    ],
)
def test_the_page_lists_all_that_leaves_in_the_course_of_init(tmp_path, monkeypatch, options, column):
    monkeypatch.chdir(tmp_path)
    assert main(["init", "--data", patients(tmp_path / "t.csv", 300), "--label", "diagnosis", *options]) == 0
    page = (Path(__file__).parents[3] / "docs/explanation/privacy.md").read_text("utf-8")
    table = re.search(r"<!-- table: what leaves -->(.*?)<!-- end", page, re.DOTALL)[1]
    head, _, *rows = (line.strip("| ").split(" | ") for line in table.strip().splitlines())
    listed = {(re.sub(r" \((a |the hub).*", "", row[0]), row[head.index(column)]) for row in rows}
    left = {(each.what, how) for each, how in leaving(terms_of(load_config("course.toml"))) if each not in UPDATES}
    assert left <= listed
