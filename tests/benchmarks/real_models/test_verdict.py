"""The benchmark's verdict and exit code, from invented scores."""

import math
from collections.abc import Callable, Sequence
from dataclasses import replace

import numpy as np
import pytest
from scipy import stats

from tests.benchmarks.real_models import __main__ as command
from tests.benchmarks.real_models.comparison import Comparison
from tests.benchmarks.real_models.verdict import FEWEST_SEEDS, MaskingVerdict
from tests.benchmarks.real_models.workloads import WORKLOADS

SOUND = Comparison("accuracy", 0.25, pooled=0.9, unmasked=0.8, masked=0.8, unmasked_error=0, masked_error=9e-5)
SOUND_LOSS = replace(SOUND, metric="loss", untrained=5.5, pooled=1.5, unmasked=2.0, masked=2.0)

ExitCode = Callable[[Sequence[Comparison]], int]


@pytest.fixture
def exit_code(monkeypatch: pytest.MonkeyPatch) -> ExitCode:
    def run(seeds: Sequence[Comparison]) -> int:
        monkeypatch.setattr(command, "compare", lambda *given: [seeds[given[-1]]])
        return command.main(["lstm", "--seeds", *map(str, range(len(seeds)))])

    return run


def planted(sound: Comparison, changes: Sequence[float]) -> list[Comparison]:
    """Masks add these changes to the metric. The seeds differ by more than the margin, so only pairs can tell."""
    levels = sound.unmasked * np.linspace(0.85, 1.15, len(changes))
    pairs = zip(levels.tolist(), changes, strict=True)
    return [replace(sound, unmasked=level, masked=level + change) for level, change in pairs]


@pytest.mark.parametrize("seeds", [5, 15])
@pytest.mark.parametrize(("sound", "worse"), [(SOUND, -1), (SOUND_LOSS, 1)])
def test_the_intervals_are_those_of_scipy(sound: Comparison, worse: int, seeds: int) -> None:
    scores = np.random.default_rng(seeds).random((seeds, 3))
    verdict = MaskingVerdict.of([replace(sound, pooled=a, unmasked=b, masked=c) for a, b, c in scores.tolist()])
    pooled, unmasked, masked = worse * scores.T
    for gap, run, baseline in ((verdict.masking, masked, unmasked), (verdict.fedavg, unmasked, pooled)):
        assert (gap.low, gap.high) == pytest.approx(tuple(stats.ttest_rel(run, baseline).confidence_interval(0.95)))
        assert gap.mean == pytest.approx(run.mean() - baseline.mean())


@pytest.mark.parametrize(
    ("sound", "changes", "result"),
    [
        (SOUND, [0] * 5, "pass"),
        (SOUND, [0.05, 0.06] * 3, "pass"),
        (SOUND, [-0.017, -0.019] * 3, "pass"),
        (SOUND, [-0.021, -0.023] * 3, "fail"),
        (SOUND, [-0.01, -0.04] * 3, "cannot tell"),
        (SOUND, [-0.03, 0.03] * 3, "cannot tell"),
        (SOUND, [-0.03, 0.03] * 8, "pass"),
        (SOUND, [0] * 4, "cannot tell"),
        (SOUND, [0], "cannot tell"),
        (SOUND, [0] * 5 + [math.nan], "fail"),
        (SOUND_LOSS, [-0.2, -0.3] * 3, "pass"),
        (SOUND_LOSS, [0.08, 0.09] * 3, "pass"),
        (SOUND_LOSS, [0.11, 0.12] * 3, "fail"),
        (SOUND_LOSS, [0] * 9 + [0.5], "cannot tell"),
        (SOUND_LOSS, [0] * 5 + [math.inf], "fail"),
    ],
)
def test_only_an_interval_below_the_margin_passes(
    sound: Comparison, changes: list[float], result: str, exit_code: ExitCode, capsys: pytest.CaptureFixture[str]
) -> None:
    assert exit_code(planted(sound, changes)) == (0 if result == "pass" else 1)
    assert f"| {result} |" in capsys.readouterr().out


def test_the_gap_of_fedavg_is_shown_and_fails_nothing(exit_code: ExitCode, capsys: pytest.CaptureFixture[str]) -> None:
    assert exit_code([SOUND_LOSS] * 5) == 0
    assert "| pass | +0.5000 (+0.5000 to +0.5000) |" in capsys.readouterr().out


@pytest.mark.parametrize(
    ("sound", "changes"),
    [
        (SOUND, {"pooled": 0.5}),
        (SOUND, {"unmasked": 0.5, "masked": 0.5}),
        (SOUND, {"masked_error": 2e-4}),
        (SOUND, {"masked_error": math.nan}),
        (replace(SOUND, bits=16, masked_error=0.005), {"masked_error": 0.02}),
        (replace(SOUND, bits=8, masked_error=0.07), {"masked_error": 0.2}),
        (SOUND_LOSS, {"pooled": math.nan}),
        (SOUND_LOSS, {"pooled": 3.0}),
        (SOUND_LOSS, {"unmasked": 3.0, "masked": 3.0}),
    ],
)
def test_a_bound_that_one_seed_misses_fails(sound: Comparison, changes: dict[str, float], exit_code: ExitCode) -> None:
    assert exit_code([sound] * 5) == 0
    assert exit_code([sound, replace(sound, **changes), *[sound] * 3]) == 1


def test_each_number_of_bits_has_its_verdict(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "compare", lambda *_: [replace(SOUND, bits=4, masked=0.775), replace(SOUND, bits=8)])
    assert command.main(["lstm", "--bits", "4", "8"]) == 1


@pytest.mark.parametrize("options", [["--seeds", *"00000"], ["--seeds", "0", "--bits", *"00000"]])
def test_a_repeated_run_counts_once(options: list[str], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(command, "compare", lambda *given: [SOUND for _ in given[-2]])
    assert command.main(["lstm", *options]) == 1


def test_each_model_has_enough_seeds_for_a_verdict() -> None:
    assert min(workload.seeds for workload in WORKLOADS.values()) >= FEWEST_SEEDS
