"""Each rule of a policy, against the courses that break it and some that keep it."""

from typing import Any

import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.rules import SiteFacts, breaches, needed_words
from p2pfl.course.policy.terms import Terms
from p2pfl.data.dataset import Dataset
from p2pfl.learn.training.batches import batches
from p2pfl.privacy.policy import Policy
from tests.course.hosting.kit import course

pytestmark = pytest.mark.slow
SUM = {"course": {"privacy": "secagg+consistency"}}
HOOD = {"course": {"name": "dpsgd", "privacy": "secagg-hood"}, "topology": {"family": "full"}}
USUAL = {"unmasked": False}
CONSENT = {"may_be_left_out": True}
ONE_ROW = {"train": {"batch_size": 1, "steps": 1}}
UNEQUAL = {"nodes": {"2-3": {"train": {"lr": 1e-5}}}}
VERTICAL = {"course": {"name": "vertical-boost"}, "partition": {"scheme": "columns"}}


def noisy(mode: str, **privacy: Any) -> dict[str, Any]:
    sums = SUM["course"] if mode == "ddp" else {}
    return {"course": {"weights": "equal", **sums}, "privacy": {"mode": mode, **(privacy or {"epsilon": 8.0})}}


EXAMPLES = noisy("ldp", epsilon=8.0, unit="example")
MULTIPLIED = noisy("ldp", noise_multiplier=2.0, unit="example")


def terms(*parts: dict[str, Any]) -> Terms:
    names = {name for part in parts for name in part}
    return terms_of(course(**{name: {k: v for part in parts for k, v in part.get(name, {}).items()} for name in names}))


def broken(policy: dict[str, Any], *parts: dict[str, Any], **site: Any) -> list[str]:
    """The rules that bind, and with a question mark those that only warn. By default, with the word unmasked."""
    found = breaches(Policy(**{"unmasked": True} | policy), terms(*parts), SiteFacts(**site))
    return [breach.rule.partition(" ")[0] + "?" * (not breach.binding) for breach in found]


@pytest.mark.parametrize("tables", [{}, SUM, noisy("ldp"), noisy("cdp"), noisy("ddp"), UNEQUAL])
def test_usual_courses_need_no_other_word_than_unmasked(tables: dict[str, Any]) -> None:
    assert not broken({}, tables, seat=1, rows=100)


@pytest.mark.parametrize(
    "tables",
    [
        {},
        noisy("cdp"),
        noisy("ldp"),
        {"course": {"name": "dpsgd"}},
        {"course": {"name": "fedper"}},
        {"course": {"robust": {"rule": "median"}}},
        {"course": {"name": "glm", "privacy": "plain"}, "data": {"subsample": 1.0}},
    ],
)
def test_only_the_site_itself_can_give_up_its_masks(tables: dict[str, Any]) -> None:
    assert broken(USUAL, tables, seat=1) == ["unmasked"]
    assert not broken({"unmasked": True}, tables, seat=1) + broken(USUAL | {"accept": ("unmasked",)}, tables, seat=1)
    assert not broken(USUAL, tables, trains=False)
    assert broken({"unmasked": True, "require": "secure-sum"}, tables, seat=1) == ["require"]


@pytest.mark.parametrize("tables", [SUM, noisy("ddp"), VERTICAL, {"course": {"name": "local"}}])
def test_a_course_that_shows_no_update_needs_no_word(tables: dict[str, Any]) -> None:
    assert not broken(USUAL, tables, seat=1, rows=100)
    assert not [*needed_words(Policy(unmasked=True, single_rows=True), terms(tables), SiteFacts(seat=1))]


def test_noise_replaces_the_word_only_if_the_site_adds_it_and_has_a_say_in_it() -> None:
    assert not broken(USUAL, noisy("ldp"), own_course=True) + broken(USUAL | {"epsilon_max": 9.0}, noisy("ldp"))
    for tables in (noisy("cdp"), noisy("ldp", epsilon=1e6)):
        assert broken(USUAL, tables, own_course=True) == ["unmasked"]
    share = Terms({"course": {"name": "fedavg"}, "privacy": noisy("ddp")["privacy"]})  # as a lying hub may send it
    assert [each.rule for each in breaches(Policy(epsilon_max=9.0), share, SiteFacts())] == ["unmasked"]


