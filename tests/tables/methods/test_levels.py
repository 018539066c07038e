"""Value labels, declared orders and spellings mean the same at all sites, or the column is named."""

from dataclasses import replace

import msgspec
import numpy as np
import polars as pl
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.building.site_tables import whole_table
from p2pfl.course.config import from_mapping
from p2pfl.data.expression_syntax import parse
from p2pfl.data.expressions.values import Evaluator
from p2pfl.data.specs import DataSpec
from p2pfl.data.table_readers.cells import grid_of
from p2pfl.data.table_readers.declared import labelled
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.methods.questions import names_of
from p2pfl.tables.summary.described import DescribedColumns
from p2pfl.tables.sums.method import run_alone

pytestmark = pytest.mark.slow
ROWS = 120
DEAD = {0: "Survived", 1: "Died"}
PAIN = {1: "none", 2: "mild", 3: "bad"}


def method_of(sites, course, data=None, **tables):
    own = {"topology": {"n": len(sites)}, "partition": {"scheme": "own"}, "data": data or {}}
    plain = {} if tables else {"server_trains": True, "privacy": "plain"}
    config = from_mapping({"course": {**course, **plain}, **own, **tables})
    setup = prepare(config, data=dict(enumerate(sites)))
    return setup.roles(0, Inline())[0].method, list(setup.tables.values())


def result_of(sites, course, data=None):
    method, tables = method_of(sites, course, data)
    shown = DescribedColumns if course["name"] == "statistics" else method.result
    return msgspec.json.decode(run_alone(method, tables), type=shown)


def estimates(result):
    frame = result.frame()
    return dict(zip(frame.iloc[:, 0], frame["estimate"], strict=True))


def rows(seed):
    rng = np.random.default_rng(seed)
    drug, days = rng.integers(0, 2, ROWS), rng.integers(1, 90, ROWS)
    dead = (rng.random(ROWS) < 0.7 - 0.4 * drug).astype(int)
    return pl.DataFrame({"drug": drug, "days": days, "dead": dead, "pain": rng.integers(1, 4, ROWS)})


def with_labels(frame, **labels):
    """The cells of a file with these value labels."""
    grid = grid_of(frame)
    found = {name: labelled(frame[name].cast(float), each) for name, each in labels.items()}
    columns = {**grid.columns, **{name: cells for name, (cells, _) in found.items()}}
    return replace(grid, columns=columns, declared={**grid.declared, **{name: each[1] for name, each in found.items()}})


def spelt(frame, **labels):
    return frame.with_columns(pl.col(name).replace_strict(each) for name, each in labels.items())


def fit(sites, formula, data=None, **course):
    name = "cox" if formula.startswith("Surv") else "glm"
    return estimates(result_of(sites, {"name": name, "formula": formula, **course}, data))


@pytest.mark.parametrize("formula", ["dead ~ drug", "Surv(days, dead) ~ drug"])
@pytest.mark.parametrize(
    "other",
    [
        with_labels(rows(1), dead=DEAD),
        with_labels(rows(1).with_columns(pl.col("dead") + 1), dead={1: "SURVIVED", 2: "DIED"}),
        spelt(rows(1), dead=DEAD),
    ],
    ids=["the same codes", "other codes", "labels alone"],
)
def test_the_higher_code_is_the_event(formula, other):
    assert fit([other, with_labels(rows(0), dead=DEAD)], formula) == pytest.approx(fit([rows(1), rows(0)], formula))


def test_curves_follow_the_codes():
    course = {"name": "kaplan-meier", "formula": "Surv(days, dead) ~ pain"}
    found = result_of([with_labels(rows(seed), dead=DEAD, pain=PAIN) for seed in (0, 1)], course).curves
    expected = result_of([rows(0), rows(1)], course).curves
    assert [each.name for each in found] == ["pain=none", "pain=mild", "pain=bad"]
    assert [each.steps for each in found] == [each.steps for each in expected]


