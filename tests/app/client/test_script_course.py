"""The course that a script starts."""

from __future__ import annotations

from pathlib import Path

import pytest

from p2pfl.app.client.script_course import script_course


@pytest.mark.parametrize(("given", "trains"), [("", False), ("server_trains = true", True)])
@pytest.mark.parametrize("more", ['[privacy]\nmode = "ldp"\nepsilon = 8.0', 'coordinator = "elect"'])
def test_with_noise_or_an_election_the_first_script_trains_only_if_the_file_says_so(
    tmp_path: Path, more: str, given: str, trains: bool
) -> None:
    (file := tmp_path / "course.toml").write_text(f'[course]\nname = "fedavg"\n{given}\n{more}\n')
    assert script_course(file, 3, (), None).course.server_trains is trains
