"""The declarations of exposure.py are true: a method shows planted rows if, and only if, it says so.

The questions of a run are asked again without a planted row, and with other values in it. A total, or the difference of
two, shows the row if it vanishes without the row and changes with its values. Results must have no trace of an outlier.
"""

from collections import defaultdict
from contextlib import suppress
from dataclasses import dataclass, field, fields, replace
from functools import cache

import msgspec
import numpy as np
import orjson
import pandas as pd
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.catalogue import CATALOGUE
from p2pfl.course.config import from_mapping
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.exposure import DECLARED, exposures
from p2pfl.course.simulation.run import simulate
from p2pfl.course.trained_models.table_run import TableRun
from p2pfl.errors import CourseError
from p2pfl.sums.minimums import SiteMinimums
from p2pfl.sums.protocols.exact import Total
from p2pfl.tables.results.method_result import TableModel
from p2pfl.tables.sums.engine import TableNode
from p2pfl.tables.sums.method import Question
from p2pfl.tables.vertical.parties import ActiveParty
from p2pfl.wire.tensor import Tensors
from tests.tables.methods.regressions import decoded
from tests.tables.sums.test_engine import played, world_of

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

ROWS, LEAST = 360, 10
OUTLIER = 9.87654321e14  # no other number of a result comes near it, or near its share in a mean
PAIR, GAP, FAR = 0, 1, 200  # the only rows with both flags, with a missing cell, and with the outlier
SURVIVAL = {"label": "ill", "time": "days"}
STRICT = SiteMinimums(min_rows=LEAST, forbids_single_rows=True)


@dataclass(frozen=True)
class Case:
    """`more`: further tables of the course file. `strict`: whether a site forbids single rows."""

    course: dict
    data: dict = field(default_factory=lambda: {"label": "ill"})
    more: dict = field(default_factory=dict)
    strict: bool = False
    rare_pair: bool = True


LINEAR = {"label": "weight"}
RANGES = {"weight": [40, 400], "dose": [0, 10], "pay": [0, 1e5], "days": [0, 1000], "a": [0, 1], "b": [0, 1]}
LISTED = {"label": "ill", "labels": ["0", "1"], "ranges": RANGES}
NOISE = {"privacy": {"mode": "ddp", "unit": "example", "epsilon": 8.0, "deterministic_noise": True}}
CASES = {
    "boost": Case({"name": "boost", "rounds": 1, "depth": 4, "holdout": 0.0}),
    "forest": Case({"name": "forest", "rounds": 1, "depth": 4, "row_share": 1.0, "holdout": 0.0}),
    "boost of numbers": Case(
        {"name": "boost", "rounds": 1, "holdout": 0.0, "depth": 4}, {"label": "pay", "task": "regression"}
    ),
    "statistics": Case({"name": "statistics"}),
    "kmeans": Case({"name": "kmeans", "rounds": 8, "clusters": 12, "starts": 1}),
    "kaplan-meier": Case({"name": "kaplan-meier"}, SURVIVAL),
    "logistic": Case({"name": "glm"}),
    "linear": Case({"name": "glm"}, LINEAR),
    "linear, of the outlier": Case({"name": "glm"}, {"label": "pay"}),
    "cox": Case({"name": "cox"}, SURVIVAL),
    "cox, common": Case({"name": "cox", "baseline": "common"}, SURVIVAL),
    "logistic, strict, stopped": Case({"name": "glm"}, strict=True),
    "cox, strict, stopped": Case({"name": "cox"}, SURVIVAL, strict=True),
    "logistic, strict": Case({"name": "glm", "errors": "robust"}, strict=True, rare_pair=False),
    "linear, strict": Case({"name": "glm"}, LINEAR, strict=True, rare_pair=False),
    "cox, strict": Case({"name": "cox"}, SURVIVAL, strict=True, rare_pair=False),
    "boost with noise": Case({"name": "boost", "rounds": 3}, LISTED, NOISE),
    "glm with noise": Case({"name": "glm"}, LISTED, NOISE),
    "kmeans with noise": Case({"name": "kmeans"}, LISTED, NOISE),
    "statistics with noise": Case({"name": "statistics"}, LISTED, NOISE),
    "kaplan-meier with noise": Case({"name": "kaplan-meier"}, LISTED | SURVIVAL, NOISE),
}
VERTICAL = [name for name, entry in CATALOGUE.items() if entry.kind == "vertical"]