def test_opposite_codes_need_the_name_of_the_event():
    flipped = with_labels(rows(1).with_columns(dead=2 - pl.col("dead")), dead={1: "Died", 2: "Survived"})
    sites = [with_labels(rows(0), dead=DEAD), flipped]
    with pytest.raises(CourseError, match=r"'dead'.*course\.event"):
        fit(sites, "dead ~ drug")
    assert fit(sites, "dead ~ drug", event="Died") == pytest.approx(fit([rows(0), rows(1)], "dead ~ drug"))


def test_an_order_that_no_site_can_name_is_not_guessed():
    sites = [with_labels(rows(0).filter(dead=1), dead=DEAD), spelt(rows(1), dead=DEAD)]
    with pytest.raises(CourseError, match=r"'dead'.*course\.event"):
        fit(sites, "dead ~ drug")
    sites[1] = with_labels(rows(1).filter(dead=0), dead=DEAD)
    assert result_of(sites, {"name": "glm", "formula": "dead ~ drug"}).design.label.values == ["Survived", "Died"]


def test_under_noise_the_listed_classes_must_not_contradict_the_codes():
    data = {"label": "dead", "labels": ["Died", "Survived"], "ranges": {"drug": [0, 1]}}
    privacy = {"mode": "ddp", "unit": "example", "epsilon": 1.0}
    sites = [with_labels(rows(seed), dead=DEAD) for seed in range(3)]
    with pytest.raises(ConfigError, match=r"'dead'.*course\.event"):
        method_of(sites, {"name": "glm", "server_trains": True}, data, privacy=privacy)
    method_of(sites, {"name": "glm", "server_trains": True, "event": "Died"}, data, privacy=privacy)


@pytest.mark.smoke
@pytest.mark.parametrize(
    "course",
    [
        {"name": "glm", "formula": "days ~ pain"},
        {"name": "statistics"},
        {"name": "kaplan-meier", "formula": "Surv(days, dead) ~ pain"},
    ],
)
def test_labels_beside_bare_codes_are_refused(course):
    with pytest.raises(CourseError, match="'pain' has labels"):
        result_of([with_labels(rows(0), pain=PAIN), rows(1)], course)


def test_listed_codes_read_a_labelled_file_by_its_codes():
    data = {"categories": {"pain": ["1", "2", "3"]}, "labels": ["0", "1"]}
    found = fit([with_labels(rows(0), pain=PAIN, dead=DEAD), rows(1)], "dead ~ pain", data)
    assert found == pytest.approx(fit([rows(0), rows(1)], "dead ~ pain", data))


def test_the_first_level_is_the_reference():
    ordered = spelt(rows(1), pain=PAIN).cast({"pain": pl.Enum(PAIN.values())})
    for site in (ordered, with_labels(rows(1), pain=PAIN)):
        assert list(fit([spelt(rows(0), pain=PAIN), site], "days ~ pain"))[1:] == ["pain=mild", "pain=bad"]


@pytest.mark.smoke
@pytest.mark.parametrize("labels", [PAIN, {1: "none", 3: "bad"}], ids=["all", "some"])
def test_a_quantity_is_read_from_the_codes_if_they_agree(labels):
    first, expected = with_labels(rows(0), pain=labels), fit([rows(0), rows(1)], "pain ~ drug")
    assert fit([first, rows(1)], "pain ~ drug", family="gaussian") == pytest.approx(expected)
    other = with_labels(rows(1), pain={1: "bad", 2: "mild", 3: "none"})
    with pytest.raises(CourseError, match="'pain' is coded differently"):
        fit([first, other], "pain ~ drug", family="gaussian")


@pytest.mark.parametrize("labels", [PAIN, {1: "none"}], ids=["all", "some"])
@pytest.mark.parametrize("condition", ["pain == 1", "pain == 'none'", "pain < 2"])
def test_numbers_read_codes_and_texts_read_labels(labels, condition):
    found = fit([with_labels(rows(seed), pain=labels) for seed in (0, 1)], f"days ~ I({condition})")
    assert list(found.values()) == pytest.approx(list(fit([rows(0), rows(1)], "days ~ I(pain == 1)").values()))


