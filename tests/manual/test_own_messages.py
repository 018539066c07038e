"""The algorithms with messages of their own in extending.md: simulated, resumed, and restarted from a journal."""

import asyncio
import json
from pathlib import Path

import pytest

from p2pfl import from_mapping, prepare
from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.link.memory.network import MemoryNetwork
from p2pfl.node.node import Node
from tests.manual.test_docs import blocks

pytestmark = pytest.mark.slow
CODE = "\n\n".join(each for each in blocks("docs/how-to/extending.md", "python") if "rounds_from" in each)
SMALL = "--topology.n 4 --compare-alone never"


@pytest.fixture(autouse=True)
def _folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def simulated(name: str, options: str, code: str = CODE) -> int:
    Path("mine.py").write_text(code)
    course = f"--course.name ./mine.py:{name} --topology.family {name.lower()}"
    return main(f"simulate digits {course} {SMALL} {options}".split())


def report(run: str) -> dict:
    return json.loads(Path("runs", run, "report.json").read_text())


@pytest.mark.parametrize(("name", "is_common"), [("STAR", True), ("RING", False)])
def test_a_resumed_run_ends_as_a_whole_one(name: str, is_common: bool, capsys: pytest.CaptureFixture[str]) -> None:
    assert simulated(name, "--course.rounds 4 --run whole") == 0
    assert simulated(name, "--course.rounds 3 --checkpoint-every 2 --run parts") == 0
    capsys.readouterr()
    assert main(["simulate", "runs/parts", "--resume", "--course.rounds", "4", "--compare-alone", "never"]) == 0
    shown, whole, parts = "".join(capsys.readouterr()), report("whole"), report("parts")
    assert parts["model_hash"] == whole["model_hash"] and parts["rounds"] == 4 and parts["metrics"]["accuracy"] > 0.5
    assert "after round 4: all 4 rounds are done" in shown
    assert (parts["model_hash"] in shown) == is_common
    assert ("mean of all nodes' models" in shown) != is_common


def test_a_role_that_forgets_its_round_is_stopped(capsys: pytest.CaptureFixture[str]) -> None:
    code = CODE.replace("rounds_from(self.round)", "rounds_from(0)")
    assert simulated("STAR", "--course.rounds 2 --run one", code) == 0
    assert main(["simulate", "runs/one", "--resume", "--course.rounds", "3"]) == 2
    assert "round 1 again" in capsys.readouterr().err


def test_roles_without_a_state_do_not_resume(capsys: pytest.CaptureFixture[str]) -> None:
    assert simulated("STAR", "--course.rounds 2 --run one", CODE.replace("def resume(", "def unused(")) == 0
    assert main(["simulate", "runs/one", "--resume"]) == 0
    assert "to go on" not in "".join(capsys.readouterr())
    assert main(["simulate", "runs/one", "--resume", "--course.rounds", "3"]) == 2
    assert "`state` and `resume`" in capsys.readouterr().err and report("one")["rounds"] == 2


@pytest.mark.smoke
def test_roles_need_no_model(capsys: pytest.CaptureFixture[str]) -> None:
    assert simulated("STAR", "--course.rounds 1 --run one", CODE.replace("self.params", "self.weights")) == 0
    assert "no global model" in "".join(capsys.readouterr()) and "model_hash" not in report("one")


@pytest.mark.smoke
def test_a_host_resumes_after_the_round_that_has_ended(tmp_path: Path) -> None:
    Path("mine.py").write_text(CODE)
    setup = prepare(from_mapping({"course": {"name": "./mine.py:STAR"}, "model": {"name": "logistic"}}))
    [server] = setup.roles(0, Inline(), journal=Journal(Folder(tmp_path), "run"))
    params = setup.model.initial + 1

    async def end_round() -> None:
        async with Node(transport=MemoryNetwork().transport()) as node:
            await server.context.end_round(node, 2, {"round": 3, "params": params}, {})

    asyncio.run(end_round())
    [again] = setup.roles(0, Inline(), journal=Journal(Folder(tmp_path), "run"))
    assert again.context.rounds_from(again.round) == range(3, 12) and again.params.equal(params)
