"""Names in a run folder may come from a peer. They stay text in a terminal and in a spreadsheet."""

import csv
import io
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import orjson
import pytest

from p2pfl.cli.main import main
from p2pfl.course.trained_models.predicted_rows import PredictedRows
from p2pfl.results.inference.predicted_file import write_table

BAD = "\x1b]0;title\x07\x1b[2J\x9b1m\u202e\x08"
CONTROL = re.compile(r"[\x00-\x09\x0b-\x1f\x7f-\x9f\u202e]")


@pytest.fixture(scope="module")
def place(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A working folder with runs whose classes, columns, metrics and algorithm have escape sequences."""
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(place := tmp_path_factory.mktemp("names"))
        rows = [f"{n},{n * 7 % 11},{'ab'[n % 2]}{BAD},{('ill', 'well')[n > 30]}{BAD}" for n in range(60)]
        Path("bare.csv").write_text("\n".join(rows), encoding="utf-8")
        names = [f"{name}{BAD}" for name in ("age", "size", "kind", "label")]
        data = {"source": "bare.csv", "names": names, "label": names[-1]}
        course = {"course": {"name": "fedavg", "rounds": 1}, "topology": {"n": 3}, "data": data}
        Path("mine.json").write_bytes(orjson.dumps(course))
        assert main(["simulate", "mine.json", "--run", "a"]) == 0
        escaped = orjson.dumps(BAD).decode().strip('"')
        for name in ("b", "c"):
            run = shutil.copytree("runs/a", Path("runs", name))
            (run / "run.json").write_bytes(orjson.dumps({"run": BAD}))
            for file in ("course.json", "metrics.jsonl", "report.json"):
                text = re.sub('"(fedavg|accuracy)"', lambda old: f'"{old[1]}{escaped}"', (run / file).read_text())
                (run / file).write_text(text)
        yield place


@pytest.mark.slow
@pytest.mark.usefixtures("place")
@pytest.mark.parametrize(
    "command",
    [
        "predict runs/a bare.csv", "predict runs/a bare.csv --id none", "evaluate runs/a --data bare.csv",
        "data show runs/a", "check runs/a", "simulate runs/a", "simulate runs/a --json", "report runs/b runs/c",
        "report runs/b --csv -", "report runs/b --json", "runs", "runs --json", "status runs/b",
        "status runs/b --json", "view runs/b runs/c --metric none",
    ],
)  # fmt: skip
def test_no_command_prints_control_characters_of_a_run(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    assert main(command.split()) == (2 if command.endswith("none") else 0)
    said = "".join(capsys.readouterr())
    assert said and not CONTROL.search(said)


def test_no_name_becomes_a_formula_and_harmless_ones_stay() -> None:
    harmless = ["-1", "a-b", "خوش\u200cخیم", "type\u00a02"]
    classes = ["\x1b[0m=1+1", " @SUM(1)", "ill;=1+1", 'ill;"+1', "ill\n=1+1", *harmless]
    file, ids = io.StringIO(), ["two\nlines"] * len(classes)
    write_table(file, PredictedRows({"a": ids, "a\x07": ids}, {"predicted": classes}, np.ones(len(classes), np.bool_)))
    head, *rows = csv.reader(io.StringIO(file.getvalue()))
    assert head == ["a", "a 2", "predicted"] and [row[0] for row in rows] == ids
    assert [row[2] for row in rows] == ["'=1+1", "' @SUM(1)", "ill;'=1+1", "ill;'\"+1", "ill =1+1", *harmless]


def test_no_cell_of_the_data_becomes_a_formula() -> None:
    cells, file = ["x;=1+1", " =2+2", "x\t@A1", "x\n+1+1", " -1.5", "a\tb-c"], io.StringIO()
    write_table(file, PredictedRows({"remark": cells}, {"predicted": [0] * len(cells)}, np.ones(len(cells), np.bool_)))
    found = [row[0] for row in csv.reader(io.StringIO(file.getvalue()))][1:]
    assert found == ["x;'=1+1", "' =2+2", "x\t'@A1", "x\n'+1+1", *cells[-2:]]