def test_yes_is_never_taken_for_the_code_1_of_another_site():
    labels = {1: "No", 2: "Yes"}
    codes = rows(0).with_columns(smoker=pl.col("drug") + 1)
    texts, both = spelt(codes, smoker=labels), with_labels(codes, smoker=labels)
    flipped = with_labels(rows(0).with_columns(smoker="drug"), smoker={0: "Yes", 1: "No"})
    for sites, constant in [
        ([both, texts], "1"),
        ([both, codes], "'Yes'"),
        ([texts, codes], "'Yes'"),
        ([flipped, rows(1).with_columns(smoker="drug")], "'Yes'"),
    ]:
        with pytest.raises(CourseError, match=r"'smoker'.*coded differently"):
            fit(sites, f"days ~ I(smoker == {constant})")
    assert fit([both, codes], "days ~ I(smoker == 1)") == fit([codes, codes], "days ~ I(smoker == 1)")
    assert fit([both, texts], "days ~ I(smoker == 'Yes')") == fit([texts, texts], "days ~ I(smoker == 'Yes')")


def computed(expression, cells):
    table = whole_table(DataSpec(missing="fill"), cells)
    return Evaluator(table.columns, len(table)).value(parse(expression)).cells.tolist()


@pytest.mark.smoke
@pytest.mark.parametrize("labels", [{1: "No", 2: "Yes"}, {1: "No"}], ids=["all", "some"])
def test_a_labelled_column_keeps_its_codes_and_labels_within_an_expression(labels):
    cells = with_labels(pl.DataFrame({"x": [1, 2, None]}), x=labels)
    for expression in ("coalesce(x, 'no') == 1", "coalesce(x, 1) == 'No'", "is_missing(x) or x == '1'"):
        assert computed(expression, cells) == [1, 0, 1], expression
    for expression in ("x == true", "not x", "x and true", "x > 'No'", "ifelse(x, 1, 0)"):
        with pytest.raises(ConfigError, match="with a label"):
            computed(expression, cells)


def test_an_expression_tells_spellings_apart_if_its_column_or_its_results_do():
    cells = pl.DataFrame({"gene": ["AA", "Aa", "aa"], "sex": ["F", "M", "M"]})
    assert computed("gene == 'Aa'", cells) == [0, 1, 0]
    assert computed("sex == 'm'", cells) == [0, 1, 1]
    assert computed("ifelse(sex == 'f', 'BB', 'Bb') == 'Bb'", cells) == [0, 1, 1]
    assert computed("recode(sex, {'f': 'BB', 'm': 'Bb'}) == 'Bb'", cells) == [0, 1, 1]


def test_a_site_tells_no_rare_label():
    frame = pl.DataFrame({"all": [1] * 9 + [2], "some": [1] * 5 + [2] + [7] * 4})
    told = names_of(whole_table(DataSpec(), with_labels(frame, all=PAIN, some=PAIN)), "", 5)
    assert [each.codes for each in told.columns] == [{"none": 1}] * 2
    assert b"mild" not in msgspec.msgpack.encode(told)


@pytest.mark.parametrize(
    ("first", "second", "counts"),
    [
        ({"AA": 10, "Aa": 20}, {"AA": 30, "aa": 40}, {"AA": 40, "Aa": 20, "aa": 40}),
        ({"AA": 1, "Aa": 20}, {"AA": 30}, {"AA": 31, "Aa": 20}),
        ({"f": 10, "m": 20}, {"F": 30, "M": 40}, {"F": 40, "M": 60}),
        ({"yes": 10, "Yes": 20}, {"no": 30, "YES": 40}, {"YES": 70, "no": 30}),
        ({"250": 10, "250.0": 20, "250.1": 30}, {"250.10": 40}, {"250": 10, "250.0": 20, "250.1": 30, "250.10": 40}),
    ],
)
def test_spellings_that_one_file_tells_apart_stay_apart(first, second, counts):
    sites = [pl.DataFrame({"x": np.repeat(list(each), list(each.values()))}) for each in (first, second)]
    (column,) = result_of(sites, {"name": "statistics"}).columns
    assert {each.name: each.counts[0] for each in column.parts if each.counts[0]} == counts
