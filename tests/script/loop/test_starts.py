"""A finished run gives its results only to a start that resumes the last one."""

import asyncio
import json
import sys
from collections import Counter
from types import ModuleType

import numpy as np
import pytest

import p2pfl
from p2pfl.errors import PolicyError
from p2pfl.privacy.gate import Gate, stored_words
from p2pfl.privacy.policy import Policy
from p2pfl.script.loop.last_start import have_all_ended, mark_ended
from p2pfl.script.loop.starts import ScriptStarts
from p2pfl.script.loop.stay import ProcessEntry
from tests.peer_protocol.members import as_after_a_kill
from tests.script.course_backend.gate.kit import TOPOLOGIES


class Project:
    """A script in a folder, whose starts are judged without a group."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.monkeypatch = folder, monkeypatch
        self.notes = []
        self.rounds = Counter()  # that each loop of each run has had
        self.load("__main__", "train.py", "rounds(model, 20); width = 20")

    def load(self, module, name, text):
        (self.folder / name).write_text(text)
        self.monkeypatch.setitem(sys.modules, module, ModuleType(module))
        sys.modules[module].__file__ = str(self.folder / name)

    def emit(self, note):
        self.notes.append(str(note))

    def start(self, arguments="", counts=(20,), *, finishes=True, accept=(), run="id"):
        """A process that is killed: after it has left the group, or unless it `finishes`, in its last loop."""
        as_after_a_kill()
        self.monkeypatch.setattr(sys, "argv", ["train.py", *arguments.split()])
        starts = ScriptStarts(run, self.folder, Gate(Policy(accept=accept), self.folder), self.emit)
        starts.enter()
        for number, count in enumerate(counts):
            rounds = self.rounds[run, number]
            starts.begin_loop(count)
            starts.open_loop(rounds if rounds < count else None, rounds)
            if not finishes and number + 1 == len(counts):
                return
            self.rounds[run, number] = max(rounds, count)
            starts.end_loop(self.rounds[run, number], is_over=True)
        if finishes:
            starts.leave(is_finished=True)

    def refusal(self, *arguments, **options):
        with pytest.raises(PolicyError, match="--run") as raised:
            self.start(*arguments, **options, finishes=False)
        assert raised.value.rules == ("changed_run",)
        return str(raised.value)


@pytest.fixture
def project(tmp_path, monkeypatch):
    return Project(tmp_path, monkeypatch)


@pytest.mark.parametrize("counts", [(), (20,), (20, 5)])
def test_a_finished_run_refuses_other_arguments_and_still_takes_its_own(project, counts):
    project.start("--lr 0.1", counts)
    assert "--lr 0.2 in place of --lr 0.1" in project.refusal("--lr 0.2", counts)
    project.start("--lr 0.1", counts)
    project.refusal("--lr 0.2", counts)
    assert not project.notes


@pytest.mark.parametrize("counts", [(), (20,), (20, 5)])
def test_after_a_normal_end_only_the_word_gets_the_old_results(project, counts):
    project.start(counts=counts)
    mark_ended([project.folder])
    project.refusal(counts=counts)
    project.start(counts=counts, accept=["changed_run"])
    project.refusal(counts=counts)


def test_a_higher_count_goes_on_after_a_normal_end_and_resumes_after_a_kill(project):
    project.start("--rounds 20")
    mark_ended([project.folder])
    project.refusal("--rounds 10", [10])
    project.start("--rounds 40", [40])
    project.start("--rounds 40", [40])


def test_a_script_without_the_last_loop_is_stopped_when_it_leaves(project):
    project.start(counts=[20, 5])
    mark_ended([project.folder])
    with pytest.raises(PolicyError, match="changed_run"):
        project.start(counts=[20])


def test_a_finished_loop_does_not_bar_the_mending_of_a_later_one(project):
    for rate in (1, 2, 3):
        project.start(f"--lr {rate}", [20, 5], finishes=False)
    assert len(project.notes) == 2


def test_a_prompt_gets_no_old_results_even_after_a_kill(project, monkeypatch):
    monkeypatch.setattr(sys, "ps1", ">>> ", raising=False)
    project.start(finishes=False)
    project.start()
    project.refusal()


def test_a_program_has_ended_only_if_some_site_has_finished_each_of_its_runs(tmp_path, monkeypatch):
    def fold(name, run, **options):
        (tmp_path / name).mkdir(exist_ok=True)
        Project(tmp_path / name, monkeypatch).start(run=run, **options)
        return tmp_path / name

    homes = [fold("first", "a"), fold("second", "b", finishes=False), tmp_path / "deleted"]
    mark_ended(homes)
    fold("first", "a")
    homes.append(fold("second at another site", "b"))
    fold("only messages", "c", counts=(), finishes=False)
    assert not have_all_ended(tmp_path)
    mark_ended(homes)
    assert have_all_ended(tmp_path)
    fold("of an earlier launch", "d", finishes=False)
    assert not have_all_ended(tmp_path)


def test_imported_modules_and_files_of_settings_count_and_other_files_do_not(project):
    settings = project.folder / "exp.yaml"
    settings.write_text("lr: 1")
    project.load("own_layers", "layers.py", "WIDTH = 1")
    project.start(f"--config={settings}")
    (project.folder / "plot.py").write_text("print()")
    project.start(f"--config={settings}")
    settings.write_text("lr: 10")
    (project.folder / "layers.py").write_text("WIDTH = 10")
    del sys.modules["own_layers"]  # as if the script imported it only within its loop
    assert "layers.py, exp.yaml" in project.refusal(f"--config={settings}")


@pytest.mark.parametrize(
    ("before", "after", "passes"),
    [
        ("--rounds 20", "--rounds 40", True),
        ("--lr 1", "--rounds 40 --lr 1", True),
        ("epochs=2 lr=1", "epochs=4 lr=1", True),
        ("--rounds=20", "", True),
        ("", "", True),
        ("--rounds 20 --batch 20", "--rounds 40 --batch 40", False),
        ("--lr 1", "--lr 1 --fast --rounds 40", False),
        ("resnet 20", "vgg 40", False),
        ("0.1 20", "0.2 40", False),
    ],
)
def test_a_start_may_only_raise_the_count(project, before, after, passes):
    project.start(before)
    (project.start if passes else project.refusal)(after, [40])
    assert not project.notes


def test_the_count_may_be_raised_in_the_code_and_in_a_later_loop(project):
    project.start(counts=[5, 20])
    project.load("__main__", "train.py", "rounds(model, 400); width = 21")
    project.refusal(counts=[5, 400])
    project.load("__main__", "train.py", "rounds(model, 400); width = 20")
    project.refusal("--lr 2", counts=[5, 400])
    project.start(counts=[5, 400], finishes=False)
    project.start("--lr 2", counts=[5, 400])  # the run is unfinished again


def test_an_unfinished_run_takes_a_change_and_records_it(project):
    project.start("--lr 1", finishes=False)
    project.load("__main__", "train.py", "mended")
    project.start("--lr 2")
    [note] = project.notes
    [change] = json.loads((project.folder / "starts.json").read_text())["changes"]
    assert note.startswith("note:") and all(word in note and word in change for word in ("--lr 2", "train.py"))
    project.refusal("--lr 1")


def test_the_word_goes_on_and_is_stored(project):
    project.start("--lr 1")
    project.start("--lr 2", accept=["changed_run"])
    assert stored_words(project.folder) == ("changed_run",) and not project.notes
    project.refusal("--lr 3")


def test_another_run_or_a_damaged_record_is_not_compared(project, caplog):
    project.start("--lr 1")
    project.start("--lr 2", run="other")
    assert not caplog.records
    (project.folder / "starts.json").write_text("{")
    project.start("--lr 3", run="other")
    assert "starts.json is damaged" in caplog.text


def test_the_arguments_of_an_installed_program_do_not_count(project):
    sys.modules["__main__"].__file__ = asyncio.__file__
    project.start("--port 1")
    project.start("--port 2")
    assert not project.notes


@pytest.mark.slow
@pytest.mark.parametrize("topology", TOPOLOGIES)
def test_a_mended_script_resumes_and_a_finished_one_refuses_a_change(topology, project, monkeypatch, caplog):
    """A simulation compares no starts, so these sites are told that they are on hosts."""
    monkeypatch.setattr(ProcessEntry, "_compares_starts", True)
    ends = {}

    async def train(rate, fails):
        monkeypatch.setattr(sys, "argv", ["train.py", "--lr", str(rate)])
        async with p2pfl.Group() as group:
            rounds = group.rounds(np.zeros(1, np.float32), 2)
            async for round in rounds:
                if fails and round.number:
                    raise ZeroDivisionError
                round.state += rate
                await round.average()
        ends[group.index] = rounds.state[0]

    async def site():
        with pytest.raises(ZeroDivisionError):
            await train(1, fails=True)
        await asyncio.sleep(100 - asyncio.get_running_loop().time())
        await train(2, fails=False)
        await asyncio.sleep(1000 - asyncio.get_running_loop().time())
        with pytest.raises(PolicyError, match="--lr 4 in place of --lr 2"):
            await train(4, fails=False)

    p2pfl.simulate(
        site, settings={"nodes": 3, "train_seconds": 0.01, **TOPOLOGIES[topology]}, folder=project.folder / "r"
    )
    assert list(ends.values()) == pytest.approx([3] * 3, abs=1e-3)
