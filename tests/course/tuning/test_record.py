"""What a search remembers, and how it judges a trial."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from p2pfl.course.tuning.record import Record, TrialResult, judge
from p2pfl.errors import ConfigError
from p2pfl.rounds.stopping import Goal
from p2pfl.sim.report import Round

SEARCH = {"over": {"train.lr": "0.1..1"}, "rungs": (1, 2)}


def rounds(*accuracies: float | None) -> list[Round]:
    return [
        Round(number, 0.0, 0, 1, {"train_loss": 1.0} | ({} if found is None else {"accuracy": found}))
        for number, found in enumerate(accuracies, 1)
    ]


@pytest.mark.parametrize(
    ("found", "keep", "every", "merit", "at"),
    [
        ((0.1, 0.9, 0.5), "last", 1, 0.5, 3),
        ((0.1, 0.9, 0.5), "best", 1, 0.9, 2),
        ((None, 0.9, None), "last", 2, 0.9, 2),
        ((0.1, 0.9, None), "last", 1, None, 3),  # it was not to be measured, or it has diverged
        ((0.1, 0.9, None), "best", 1, 0.9, 2),
        ((None, None), "best", 1, None, 1),
    ],
)
def test_a_trial_is_as_good_as_the_model_that_its_course_would_give(
    found: tuple[float | None, ...], keep: str, every: int, merit: float | None, at: int
) -> None:
    course = SimpleNamespace(keep=keep, evaluate_every=every)
    assert judge(rounds(*found), Goal(), course) == (merit, rounds(*found)[at - 1])


def test_who_came_furthest_was_better_than_others() -> None:
    found = [
        TrialResult(1, 5, {}, 0.99),
        TrialResult(2, 15, {}, 0.7),
        TrialResult(3, 15, {}, 0.8),
        TrialResult(4, 15, {}),
    ]
    assert [finding.trial for finding in sorted(found, key=lambda finding: finding.rank)] == [3, 2, 4, 1]


def test_steps_are_there_again_but_for_one_that_was_cut_off(tmp_path: Path) -> None:
    first = TrialResult(1, 5, {"train.lr": 0.1}, 0.5, {"accuracy": 0.5})
    with Record(tmp_path / "a", SEARCH) as record:
        assert not record.findings
        record.add(first)
        record.add(TrialResult(2, 5, {"train.lr": 0.2}, failure="it was in vain"))
    path = tmp_path / "a" / "trials.jsonl"
    path.write_bytes(path.read_bytes()[:-9])
    with Record(tmp_path / "a", SEARCH) as record:
        assert record.findings == {(1, 5): first}


def test_a_folder_is_of_one_search_and_of_one_process(tmp_path: Path) -> None:
    with Record(tmp_path / "a", SEARCH):
        with pytest.raises(ConfigError, match="belongs to another search; give --run another name"):
            Record(tmp_path / "a", {**SEARCH, "rungs": (1, 3)})
        with pytest.raises(ConfigError, match="is in use by a running search; wait for its end"):
            Record(tmp_path / "a", SEARCH)
    (tmp_path / "file").touch()
    with pytest.raises(ConfigError, match=r"--runs: .* cannot be written"):
        Record(tmp_path / "file" / "a", SEARCH)
