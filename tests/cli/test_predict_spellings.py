"""A model reads new rows as its run has read the table, however few they are."""

import csv
from collections.abc import Sequence
from datetime import date
from pathlib import Path

import numpy as np
import polars as pl
import pytest

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.building.file_cells import FileCells
from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.data.table_readers.cells import read_grid
from p2pfl.errors import ConfigError
from p2pfl.results.inference.predictor import Scoring
from p2pfl.results.inference.run_models import open_model

pytestmark = pytest.mark.slow

RUN = Path("runs/a")
HEADER = ("pay", "dose", "day", "code", "pain", "smokes", "label")
SPELLINGS = {  # the separator, the marks for thousands and decimals, a sum of money, a dose, and a date
    "plain": (",", "", ".", "{}", "{}", "%Y-%m-%d"),
    "american": (",", ",", ".", "${}", "{}%", "%m/%d/%Y"),
    "german": (";", ".", ",", "{}", "{} mg", "%d.%m.%Y"),
    "french": ("\t", " ", ",", "{} €", "{} %", "%d/%m/%y"),
    "short": ("|", "'", ".", "CHF {}", "{}", "%y-%m-%d"),
}
GLM = 'course = {name = "glm", server_trains = true}\n'
NETWORK = 'course = {name = "fedavg", rounds = 1}\n'
DERIVED = """data.derive = {half = "pay / 2", first = "code == '01'", well = "pain == 'None'"}
data.drop = ["pay", "code", "pain", "day"]
data.calendar = ["day"]
"""
Rows = Sequence[Sequence[str]]