def planted(*, rare_pair=True):
    """The flag `a` occurs only at the first site, and `b` only at the second, but for the row PAIR."""
    rng, row = np.random.default_rng(0), np.arange(ROWS)
    frame = pd.DataFrame({"weight": rng.normal(75, 9, ROWS), "dose": rng.normal(5, 1, ROWS)})
    frame["pay"], frame["days"] = rng.normal(5e4, 9e3, ROWS), rng.uniform(10, 900, ROWS).round()
    frame["a"], frame["b"] = (row % 2 == 0) * (row < 120) * 1, (row % 2 == 0) * (row // 120 == 1) * 1
    frame["ill"] = (frame["dose"] + rng.normal(size=ROWS) > 5) * 1
    frame.loc[PAIR, ["b", "weight", "days", "ill"]] = int(rare_pair), 301.5, 123.0, 1
    frame.loc[GAP, "dose"], frame.loc[FAR, "pay"] = np.nan, OUTLIER
    return frame


def setup_of(case, frame):
    tables = {"course": case.course, "topology": {"n": 4}, "partition": {"scheme": "own"}, **case.more}
    tables["data"] = case.data | tables.get("data", {})
    return prepare(from_mapping(tables), data={1 + at: frame[frame.index // 120 == at] for at in range(3)})


# -- totals ------------------------------------------------------------------------------------------------------------


@dataclass
class Adder:
    """Keeps what an honest adder asks and gets. With a `script`, it asks those questions."""

    method: object
    setup: object
    script: list[Question] | None = None
    asked: list[Question] = field(default_factory=list)
    totals: list[Total] = field(default_factory=list)
    result: bytes = b""

    def start(self):
        return self._asking(self.script[0] if self.script else self.method.start())

    def advance(self, state, total):
        self.totals += [total] * isinstance(total, Total)
        if self.script and len(self.asked) == len(self.script):
            raise CourseError("all is asked")
        following = self.script[len(self.asked)] if self.script else self.method.advance(state, total)
        if isinstance(following, bytes):
            self.result = following
            raise CourseError("the result is known")
        return self._asking(following)

    def _asking(self, question):
        self.asked.append(question)
        return question


def overheard(case, frame, script=None):
    setup = setup_of(case, frame)
    adder = Adder(setup.roles(0, Inline())[0].method, setup, script)

    def roles(seat, compute):
        if not seat:
            return [TableNode(setup.context(0, compute), adder, (1, 2, 3))]
        return setup.roles(seat, compute, floors=STRICT if case.strict and seat == 3 else None)

    with pytest.raises((CourseError, ExceptionGroup)):
        played(world_of(setup, roles))
    assert script is None or len(adder.asked) == len(script)
    return adder


@cache
def honest(name):
    return overheard(CASES[name], planted(rare_pair=CASES[name].rare_pair))


def numbers_of(adder):
    """All numbers of all totals but the histograms of the verdict, whose groups move with each of their rows."""
    vectors = (each for total in adder.totals for each in (*total.counts.items(), *total.reals.items()))
    return np.concatenate([[0.0], *(np.array(each, float) for name, each in vectors if not is_verdict(name, each))])


def is_verdict(name, vector):
    return name == "quality" and len(vector) > 1024


def shows(name, rows):
    """Whether a total or the difference of two has only these rows behind it, and tells a value of theirs."""
    case, run = CASES[name], honest(name)
    frame, other = planted(rare_pair=case.rare_pair), planted(rare_pair=case.rare_pair)
    other.loc[rows, ["weight", "dose", "pay", "days"]] *= [1.05, 1.3, 1.3, 3]
    without, changed = (numbers_of(overheard(case, each, run.asked)) for each in (frame.drop(rows), other))
    found, equals = numbers_of(run), defaultdict(list)
    for place in np.flatnonzero((found != without) | (without != 0) | (np.arange(len(found)) == 0)).tolist():
        value = without[place] * (abs(without[place]) > 1e-10)
        if not value or value % 1 or abs(value) > 1e6:  # small counts are equal by chance
            equals[f"{value + 0.0:.11e}"].append(place)
    for first, *others in equals.values():
        apart, moved = found[others] - found[first], changed[others] - changed[first]
        if (np.minimum(np.abs(apart), np.abs(apart - moved)) > 1e-7 * max(1, abs(found[first]))).any():
            return True
    return False


def verdict_shows(run):
    """Whether the histograms of scores by class have a bin with few rows."""
    vectors = [each for total in run.totals for name, each in total.reals.items() if is_verdict(name, each)]
    rows = [np.array(each[-1024:], float).reshape(2, -1).sum(0) for each in vectors]
    return any(each[each < LEAST].any() for each in rows)


def declares_rows(setup, *, strict=False):
    config = replace(setup.config, privacy=replace(setup.config.privacy, deterministic_noise=False))
    return any(each.is_honest for each in exposures(terms_of(config), strict=strict))


@pytest.mark.smoke
def test_every_method_has_a_declaration_and_a_case():
    tables = {name for name, entry in CATALOGUE.items() if entry.kind == "tables"}
    assert {*tables, *VERTICAL} <= set(DECLARED)
    assert tables == {case.course["name"] for case in CASES.values()}


@pytest.mark.parametrize("name", CASES)
def test_totals_show_a_row_only_where_that_is_declared(name):
    case, run = CASES[name], honest(name)
    assert bool(run.result) != (case.strict and case.rare_pair)
    shown = verdict_shows(run) or shows(name, [PAIR]) or shows(name, [GAP, FAR])
    assert shown == declares_rows(run.setup, strict=case.strict)


# -- results -----------------------------------------------------------------------------------------------------------


def traces(value):
    """The numbers in a JSON value that follow from the outlier: it, its share in a mean, or their inverses."""
    if isinstance(value, dict):
        return traces([each for name, each in value.items() if name not in ("p", "gains", "loss_changes")])
    if isinstance(value, list):
        return [found for each in value for found in traces(each)]
    if isinstance(value, str):
        with suppress(ValueError):
            value = float(value)
    return [value] * (isinstance(value, int | float) and (1e11 < abs(value) < 1e31 or 1e-16 < abs(value) < 1e-13))


def exported(setup, result):
    """The result, its text and the files of its export, as JSON values."""
    found = decoded(setup.config.course.name, result)
    files = found.files()
    if isinstance(found, TableModel):
        files["columns.json"] = TableRun(setup.config, None, found).preparation()
    texts = [msgspec.to_builtins(found.shown().tables), found.shown().sentence.replace(",", "").split()]
    for name, content in files.items():
        rows = (line.split(",")[:5] for line in content.decode().splitlines())
        texts.append(orjson.loads(content) if name.endswith(".json") else list(rows))
    return [orjson.loads(result), *texts]


@pytest.mark.parametrize("name", [name for name, case in CASES.items() if not (case.strict and case.rare_pair)])
def test_no_result_export_or_question_has_a_trace_of_the_outlier(name):
    run = honest(name)
    assert traces(exported(run.setup, run.result)) == []
    for entry in {each for question in run.asked for each in (question.content, *question.history)}:
        content = msgspec.msgpack.decode(entry[entry[:1].isalpha() :])
        assert [each for each in traces(content) if abs(each) > 1] == []


@pytest.mark.parametrize("name", ["statistics", "kmeans", "linear", "boost of numbers"])
def test_without_min_rows_the_outlier_is_found(name):
    case = replace(CASES[name], course=CASES[name].course | {"min_rows": 0})
    run = overheard(case, planted())
    assert traces(exported(run.setup, run.result))


# -- parties with different columns ------------------------------------------------------------------------------------


@pytest.mark.parametrize("name", VERTICAL)
def test_seat_0_gets_values_of_single_rows_only_where_that_is_declared(name, tmp_path, monkeypatch):
    """Seat 0 trains only on columns without an outlier. A reply that has an entry for each row shows these rows."""
    frame, heard, ask = planted().drop(GAP).assign(ill=lambda rows: (rows["days"] > 400) * 1), [], ActiveParty.ask
    (frame if CATALOGUE[name].result == "relevance" else frame.drop(FAR)).to_csv(tmp_path / "all.csv", index=False)

    async def listening(self, node, requests):
        replies = await ask(self, node, requests)
        parts = (getattr(reply, each.name) for reply in replies.values() for each in fields(reply))
        heard.extend(each.shape for part in parts if isinstance(part, Tensors) for each in part.schema)
        return replies

    monkeypatch.setattr(ActiveParty, "ask", listening)
    tables = {
        "course": {"name": name, "rounds": 2, "key_bits": 256, "insecure_keys": True},
        "topology": {"n": 2},
        "data": {"source": str(tmp_path / "all.csv"), "label": "ill", "standardise": True},
        "partition": {"scheme": "columns", "columns": {"1": ["days", "dose", "pay", "weight"]}},
    }
    result = simulate(setup := prepare(from_mapping(tables))).result
    assert any(shape in ((len(frame) - 1,), (len(frame),)) for shape in heard) == declares_rows(setup)
    assert not result or traces(orjson.loads(result)) == []
