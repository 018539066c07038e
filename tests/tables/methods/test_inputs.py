"""Sites compare the columns that expressions read."""

import asyncio
from dataclasses import replace

import msgspec
import numpy as np
import pandas as pd
import pytest

import p2pfl
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.options import LocalData, NodeOptions
from p2pfl.course.hosting.site_data import SiteData
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.errors import ConfigError, CourseError
from p2pfl.tables.methods.totals import named_values
from p2pfl.tables.sums.method import UnmaskedAnswer, run_alone
from p2pfl.terminal.console import Display

pytestmark = pytest.mark.slow
ROWS = 60
USUAL = ("Male", "Female")


def frame(values, site=0):
    rows = np.arange(ROWS) + ROWS * site
    is_first = rows % 3 == 0
    y = 10.0 * is_first + np.sin(rows)
    return pd.DataFrame({"sex": np.where(is_first, *values), "age": 40 + rows % 17, "y": y})


def course(name, data, **tables):
    usual = {"course": {"name": name, "server_trains": True}, "topology": {"n": 3}, "partition": {"scheme": "own"}}
    return from_mapping(usual | {"data": {"label": "y", "task": "regression"} | data} | tables)


def method_and_tables(frames, data, name="glm"):
    setup = prepare(course(name, {"use": ["age"]} | data), data=dict(enumerate(frames)))
    return setup.roles(0, Inline())[0].method, list(setup.tables.values())


def notes(codings, data, name="glm"):
    frames = [each if isinstance(each, pd.DataFrame) else frame(each, at) for at, each in enumerate(codings)]
    result = msgspec.json.decode(run_alone(*method_and_tables(frames, data, name)))
    return " ".join(note for note in result.get("design", result)["notes"] if "'sex'" in note)


def man(expression, **data):
    return {"derive": {"man": expression}, "use": ["man"], **data}


@pytest.mark.parametrize("name", ["glm", "statistics", "boost"])
def test_every_kind_of_method_refuses_another_coding(name):
    with pytest.raises(CourseError, match=r"'sex'.*'F', 'M'"):
        notes([USUAL, USUAL, ("M", "F")], man("sex == 'Male'"), name)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("usual", "other", "data"),
    [
        (USUAL, ("M", "F"), {"where": "sex != 'Male'"}),
        (USUAL, ("Mann", "Frau"), man("coalesce(sex, 'x') %in% c('Male')")),
        (USUAL, ("M", "F"), {"derive": {"s": "sex", "man": "recode(s, {'male': 1}, 0)"}, "use": ["man"]}),
        (("f", "m"), ("w", "m"), man("sex == 'f'")),
        ((1, 0), (1, 2), man("sex == 1")),
        ((1, 0), (1, 2), man("sex * age")),
        ((1, 0), (1, 2), man("sex == 'yes'")),
        ((1, 2), ("M", "F"), man("sex == '1'")),
    ],
)
def test_a_coding_that_changes_the_meaning_is_refused(usual, other, data):
    with pytest.raises(CourseError, match=r"'sex'.*coded differently"):
        notes([usual, usual, other], data)


@pytest.mark.parametrize(
    ("usual", "other", "data"),
    [
        (USUAL, ("MALE", "female"), man("sex == 'male'")),
        (USUAL, ("M", "F"), man("sex in ['Male', 'M']")),
        (("f", "m"), ("w", "m"), man("sex == 'm'")),
        ((1, 0), ("yes", "no"), man("sex == 'yes'")),
        ((1, 0), (1, 2), man("sex == 1", categories={"sex": ["0", "1", "2"]})),
        (USUAL, ("M", "F"), {"where": "!is.na(sex)"}),
    ],
)
def test_a_coding_that_the_expression_allows_for_gets_no_note(usual, other, data):
    assert not notes([usual, usual, other], data)


def test_the_estimate_with_both_codings_is_that_of_r():
    """R: i <- 0:179; man <- i %% 3 == 0; y <- 10 * man + sin(i); coef(summary(lm(y ~ man)))[2, 1:2]"""
    frames = [frame(each, at) for at, each in enumerate([USUAL, USUAL, ("M", "F")])]
    fit = p2pfl.study(data=frames).derive(man="sex %in% c('Male', 'M')").glm("y ~ man")
    found = fit.coefficients[1]
    assert (found.estimate, found.error) == pytest.approx((9.99590169743, 0.11212026024), rel=1e-7)


def test_sites_that_may_just_have_other_rows_get_a_note():
    assert "'East', 'North'" in notes([("West", "West"), ("South", "West"), ("North", "East")], man("sex == 'West'"))


@pytest.mark.parametrize(("expression", "named"), [("sex != 'Femal'", "'Femal'"), ("sex != 3", "for 3 ")])
def test_a_value_that_no_site_has_is_named(expression, named):
    assert named in notes([USUAL if "'" in expression else (1, 2)] * 3, {"where": expression})


def test_a_rare_value_neither_leaves_nor_is_called_absent():
    def told(value):
        frames = [frame(USUAL, at) for at in range(3)]
        frames[0].loc[:8, "sex"] = value
        method, tables = method_and_tables(frames, {"where": "sex != 'Other'"})
        first = method.start()
        second = method.advance(first.state, [UnmaskedAnswer("", method.tell(first.content, tables[0], 0))])
        return method.tell(second.content, tables[0], 0), notes(frames, {"where": "sex != 'Other'"})

    assert told("Other") == told("Unknown") == told("Female")
    assert "10 times" in told("Other")[1]