@pytest.mark.parametrize(
    "rule", [{"require": "secure-sum"}, {"min_cohort": 3}, {"min_threshold": 0.5}, {"sessions_per_hour": 99}]
)
def test_a_limit_for_sums_needs_sums(rule: dict[str, Any]) -> None:
    for tables in ({}, noisy("ldp"), VERTICAL, {"course": {"name": "dpsgd"}}):
        assert broken(rule | {"single_rows": True}, tables) == [*rule]
    for tables in (SUM, noisy("ddp"), {"course": {"privacy": "additive"}}):
        assert not broken(rule, tables)
    assert not broken(rule | CONSENT, HOOD)
    assert not broken(rule, trains=False)
    assert broken(rule, trains=False, scaling_rows=100) == [*rule]


def test_sums_that_can_never_keep_a_limit_are_refused_at_once() -> None:
    assert broken({"min_cohort": 4}, SUM) == broken({"min_cohort": 4} | CONSENT, HOOD) == ["min_cohort"]
    ten = {"topology": {"n": 11}}
    assert not broken({"min_cohort": 10, "min_threshold": 0.69}, SUM, ten)
    assert broken({"min_threshold": 0.7}, SUM, ten) == ["min_threshold"]
    assert broken({"min_cohort": 6} | CONSENT, SUM, ten, {"course": {"fraction": 0.5}}) == ["min_cohort"]
    assert broken({"min_cohort": 6} | CONSENT, SUM, ten, {"course": {"robust": {"rule": "median", "groups": 2}}})


@pytest.mark.parametrize(
    ("tables", "cause"),
    [
        ({"course": {"fraction": 0.5}}, "course.fraction"),
        ({"course": {"quorum": 0.9}}, "course.quorum"),
        ({"course": {"deadline_seconds": 60.0}}, "course.deadline_seconds"),
        ({"course": {"over_selection": 0.1}}, "course.over_selection"),
        ({"course": {"unseen": 0.2}}, "course.unseen"),
        ({"course": {"robust": {"rule": "median", "groups": 3}}}, "course.robust.groups"),
        ({"topology": {"open": True, "least": 4}}, "topology.open"),
        ({"course": {"name": "hierarchical"}}, "hierarchical"),
        (HOOD, "dpsgd"),
    ],
)
def test_a_masked_course_that_cannot_wait_needs_consent(tables: dict[str, Any], cause: str) -> None:
    course = Terms({**tables, "course": {"name": "fedavg", **SUM["course"], **tables.get("course", {})}})

    def said(policy: dict[str, Any], **site: Any) -> list[str]:
        found = breaches(Policy(**policy), course, SiteFacts(**site))
        return [each.sentence for each in found if each.rule == "may_be_left_out" and each.binding]

    (sentence,) = said({})
    assert cause in sentence and "--may-be-left-out" in sentence and not course.waits_for_sites
    assert not said(CONSENT) and not said({}, trains=False)


def test_noise_is_consent_only_if_the_site_has_a_say_in_it() -> None:
    sampled = {"course": {"fraction": 0.5}, "topology": {"n": 11}}
    assert broken({}, noisy("ddp"), sampled) == ["may_be_left_out"]
    assert not broken({}, noisy("ddp"), sampled, own_course=True)
    assert not broken({"epsilon_max": 9.0}, noisy("ddp"), sampled)
    assert broken({}, noisy("ddp", epsilon=1000.0), sampled, own_course=True) == ["may_be_left_out"]
    assert broken({}, SUM, sampled, own_course=True, own_code=True, own_noise=True) == ["may_be_left_out"]


