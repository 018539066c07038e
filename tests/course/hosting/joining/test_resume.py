"""What a host finds on its disk when it was killed. Whole hosts are in test_enrolment.py and test_client.py."""

import re
from pathlib import Path

import numpy as np
import pytest

from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.joining.resume import begin, begun, concluded, left_behind, resume_run
from p2pfl.course.hosting.node_process.contact import remembered
from p2pfl.course.hosting.node_process.process_options import ProcessOptions
from p2pfl.course.runs.run_folder import RunMark
from p2pfl.journal.journal import Commit
from p2pfl.journal.json_lines import rows_of
from p2pfl.terminal.console import Display

COURSE = to_mapping(from_mapping({"course": {"name": "fedavg"}}))
MARK = RunMark("run", "course", "me", 3)
QUIET = Display(as_json=False, total=0, quiet=True)


async def test_a_run_that_was_begun_is_gone_on_with_behind_its_last_round(tmp_path: Path) -> None:
    options = ProcessOptions(runs=tmp_path)
    assert begun(options, "me") is None
    with (first := begin(options, MARK, COURSE)).folder:
        await first.journal.commit(Commit(2, {"weights": np.ones(2)}))
        assert begun(options, "me") is None, "somebody is at it"
    found = begun(options, "me", "course", "run")
    assert found is not None
    assert begun(options, "me", "course", "another") is None
    assert begun(ProcessOptions(runs=tmp_path, fresh=True), "me") is None
    assert concluded(options, "me") is None, "there are rounds to come"
    with (again := resume_run(QUIET, found)).folder:
        assert (again.mark, again.folder.path) == (MARK, first.folder.path)
        await again.journal.commit(Commit(3, {"weights": np.ones(2)}, final=True))
    assert concluded(options, "me") == found
    with (last := resume_run(QUIET, found)).folder:
        last.folder.report({"seat": 3})
    assert found.report["seat"] == 3
    last.folder.end()
    assert begun(options, "me") is None


async def test_a_stop_right_after_a_commit_leaves_no_gap_in_the_metrics(tmp_path: Path) -> None:
    options = ProcessOptions(runs=tmp_path)
    with (first := begin(options, MARK, COURSE)).folder as folder:
        folder.metrics(round=1, participants=1, metrics={"loss": 0.5}, bytes=100)
        await first.journal.commit(Commit(2, {"weights": np.ones(2)}, metrics={"loss": 0.25}))
    for _ in range(2):
        with resume_run(QUIET, begun(options, "me")).folder as again:
            rows = rows_of((folder.path / "metrics.jsonl").read_bytes())
            assert [(row["round"], row["metrics"]["loss"], row["bytes"]) for row in rows] == [
                (1, 0.5, 100),
                (2, 0.25, 100),
            ]
            assert again.earlier == rows


async def test_a_client_is_not_told_that_it_begins_at_round_0(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The server commits the rounds; a client's journal has none, whatever it has done."""
    options = ProcessOptions(runs=tmp_path)
    with (first := begin(options, MARK, COURSE)).folder:
        pass
    found = begun(options, "me")
    assert found is not None
    with resume_run(Display(as_json=False, total=0), found).folder:
        assert (
            capsys.readouterr().out.split() == f"resuming {first.folder.path}; to begin a new run, use --fresh".split()
        )


async def test_damage_is_told(tmp_path: Path) -> None:
    options = ProcessOptions(runs=tmp_path)
    with (first := begin(options, MARK, COURSE)).folder as folder:
        await first.journal.keep("update", {"round": 1})
        (folder.path / "kept-update.safetensors").write_bytes(b"torn")
    found = begun(options, "me")
    assert found is not None
    with resume_run(QUIET, found).folder as folder:
        assert "kept-update.safetensors is skipped" in (folder.path / "log.txt").read_text()


async def test_a_new_run_of_another_course_keeps_the_unfinished_one(tmp_path: Path) -> None:
    """The same command with --run NAME and other settings would otherwise delete rounds that nobody else has."""
    other = to_mapping(from_mapping({"course": {"name": "fedavg", "rounds": 7}}))
    options = ProcessOptions(runs=tmp_path, run="hospital")
    assert left_behind(options, "me", other, {}) == ""
    with (first := begin(options, MARK, COURSE)).folder:
        await first.journal.commit(Commit(2, {"weights": np.ones(2)}))
    sentence = left_behind(options, "me", other, {})
    assert re.search(r"after round 2; its course is different \(course\.rounds=\d+\), so a new run", sentence), (
        "and nothing else"
    )
    assert sentence.endswith("start it with those settings and --run hospital-unfinished")
    with begin(options, RunMark("new", "other", "me", 3), other).folder as folder:
        assert folder.path == tmp_path / "hospital"
    kept = begun(ProcessOptions(runs=tmp_path, run="hospital-unfinished"), "me", "course", "run")
    assert kept is not None
    last = kept.journal.last()
    assert last is not None
    assert last.rounds == 2


@pytest.mark.parametrize(
    ("peers", "found"),
    [
        (("hub:1",), True),
        (("ws://hub:1/p2pfl/v1",), True),
        (("other:1", "hub:1"), True),
        (("moved:1",), True),  # a node of the run has told this address
        ((), True),
        (("other:1",), False),
    ],
)
def test_an_unfinished_run_of_other_addresses_is_left_alone(
    peers: tuple[str, ...], found: bool, tmp_path: Path
) -> None:
    with begin(ProcessOptions(runs=tmp_path, peers=("hub:1",)), MARK, COURSE).folder as folder:
        folder.mark(RunMark("run", "course", "me", 3, ("ws://moved:1/p2pfl/v1",), peers=("hub:1",)))
    again = ProcessOptions(runs=tmp_path, peers=peers)
    assert (begun(again, "me") is not None) is found
    assert (remembered(tmp_path, "me", "", peers) != {}) is found
    assert begun(again, "me", run="run") is not None, "the peer has named the run"


def test_a_client_of_an_earlier_release_does_not_dial_its_old_hub(tmp_path: Path) -> None:
    """That release did not store which addresses the user gave."""
    with begin(ProcessOptions(runs=tmp_path), MARK, COURSE).folder as folder:
        folder.mark(RunMark("run", "course", "me", 3, ("ws://hub:1/p2pfl/v1",)))
    assert remembered(tmp_path, "me", "", ["hub:1"])
    assert not remembered(tmp_path, "me", "", ["other:1"])