def test_a_site_names_values_within_its_own_limit_and_by_persons():
    rows = frame(USUAL).assign(id=np.where(np.arange(ROWS) % 3, np.arange(ROWS), 0))

    def named(min_rows, **data):
        method, tables = method_and_tables([rows] * 3, {"where": "sex != 'Male'", **data})
        return {value for column, value in named_values(method, tables[0], min_rows) if column == "sex"}

    assert (named(10), named(30), named(10, person="id")) == ({"Male", "Female"}, {"Female"}, {"Female"})


@pytest.mark.parametrize("data", [{"use": ["kg"]}, {"where": "kg > 45"}])
def test_another_unit_is_refused(data):
    frames = [frame(USUAL).assign(kg=lambda rows, u=unit: rows.age.astype(str) + u) for unit in (" kg", " KG", " lb")]
    with pytest.raises(CourseError, match=r"'kg'.*units.*'lb'"):
        notes(frames, data)
    assert not notes([*frames[:2], frames[0]], data)


@pytest.mark.parametrize("data", [{"use": ["kg"]}, man("kg > 50")], ids=["used", "read"])
def test_a_unit_that_only_some_sites_name_gets_a_note(data):
    def told(units):
        frames = [frame(USUAL).assign(kg=lambda rows, u=unit: rows.age.astype(str) + u) for unit in units]
        frames = [each if unit else each.astype({"kg": float}) for each, unit in zip(frames, units, strict=True)]
        return run_alone(*method_and_tables(frames, data)).count(b"name no unit")

    assert told([" kg", " kg", ""]) > 0
    assert told([" kg"] * 3) == told([""] * 3) == 0


def test_statistics_describe_another_coding_with_a_note():
    assert "coded differently" in notes([USUAL, USUAL, ("M", "F")], {"use": ["sex"]}, "statistics")
    assert not notes([USUAL] * 3, {"use": ["sex"]}, "statistics")


def test_an_order_of_categories_is_refused_before_any_site_is_asked():
    with pytest.raises(ConfigError, match=r"data\.where.*%in% c\('Moderate'"):
        course("glm", {"where": "grade >= 'Moderate'"})
    course("glm", {"where": "day >= '2024-01-31' & smokes > 'no'"})


@pytest.mark.parametrize(("expression", "is_refused"), [("sex == 1", True), ("sex == 'Male'", False)])
def test_other_codes_behind_the_same_labels_matter_only_for_numbers(tmp_path, monkeypatch, expression, is_refused):
    pyreadstat = pytest.importorskip("pyreadstat")
    monkeypatch.setattr("p2pfl.data.table_readers.cells.read_on_trial", lambda path, kind: [])
    for at, codes in enumerate([(1, 2), (1, 2), (2, 1)]):
        labels = {"sex": dict(zip(codes, USUAL, strict=True))}
        pyreadstat.write_sav(frame(codes, at), tmp_path / f"{at}.sav", variable_value_labels=labels)
    setup = prepare(course("glm", man(expression, source=str(tmp_path / "{seat}.sav"))))
    method, tables = setup.roles(0, Inline())[0].method, list(setup.tables.values())
    if is_refused:
        with pytest.raises(CourseError, match=r"'sex'.*'Male' is"):
            run_alone(method, tables)
    else:
        assert b"'sex'" not in run_alone(method, tables)


def training(tmp_path, codings, data, **tables):
    for at, values in enumerate(codings):
        frame(values, at).to_csv(tmp_path / f"{at}.csv", index=False)
    return course("fedavg", data | {"source": str(tmp_path / "{seat}.csv")}, model={"name": "logistic"}, **tables)


def test_a_simulated_training_notices_both(tmp_path):
    with pytest.raises(ConfigError, match=r"'sex'.*'F', 'M'"):
        prepare(training(tmp_path, [USUAL, USUAL, ("M", "F")], man("sex == 'Male'")))
    setup = prepare(training(tmp_path, [USUAL] * 3, {"where": "sex != 'Femal'", "use": ["age"]}))
    assert any("'Femal'" in note for note in data_notes(setup))


def host(**options):
    return SiteData(NodeOptions(**options), LocalData(), Display(as_json=False, total=0, quiet=True, bar=False), True)


def test_a_host_holds_its_columns_against_those_of_the_hub(tmp_path):
    config = training(tmp_path, [(1, 0), (1, 0), (1, 2)], man("sex == 1"))
    setup = asyncio.run(host().read(config, 0, ExpectedSchema.unknown()))
    kind = host().description(setup, 0)
    like = ExpectedSchema(msgspec.json.decode(msgspec.json.encode(kind), type=type(kind)), "the hub", outline=True)
    assert asyncio.run(host().read(config, 1, like))
    with pytest.raises(ConfigError, match=r"'sex'.*coded differently"):
        asyncio.run(host().read(config, 2, like))
    assert "sex=1" in host().facts(setup, 0, describes=True).values
    assert host(min_rows=30).description(setup, 0).inputs[0].named == ("0",)


@pytest.mark.smoke
def test_with_noise_only_the_sites_own_user_is_told(tmp_path):
    data = {"where": "sex != 'Femal'", "use": ["age"], "ranges": {"age": [0, 99], "y": [0, 20]}}
    config = training(tmp_path, [USUAL] * 3, data, privacy={"mode": "ldp", "unit": "example", "epsilon": 1.0})
    setup = asyncio.run(host().read(config, 0, None))
    assert not host().description(setup, 0).inputs
    assert any("'Femal'" in note for note in data_notes(setup))
    setup = prepare(replace(course("statistics", data | {"source": config.data.source}), privacy=config.privacy), 0)
    assert setup.tables[0].inputs is None
    assert any("'Femal'" in note for note in data_notes(setup))