def test_a_limit_for_epsilon_refuses_the_unit_that_it_cannot_count() -> None:
    node, example = {"epsilon_max": 9.0}, {"example_epsilon_max": 9.0}
    assert broken(node, EXAMPLES) == ["epsilon_max"]
    for tables in ({}, SUM, noisy("ldp"), noisy("ddp")):
        assert broken(example, tables) == ["example_epsilon_max"]
    assert not broken(example, EXAMPLES) + broken(example, MULTIPLIED) + broken({"require": "noise"}, EXAMPLES)
    assert not broken(node | example, EXAMPLES) + broken(node | example, noisy("ldp"))


@pytest.mark.smoke
def test_a_multiplier_for_examples_counts_every_step() -> None:
    assert broken({"require": "noise"}, MULTIPLIED) == ["require"]  # the steps of a pass depend on the rows
    assert not broken({"require": "noise"}, MULTIPLIED, {"train": {"steps": 2}})
    assert broken({"require": "noise"}, MULTIPLIED, {"train": {"steps": 2000}}) == ["require"]


@pytest.mark.parametrize("rule", [{"require": "noise"}, {"epsilon_max": 9.0}])
def test_noise_must_come_before_an_update_leaves(rule: dict[str, Any]) -> None:
    for tables in ({}, SUM, noisy("cdp")):
        assert broken(rule, tables) == [*rule]
    assert not broken(rule, noisy("ldp")) + broken(rule, noisy("ddp"))
    assert broken(rule, noisy("cdp"), own_course=True) == [*rule] * ("require" in rule)


@pytest.mark.parametrize("little", [{"epsilon": 1e6}, {"noise_multiplier": 1e-3}, {"epsilon": 1.0, "delta": 0.9}])
def test_noise_that_hides_nothing_counts_as_none(little: dict[str, float]) -> None:
    assert broken({"require": "noise"}, noisy("ldp", **little)) == ["require"]
    assert broken({}, noisy("ddp", **little), UNEQUAL, ONE_ROW) == ["unequal_sums", "min_rows"]
    assert "unequal_sums" in broken({"epsilon_max": 1e9}, noisy("ddp", **little), UNEQUAL)


@pytest.mark.parametrize(
    "privacy",
    [{"epsilon": 100.0}, {"epsilon": 0.1}, {"noise_multiplier": 5.0}, {"epsilon": 1.0, "epsilon_max": 1.0}],
)
def test_noise_lifts_rules_only_within_a_budget_of_the_site(privacy: dict[str, float]) -> None:
    tables = noisy("ddp", **privacy), UNEQUAL, ONE_ROW
    assert broken({}, *tables) == ["unequal_sums", "min_rows"]
    assert {"unequal_sums", "min_rows"} <= {*broken({"example_epsilon_max": 8.0}, *tables)}  # the other unit
    assert not broken({"epsilon_max": 8.0}, *tables)
    assert not broken({}, *tables, own_course=True)


def noisy_table(name: str, **privacy: Any) -> Terms:
    noise = {"mode": "ddp", "unit": "example", "epsilon": 1.0} | privacy
    return Terms({"course": {"name": name, "privacy": "masked"}, "topology": {"n": 5}, "privacy": noise})


@pytest.mark.parametrize("name", ["statistics", "glm", "kaplan-meier", "boost", "kmeans"])
def test_a_noisy_table_shows_single_rows_unless_the_site_limits_epsilon(name: str) -> None:
    def found(course: Terms, own_course: bool = False, **policy: Any) -> list[tuple[str, bool]]:
        facts = SiteFacts(seat=1, own_course=own_course)
        return [(each.rule, each.binding) for each in breaches(Policy(**policy), course, facts)]

    usual = noisy_table(name)
    assert found(usual) == [("single_rows", True)]
    assert found(usual, min_rows=10) == [("min_rows", True)]
    assert found(usual, require="noise") == [('require = "noise"', True)]
    assert not found(usual, min_rows=10, example_epsilon_max=4.0)
    assert not found(usual, min_rows=10, own_course=True)
    for weak in ({"epsilon": 1e4}, {"delta": 0.5}, {"deterministic_noise": True}):
        assert found(noisy_table(name, **weak), min_rows=10, example_epsilon_max=1e5) == [("min_rows", True)]


