"""The natural split has a client for each id, unless the user gives a number of nodes."""

import json
from pathlib import Path
from typing import Any

import pytest

import p2pfl
from p2pfl.course.config import course_text, to_mapping
from p2pfl.course.options import CourseOptions, parse_options
from p2pfl.errors import ConfigError

pytestmark = pytest.mark.slow


@pytest.fixture
def course(tmp_path: Path) -> Path:
    rows = (f"{row * 0.37 % 1:.3f},{row * 0.113:.3f},u{row // 30},{row % 2}\n" for row in range(360))
    (data := tmp_path / "rows.csv").write_text("a,b,user,label\n" + "".join(rows))
    (file := tmp_path / "course.toml").write_text(
        f'course.name = "fedavg"\npartition.scheme = "natural"\ndata = {{source = "{data}", group = "user"}}\n'
    )
    return file


def parsed(*arguments: object) -> Any:
    return parse_options(CourseOptions, [*map(str, arguments)], "p2pfl").config


@pytest.mark.parametrize("name", ["fedavg", "dpsgd", "hierarchical", "statistics"])
@pytest.mark.parametrize(("share", "clients"), [(1, 12), (0.5, 6)])
def test_each_id_is_a_client(course: Path, name: str, share: float, clients: int) -> None:
    setup = p2pfl.prepare(parsed(course, "--course.name", name, "--partition.id-share", share))
    assert [*map(len, (setup.tables or setup.shards).values())] == [30 if setup.tables else 24] * clients


def test_the_seed_chooses_ids_with_their_test_rows(course: Path) -> None:
    chosen = []
    for seed in (1, 1, 2):
        dataset = p2pfl.prepare(parsed(course, "--partition.id-share", 0.5, "--seed", seed)).dataset
        chosen.append({*(dataset.train_indices // 30).tolist()})
        assert chosen[-1] == {*(dataset.test_indices // 30).tolist()}
    assert chosen[0] == chosen[1] != chosen[2]


@pytest.mark.parametrize("name", ["fedavg", "statistics"])
def test_merging_gets_a_note(course: Path, name: str, caplog: pytest.LogCaptureFixture) -> None:
    rounds = 1 if name == "fedavg" else None
    p2pfl.simulate(course, algorithm=name, rounds=rounds)
    assert "merged" not in caplog.text
    p2pfl.simulate(course, algorithm=name, rounds=rounds, settings={"topology.n": 9})
    assert "12 natural ids are merged" in caplog.text


def test_a_given_size_stays_in_runs_and_files(course: Path) -> None:
    config = parsed(course, "--topology.n", 9)
    course.write_text(course_text(config))
    course.with_name("course.json").write_text(json.dumps(to_mapping(config)))
    assert config.topology.n == parsed(course.parent).topology.n == parsed(course).topology.n == 9


def test_a_sweep_has_a_client_for_each_id(course: Path) -> None:
    runs = p2pfl.sweep(course, algorithms=["fedavg", "fedprox"], seeds=[0], rounds=1)
    assert [seeds[0].rounds[0].participants for seeds in runs.outcomes.values()] == [12, 12]


def test_refusals(course: Path) -> None:
    with pytest.raises(ConfigError, match=r"topology.n is missing.* 12 ids"):
        parsed(course, "--course.name", "dpsgd", "--topology.family", "hypercube")
    with pytest.raises(ConfigError, match=r"partition.id.share"):
        parsed("digits", "--partition.id-share", 0.5)
