"""Every course file in `examples/` of each release is read and prepared as `p2pfl simulate` does it."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from p2pfl.app.commands.simulate import SimulateOptions
from p2pfl.app.course.build import prepare
from p2pfl.app.course.config import check_end
from p2pfl.app.course.options import parse_options, unnamed_data_notes
from tests.releases.editions import WITH_EXAMPLES, editions
from tests.releases.kit import old_names, unpacked
from tests.releases.test_examples import PRETRAINED, make_up_downloads

pytestmark = [pytest.mark.slow, old_names]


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