@pytest.fixture(autouse=True)
def place(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def spelt(spelling: str) -> Rows:
    """The same table in each spelling. Its first rows show neither the decimal mark nor the order of dates."""
    _, thousands, decimal, money, dose, dates = SPELLINGS[spelling]
    marks, draws, rows = str.maketrans({",": thousands, ".": decimal}), np.random.default_rng(0), []
    for row in range(600):
        is_clear = row >= 20
        pay = money.format(f"{draws.uniform(1000, 9000):,.{2 * is_clear}f}".translate(marks))
        if row % 3 == 1:
            pay = f"({pay})" if spelling == "american" else f"-{pay}"
        amount, label = (f"{draws.uniform(1, 9):.{3 - is_clear}f}".translate(marks) for _ in range(2))
        day = date(1999 if is_clear else 2003, draws.integers(1, 13), draws.integers(1, 29 if is_clear else 13))
        code, pain = ("01", "A1", "B2", "02", "C3")[row % 5], str(draws.choice(["None", "Mild"]))
        rows.append((pay, dose.format(amount), day.strftime(dates), code, pain, ("yes", "no")[row % 2], label))
    return rows


def written(rows: Rows, spelling: str, name: str = "new.csv") -> str:
    with Path(name).open("w", encoding="utf-8", newline="") as file:
        csv.writer(file, delimiter=SPELLINGS[spelling][0]).writerows([HEADER, *rows])
    return name


def train(course: str, spelling: str, source: str = "0.csv") -> Rows:
    written(rows := spelt(spelling), spelling, "0.csv")
    Path("course.toml").write_text(f'{course}topology.n = 3\ndata.source = "{source}"\ndata.task = "regression"')
    assert main(["simulate", "course.toml", "--run", "a"]) == 0
    return rows


def predicted(rows: Rows, spelling: str, dates: str | None = None) -> PredictedRows:
    return open_model(RUN, dates=dates).predict(written(rows, spelling))


@pytest.mark.parametrize("spelling", SPELLINGS)
@pytest.mark.parametrize("columns", ["", DERIVED], ids=["read", "derived"])
@pytest.mark.parametrize("course", [GLM, NETWORK], ids=["glm", "network"])
def test_a_few_rows_are_predicted_as_within_the_whole_file(course: str, columns: str, spelling: str) -> None:
    rows = train(course + columns, spelling)
    whole = predicted(rows, spelling).numbers()
    assert np.isfinite(whole).all()
    assert predicted(spelt("plain"), "plain").numbers() == pytest.approx(whole)
    for few in ([0], [1], [3], *np.random.default_rng(1).integers(0, 30, (3, 2)).tolist()):
        assert predicted([rows[row] for row in few], spelling).numbers() == pytest.approx(whole[few], rel=1e-5)


@pytest.mark.parametrize("course", [GLM, NETWORK], ids=["glm", "network"])
def test_evaluate_and_data_frames_read_rows_in_the_same_way(course: str) -> None:
    rows = train(course, "german")
    expected = predicted(rows, "german").numbers()[0].item()
    metrics = open_model(RUN).evaluate(Scoring(written(rows[:1], "german"), ["mae"]))[1]
    assert metrics["mae"] == pytest.approx(abs(expected - float(rows[0][-1].replace(",", "."))), rel=1e-4)
    frame = pl.DataFrame(rows[:1], HEADER, orient="row")
    assert p2pfl.load_run(RUN)(frame).item() == pytest.approx(expected, rel=1e-5)


def test_one_clear_cell_or_the_option_shows_another_spelling() -> None:
    rest = train(GLM, "german")[0][3:-1]
    usual = predicted([("1.250", "2,5 mg", "01.02.2003", *rest, "")], "german")
    assert any("'pay', 'day'" in note for note in usual.notes)
    other = predicted([("1,250", "2.5", "02/01/2003", *rest, "")], "american", "month-first")
    assert other.numbers() == usual.numbers()


def test_another_unit_is_refused_and_a_lost_percent_sign_gets_a_note() -> None:
    rest = train(GLM, "american")[0][2:]
    with pytest.raises(ConfigError, match=r"'pay'.*'€'.*'\$'"):
        predicted([("5 €", "5%", *rest)], "american")
    assert any("'dose'" in note and "'%'" in note for note in predicted([("USD 5", "0.05", *rest)], "american").notes)


def test_an_ambiguous_cell_is_refused_if_the_simulated_sites_differ() -> None:
    for seat in (1, 2):
        written(spelt("plain"), "plain", f"{seat}.csv")
    rows = train(GLM + 'partition.scheme = "own"\n', "german", "{seat}.csv")
    assert predicted(rows, "german").numbers() == pytest.approx(predicted(spelt("plain"), "plain").numbers())
    with pytest.raises(ConfigError, match=r"line 2, column 'pay'.*thousands"):
        predicted(rows[:1], "german")


@pytest.mark.parametrize("course", [GLM, NETWORK], ids=["glm", "network"])
def test_the_output_is_spelt_like_the_input_and_a_header_needs_rows(
    course: str, capsys: pytest.CaptureFixture[str]
) -> None:
    train(course, "plain")
    expected = predicted(spelt("plain")[20:40], "plain").numbers()[:, 0]
    for spelling, (separator, _, decimal, *_) in SPELLINGS.items():
        rows = spelt(spelling)[20:40]
        assert main(["predict", str(RUN), written(rows, spelling), "--to", "out.csv"]) == 0
        found = pl.read_csv("out.csv", separator=separator, decimal_comma=decimal == ",")
        assert found.columns == [*HEADER, "predicted"]
        assert found["predicted"].to_list() == pytest.approx(expected)
        assert (decimal == ",") == ("," in Path("out.csv").read_text("utf-8").rpartition(separator)[2])
    capsys.readouterr()
    assert main(["predict", str(RUN), written(spelt("german")[20:21], "german"), "--id", "code"]) == 0
    assert capsys.readouterr().out.startswith("code;predicted\n01;")
    assert main(["predict", str(RUN), written([], "german")]) == 2
    assert "no rows below its header" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("text", "given", "marks"),
    [
        ("a;b\n1.5;01.02.2024\n", "", ";."),
        ("a;b\n1;x\n", "", ";,"),
        ("a;b\n1.250;x\n", ".", ";."),
        ("a\tb\n1\tx\n", "", "\t."),
        ('a,b\n"1,5",x\n', "", ",."),
        ("a b\n1.5 x\n", "", ",."),
    ],
)
def test_the_cells_decide_the_decimal_mark_before_the_separator_does(text: str, given: str, marks: str) -> None:
    Path("new.csv").write_text(text)
    cells = FileCells(read_grid(Path("new.csv")), given)
    assert cells.separator + cells.decimal == marks


def test_predicted_ratings_are_spelt_like_their_pairs_and_need_rows(capsys: pytest.CaptureFixture[str]) -> None:
    Path("0.csv").write_text("user,item,rating\n" + "".join(f"u{i % 30},i{i % 17},{i % 5}\n" for i in range(500)))
    data = 'data = {source = "0.csv", task = "regression"}'
    Path("course.toml").write_text(f'{NETWORK}topology.n = 3\nmodel.name = "matrix-factorization"\n{data}')
    assert main(["simulate", "course.toml", "--run", "a"]) == 0
    for text, code in (("user;item\nu1;i2\n", 0), ("user;item\n", 2)):
        Path("new.csv").write_text(text)
        assert main(["predict", str(RUN), "new.csv"]) == code
    shown = capsys.readouterr()
    assert "user;item;predicted\nu1;i2;" in shown.out and "no rows below its header" in shown.err
