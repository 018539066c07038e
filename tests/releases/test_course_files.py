"""Every course file in `examples/` of each release is prepared as it stands, and played for one round."""

from __future__ import annotations

import random
from pathlib import Path
from typing import Any

import pytest

from p2pfl.app.commands.simulate import SimulateOptions
from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import check_end
from p2pfl.app.course.options import parse_options, unnamed_data_notes
from tests.releases.editions import WITH_EXAMPLES, Edition, editions
from tests.releases.kit import SECOND, old_names, p2pfl, unpacked
from tests.sweeps import sweep

pytestmark = [pytest.mark.slow, old_names]

PRETRAINED = "HuggingFaceTB/SmolLM2-135M-Instruct"
PLAYED = [each for each in editions(".toml") if not each.name.startswith("training_loop/")]  # scripts train in those
SMALLER = {
    "recommendation.toml": ("--topology.n", "21"),
    "compare/without_a_server/peers.toml": ("--topology.n", "3", "--train.steps", "1"),
}
"""The options with which CI plays the largest courses."""


def is_usual(edition: Edition) -> bool:
    """Whether CI plays a file, besides preparing it. The others repeat an algorithm with other data."""
    if edition.name == "compare/without_a_server/gossip.toml":  # peers.toml under its later name
        return False
    return edition.is_first and (edition.name.count("/") < 2 or "without_a_server" in edition.name)


def make_up_downloads(home: Path) -> None:
    """Put small stand-ins where course files look for a pretrained model, a text and ratings."""
    unpacked("adapter", home / "adapter", SECOND)
    (home / PRETRAINED).parent.mkdir()
    (home / "adapter/tiny").rename(home / PRETRAINED)
    (home / "tinyshakespeare.txt").write_text("To be, or not to be, that is the question.\n" * 500)
    draw = random.Random(1)
    ratings = [(user, film) for user in range(1, 944) for film in draw.sample(range(1, 41), 20)]
    (home / "ml-100k").mkdir()
    (home / "ml-100k/u.data").write_text("".join(f"{u}\t{film}\t{draw.randint(1, 5)}\t0\n" for u, film in ratings))


def course_files(*, pretrained: bool) -> list[Any]:
    """The files with or without a pretrained model. One that is the same in several releases is listed once."""
    found = [each for each in editions(".toml") if (PRETRAINED in each.meaning) == pretrained]
    return [pytest.param(each.release, each.name, id=each.id) for each in found]


@pytest.fixture(scope="module")
def homes(tmp_path_factory: pytest.TempPathFactory) -> dict[Path, Path]:
    """For each release, a folder with its examples and with stand-ins for their downloads."""
    found = {}
    for release in WITH_EXAMPLES:
        found[release] = unpacked("examples", tmp_path_factory.mktemp(release.name), release)
        make_up_downloads(found[release])
    return found


@pytest.fixture(scope="module")
def exit_codes() -> dict[str, int]:
    """Those of the files that were played, by their meaning. A file that was only renamed needs no second run."""
    return {}


def check_prepared(home: Path, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    file = home / "examples" / name
    monkeypatch.chdir(file.parent if name.startswith("training_loop/") else home)  # where its user stands
    arguments = [str(file.relative_to(Path.cwd()))]
    config = parse_options(SimulateOptions, arguments, "p2pfl simulate").config
    unnamed_data_notes(config, arguments)
    check_end(config)
    setup = prepare(config)
    assert setup.shards or setup.tables


@pytest.mark.parametrize(("release", "name"), course_files(pretrained=False))
def test_a_course_file_is_prepared(
    release: Path, name: str, homes: dict[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    if name == "training_loop/course.toml":
        pytest.importorskip("sklearn")  # the script with its model does
    check_prepared(homes[release], name, monkeypatch)


@pytest.mark.parametrize(("release", "name"), course_files(pretrained=True))
def test_a_course_file_with_a_pretrained_model_is_prepared(
    release: Path, name: str, homes: dict[Path, Path], monkeypatch: pytest.MonkeyPatch
) -> None:
    pytest.importorskip("peft")
    check_prepared(homes[release], name, monkeypatch)


@pytest.mark.parametrize(
    "edition",
    sweep(PLAYED, [each for each in PLAYED if is_usual(each) and each.name not in SMALLER]),
    ids=lambda edition: edition.id,
)
def test_a_course_file_is_played_unchanged(
    edition: Edition,
    homes: dict[Path, Path],
    exit_codes: dict[str, int],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.chdir(homes[edition.release])
    if edition.meaning not in exit_codes:
        options = ("--course.rounds", "1", "--runs", str(tmp_path))
        exit_codes[edition.meaning] = p2pfl("simulate", f"examples/{edition.name}", *options)
    assert exit_codes[edition.meaning] == 0


@pytest.mark.parametrize("name", SMALLER)
def test_a_large_course_is_played_with_fewer_nodes(
    name: str, homes: dict[Path, Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(homes[next(each.release for each in PLAYED if each.name == name)])
    assert p2pfl("simulate", f"examples/{name}", *SMALLER[name], "--course.rounds", "1", "--runs", str(tmp_path)) == 0
