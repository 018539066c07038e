"""The commands in the table of FederatedScope's features run."""

import re
import shlex
from pathlib import Path

import pytest

from p2pfl.cli.main import main
from tests.examples.test_examples import TELLING

ROOT = Path(__file__).parents[2]
PAGE = "docs/reference/federatedscope.md"
ROWS = re.findall(
    r"^\| (?!\*\*|FederatedScope \|)(.+?) \| (.*) \|$",
    (ROOT / PAGE).read_text("utf-8").partition("## Features")[2].replace("`… ", "`p2pfl simulate digits "),
    re.M,
)
COMMANDS = {feature: lines for feature, cell in ROWS if (lines := re.findall(r"`(p2pfl .*?)`", cell))}
SHORTER = {"simulate": ["--course.rounds", "2"], "tune": ["--course.rounds", "3"], "audit": ["--rounds", "2"]}


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("feature", COMMANDS)
@pytest.mark.usefixtures("preloaded_workers")
def test_a_command_runs(feature, tmp_path, monkeypatch):
    (tmp_path / "examples").symlink_to(ROOT / "examples")
    monkeypatch.chdir(tmp_path)
    for line in COMMANDS[feature]:
        name, *arguments = shlex.split(line)[1:]
        if "MODEL" in arguments:
            from tests.cli.test_offsite import saved

            saved(tmp_path / "MODEL")
        has_rounds = "--course.rounds" in arguments or "vertical-statistics" in arguments
        assert main([name, *arguments, *(() if has_rounds else SHORTER.get(name, ()))]) == 0


def test_each_feature_has_a_command_a_tested_example_a_page_or_a_reason():
    assert len(ROWS) >= 72
    for feature, cell in ROWS:
        examples = re.findall(r"`python examples/(\S+)`", cell)
        assert set(examples) <= set(TELLING)
        assert feature in COMMANDS or examples or "](" in cell or cell.startswith(("None", "No option")), feature


@pytest.mark.slow
@pytest.mark.parametrize("file", ["fedavg.yaml", "fedavg.YML"])
@pytest.mark.parametrize(
    "line",
    [
        "simulate {}", "simulate --cfg {}", "host {}", "node --course {}", "check {}", "fuzz {}", "tune {}", "audit {}",
        "data show {}", "submit {} --data rows", "doctor --peers :1 --course {}", "simulate train.py --course {}",
    ],
)  # fmt: skip
def test_a_yaml_file_points_to_the_page(line, file, tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    Path(file).write_text("federate:\n  client_num: 5\n")
    Path("train.py").touch()
    assert main(line.format(file).split()) == 2
    assert PAGE in capsys.readouterr().err