@pytest.mark.parametrize("noise", [{"label_epsilon": 0.1}, {"column_epsilon": 0.1}])
def test_the_epsilons_of_vertical_courses_lift_no_rule(noise: dict[str, float]) -> None:
    def found(**settings: Any) -> list[str]:
        course = Terms(VERTICAL | {"course": {**VERTICAL["course"], "send": "bins", "min_rows": 1, **settings}})
        return [each.rule for each in breaches(Policy(min_rows=10), course, SiteFacts(seat=1)) if each.binding]

    assert found(**noise) == found() != []


@pytest.mark.parametrize(
    "tables",
    [
        UNEQUAL,
        {"nodes": {"1": {"train": {"epochs": 1000}}}},
        {"attack": {"name": "sign-flip", "seats": [2]}},
        {"partition": {"shift": "scale", "shift_strength": 1e6}},
        {"partition": {"concepts": 2}},
    ],
)
@pytest.mark.parametrize("sums", [SUM, HOOD])
def test_members_of_a_sum_must_train_alike(sums: dict[str, Any], tables: dict[str, Any]) -> None:
    assert broken(CONSENT, sums, tables) == ["unequal_sums"]
    assert not broken({"unequal_sums": True} | CONSENT, sums, tables)
    assert not broken(CONSENT, sums, {"nodes": {"2": {"train": {"lr": 0.1, "checkpoint_seconds": 5.0}}}})


@pytest.mark.parametrize(
    ("tables", "site"),
    [
        (ONE_ROW, {}),
        ({"train": {"batch_size": 3, "steps": 3}}, {}),
        ({"train": {"batch_size": 9, "within_seconds": 1e-9}}, {}),
        ({"course": {"name": "fedprox", "stragglers": 0.5}, "train": {"batch_size": 1, "steps": 100}}, {}),
        ({"train": {"batch_size": 9, "drop_last": True}}, {"rows": 17}),
        ({}, {"rows": 9}),
        ({}, {"rows": 20, "repeats": 11}),
    ],
)
def test_too_few_rows_behind_an_update(tables: dict[str, Any], site: dict[str, int]) -> None:
    assert broken({}, tables, **site) == ["min_rows"]
    assert broken({}, tables, SUM, **site) == broken({"min_rows": 10}, tables, **site) == ["min_rows"]
    assert not broken({"min_rows": 1}, tables, SUM, **site)


def test_too_few_rows_behind_other_things() -> None:
    ten = {"min_rows": 10}
    assert not broken(ten, measured_rows=1)
    assert broken(ten, {"course": {"evaluate": "clients"}}, measured_rows=9) == ["min_rows"]
    assert broken(ten, {"course": {"name": "fedex", "over": {"batch_size": [1, 32], "steps": [1]}}}) == ["min_rows"]
    assert broken(ten, trains=False, scaling_rows=9) == ["min_rows"]
    ten["single_rows"] = True
    assert broken(ten, VERTICAL, {"course": {"min_rows": 0}}) == ["min_rows"]
    assert broken(ten, VERTICAL, {"course": {"min_rows": 10}}) == []
    assert broken(ten, VERTICAL, {"course": {"min_rows": 10, "send": "bins"}}) == ["min_rows"]


@given(st.integers(1, 40), st.integers(1, 12), st.integers(0, 6), st.booleans())
def test_rows_behind_an_update_are_those_of_its_batches(rows: int, size: int, steps: int, drop_last: bool) -> None:
    found = Terms({"course": {}, "train": {"batch_size": size, "steps": steps, "drop_last": drop_last}})
    numbers = torch.arange(rows)
    shard = Dataset("", numbers[:, None].float(), numbers, (), numbers, numbers[:0]).train
    used = len({int(row) for _, y in batches(shard, found.trains.general, seed=1) for row in y})
    assert found.rows_behind(1, rows) == used or (drop_last and found.rows_behind(1, rows) < used)


