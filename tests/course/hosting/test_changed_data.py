"""A host that resumes with other data is told so, and tests on no row that it has trained on."""

import json
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.building.setup import Setup
from p2pfl.course.config import to_mapping
from p2pfl.course.trained_models.run_setup import prepared_again
from p2pfl.data.dataset import Shard
from p2pfl.errors import ConfigError
from tests.course.hosting.kit import Sites, course

pytestmark = pytest.mark.slow


class Parts(NamedTuple):
    training: set[int]
    validation: set[int]
    test: set[int]


def write(file: Path, numbers: Any) -> str:
    """Write a table whose rows have their number as the first feature, and some empty cells."""
    rows = (f"{n},{'' if n % 7 == 0 else n * 37 % 101},ward {n // 130},{('ill', 'well')[n % 2]}\n" for n in numbers)
    file.write_text("number,pressure,ward,diagnosis\n" + "".join(rows))
    return str(file)


def parts_of(setup: Setup, seat: int) -> Parts:
    def numbers(shard: Shard | None) -> set[int]:
        if shard is None:
            return set()
        found = shard.dataset.x[shard.indices, 0]
        if scaling := shard.dataset.scaling or shard.dataset.standardised:
            found = found * scaling.divisors[0] + scaling.means[0]
        return set(found.round().int().tolist())

    learner = setup.learner(seat, Inline())
    return Parts(numbers(learner.shard), numbers(learner.validation), numbers(learner.test))


class Hub(Sites):
    """A hub that trains, and prepares its data alone."""

    def __init__(self, base: Path, **data: Any) -> None:
        self.file = base / "hub.csv"
        tables = {"course": {"server_trains": True}, "partition": {"holdout": 0.2}, "model": {"name": "logistic"}}
        super().__init__(base, course(str(self.file), **tables, data={"prepare": "alone", "missing": "fill", **data}))

    async def start(self, numbers: Any) -> tuple[Parts, list[str]]:
        """Start with these rows. Gives their parts, and the lines about a change."""
        write(self.file, numbers)
        self.lines.clear()
        async with self.node("hub") as node:
            enrolled = await self.enrol(node)
        self.folder = enrolled.kept.folder.path
        return parts_of(enrolled.setup, 0), [line for line in self.lines["hub"] if "has changed" in line]


@pytest.mark.parametrize(
    ("numbers", "said"),
    [
        ([*range(100, 140), *range(100)], "(40 rows added)"),
        (range(10, 100), "(10 rows removed)"),
        (range(99, -1, -1), "another order"),
        (range(95, 200), "(100 rows added, 95 rows removed)"),
    ],
    ids=["added", "removed", "reordered", "another file"],
)
async def test_rows_keep_their_parts_and_a_change_is_told_once(tmp_path: Path, numbers: Any, said: str) -> None:
    hub = Hub(tmp_path, standardise=True)  # each change moves the scale, and the value in empty cells
    before, lines = await hub.start(range(100))
    assert not lines
    after, (line,) = await hub.start(numbers)
    assert line.startswith(f"WARNING: {hub.file}") and said in line
    for former, present in zip(before, after, strict=True):
        assert present & set(range(100)) == former & set(numbers)
    assert set().union(*after) == set(numbers)
    assert len(after.test) == pytest.approx(0.2 * len(numbers), rel=0.3), "new rows are tested on, too"
    assert await hub.start(numbers) == (after, [])


async def test_training_rows_that_return_are_still_training_rows(tmp_path: Path) -> None:
    hub = Hub(tmp_path)
    before, _ = await hub.start(range(100))
    await hub.start(range(200, 250))
    after, _ = await hub.start(range(99, -1, -1))
    assert before.training <= after.training


async def test_a_table_of_only_training_rows_is_refused(tmp_path: Path) -> None:
    hub = Hub(tmp_path)
    before, _ = await hub.start(range(100))
    with pytest.raises(ConfigError, match="no test row"):
        await hub.start(sorted(before.training))


@pytest.mark.smoke
async def test_a_stored_run_is_evaluated_on_its_own_test_rows(tmp_path: Path) -> None:
    hub = Hub(tmp_path)
    before, _ = await hub.start(range(100))
    write(hub.file, range(99, -1, -1))
    assert parts_of(prepared_again(hub.folder, hub.config), 0) == before


async def test_a_run_of_an_older_release_records_its_rows_from_now_on(tmp_path: Path) -> None:
    hub = Hub(tmp_path)
    before, _ = await hub.start(range(100))
    (hub.folder / "kept-rows.safetensors").unlink()
    assert await hub.start(range(100)) == (before, [])
    assert (await hub.start(range(99, -1, -1)))[0] == before


async def test_a_site_knows_its_rows_after_a_joint_preparation(tmp_path: Path) -> None:
    tables = {"course": {"server_trains": True}, "topology": {"n": 2}, "model": {"name": "logistic"}}
    sites = Sites(tmp_path, course(write(tmp_path / "hub.csv", range(200, 300)), **tables, data={"missing": "fill"}))
    found = []
    for numbers in (range(100), range(100), range(99, -1, -1)):
        sites.lines.clear()
        async with sites.node("hub") as hub, sites.node("a") as site:
            founding = await sites.found(hub)
            enrolled = await sites.enrol(site, write(tmp_path / "a.csv", numbers))
            await founding
        assert enrolled.setup.dataset.pooled_rows
        told = [name for name, lines in sites.lines.items() for line in lines if "has changed" in line]
        found.append((parts_of(enrolled.setup, 1), told))
    first = found[0][0]
    assert found == [(first, []), (first, []), (first, ["a"])]


async def test_a_party_of_a_vertical_course_is_warned_that_its_test_may_leak(tmp_path: Path) -> None:
    tables = {"course": {"name": "vertical-logistic"}, "partition": {"scheme": "columns"}, "topology": {"n": 2}}
    sites = Sites(tmp_path, course(str(tmp_path / "hub.csv"), **tables, data={"missing": "fill"}))
    told = []
    for numbers in (range(100), range(100), range(99, -1, -1)):
        write(tmp_path / "hub.csv", numbers)
        async with sites.node("hub") as hub:
            await sites.enrol(hub)
        told.append(sum("may now have rows that it has trained on" in line for line in sites.lines["hub"]))
    assert told == [0, 0, 1]


def test_a_simulation_warns_whenever_it_reads_a_changed_file(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    tables = {"course": {"rounds": 1}, "data": {"missing": "fill"}, "model": {"name": "logistic"}}
    config, run = course(write(tmp_path / "all.csv", range(100)), **tables), str(tmp_path / "run")
    (file := tmp_path / "course.json").write_text(json.dumps(to_mapping(config)))

    def warns(*command: str) -> bool:
        caplog.clear()
        assert main(list(command)) == 0
        return "all.csv has changed" in caplog.text

    assert not warns("simulate", str(file), "--runs", str(tmp_path), "--run", "run", "--compare-alone", "never")
    assert not warns("evaluate", run)
    write(tmp_path / "all.csv", range(99, -1, -1))
    assert warns("simulate", run, "--resume", "--course.rounds", "2", "--compare-alone", "never")
    assert warns("evaluate", run)