@pytest.mark.smoke
def test_columns() -> None:
    policy = {"columns": ("Age", "diagnosis")}
    assert not broken(policy, columns=("age ", "diagnosis"))
    assert broken(policy, columns=("age", "name")) == broken(policy, columns=None) == ["columns"]
    assert broken(policy, {"data": {"names": ["age", "diagnosis"]}}, columns=("age",)) == ["columns"]
    assert broken(policy, columns=("age",), own_code=True) == ["columns?"]


@pytest.mark.parametrize(
    "tables", [SUM, noisy("ldp"), noisy("cdp"), VERTICAL, *({"course": {"name": n}} for n in ("dpsgd", "fedper"))]
)
def test_a_client_with_its_own_code_plays_only_what_it_can_protect(tables: dict[str, Any]) -> None:
    assert broken({"single_rows": True}, tables, own_code=True, without_torch=True) == ["own"]
    assert "own" not in broken({}, tables, own_code=True), "the ordinary roles mask its update, and add the noise"


@pytest.mark.parametrize(
    ("before", "after", "setting"),
    [
        ([SUM], [], "course.privacy"),
        ([SUM], [{"course": {"privacy": "secagg"}}], "course.privacy"),
        ([SUM, {"topology": {"n": 9}}], [SUM], "topology.n"),
        ([SUM], [SUM, UNEQUAL], "[nodes]"),
        ([noisy("ldp")], [noisy("cdp")], "privacy.mode"),
        ([noisy("ddp")], [SUM], "privacy.mode"),
        ([noisy("ldp")], [noisy("ldp", epsilon=9.0)], "privacy.epsilon"),
        ([noisy("ldp", noise_multiplier=2.0)], [noisy("ldp", noise_multiplier=1.0)], "privacy.epsilon"),
        ([noisy("ldp")], [EXAMPLES], "privacy.unit"),
        ([EXAMPLES, {"data": {"person": "patient"}, "partition": {"scheme": "own"}}], [EXAMPLES], "data.person"),
        ([MULTIPLIED], [noisy("ldp", noise_multiplier=1.0, unit="example")], "privacy.noise_multiplier"),
        ([MULTIPLIED], [MULTIPLIED, {"train": {"epochs": 9}}], "train.epochs"),
        ([], [{"course": {"evaluate": "clients"}}], "course.evaluate"),
        ([], [{"course": {"coordinator": "elect"}}], "course.coordinator"),
        ([], [{"course": {"name": "dpsgd"}}], "course.name"),
        ([{"course": {"name": "local"}}], [], "course.name"),
        ([], [ONE_ROW], "train.batch_size and train.steps"),
        ([{"data": {"drop": ["name"]}}], [], "data.drop"),
        ([VERTICAL], [VERTICAL, {"course": {"min_rows": 1}}], "course.min_rows"),
        ([VERTICAL], [VERTICAL, {"course": {"send": "bins"}}], "course.send"),
        (
            [VERTICAL, {"course": {"send": "bins", "column_epsilon": 1.0}}],
            [VERTICAL, {"course": {"send": "bins", "column_epsilon": 2.0}}],
            "course.column_epsilon",
        ),
    ],
)
def test_a_course_that_protects_less(before: list[Any], after: list[Any], setting: str) -> None:
    assert setting in terms(*after).weaker_than(terms(*before), 10)
    assert not terms(*before).weaker_than(terms(*before), 10)


@pytest.mark.parametrize(
    "after", [SUM, noisy("ldp"), {"course": {"rounds": 99, "name": "fedprox"}}, {"topology": {"n": 2}}, UNEQUAL]
)
def test_a_course_that_protects_no_less(after: dict[str, Any]) -> None:
    assert not terms(after).weaker_than(terms(), 10)
