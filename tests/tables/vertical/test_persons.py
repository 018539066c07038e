"""With data.person, a vertical course counts persons for min_rows, and holds out whole persons."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError, CourseError
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World

pytestmark = pytest.mark.slow

VISITS = np.arange(600)
PERSONS = VISITS // 5
VALUES = np.random.default_rng(0).normal(size=(3, 120))[:, PERSONS]


def visits(folder: Path, theirs: Any, have: Any = VISITS, person: str = "patient", **course: Any) -> Setup:
    """Five visits of each of 120 patients. Seat 1 has the column `b` for the visits in `have`."""
    first = np.c_[VISITS, PERSONS, VALUES[0], VALUES.sum(0) > 0]
    np.savetxt(folder / "0.csv", first, "%g", ",", header="visit,patient,a,ill", comments="")
    np.savetxt(folder / "1.csv", np.c_[VISITS, PERSONS, theirs][have], "%g", ",", header="visit,patient,b", comments="")
    data = {"source": str(folder / "{seat}.csv"), "label": "ill", "group": "visit"}
    tables = {
        "course": {
            "name": "vertical-forest",
            "rounds": 2,
            "send": "bins",
            "key_bits": 256,
            "insecure_keys": True,
            **course,
        },
        "data": data | ({"person": person} if person else {"drop": ["patient"]}),
    }
    return prepare(from_mapping({**tables, "topology": {"n": 2}, "partition": {"scheme": "columns"}}))


@pytest.mark.parametrize("person", ["patient", ""])
def test_bins_and_leaves_have_min_rows_persons_and_none_is_in_both_parts(tmp_path: Path, person: str) -> None:
    setup = visits(tmp_path, VALUES[1], person=person, row_share=1.0, column_share=1.0, rounds=1)
    roles: dict[int, Any] = {seat: setup.roles(seat, Inline()) for seat in range(2)}
    run_virtual(World(2, lambda seat, _: roles[seat], Inline()).run(lambda seconds, seat, event: None))
    (active,), cut = roles[0], roles[0][0].training
    persons = PERSONS[active.rows]
    assert (not set(persons[:cut]) & set(persons[cut:])) == bool(person) and active.table.features == ("a",)
    for groups in (active._codes[1][:cut, 0], active.z[:cut, 0]):
        sizes = [len(set(persons[:cut][groups == each])) for each in set(groups)]
        assert len(sizes) > 3 and (min(sizes) >= 10) == bool(person)


def test_many_rows_of_few_persons_are_too_few(tmp_path: Path) -> None:
    assert simulate(visits(tmp_path, PERSONS < 9, person="")).rounds
    with pytest.raises(ConfigError, match="fewer than 10 persons"):
        simulate(visits(tmp_path, PERSONS < 9))
    assert simulate(visits(tmp_path, VISITS % 25 == 0)).rounds, "24 rows of 24 persons"
    other = visits(tmp_path, VALUES[1])
    lines = (tmp_path / "0.csv").read_text().splitlines()
    (tmp_path / "0.csv").write_text("\n".join([*lines[:46], *(f"x{line}" for line in lines[46:])]))
    with pytest.raises(CourseError, match=r"45 rows in common.*course\.min_rows"):
        simulate(prepare(other.config))


def test_few_test_persons_have_no_metrics(tmp_path: Path) -> None:
    assert "auc" in simulate(visits(tmp_path, VALUES[1], VISITS[:150], person="")).rounds[-1].metrics
    assert list(simulate(visits(tmp_path, VALUES[1], VISITS[:150])).rounds[-1].metrics) == ["train_loss"]
    with pytest.raises(CourseError, match=r"course\.patience"):
        simulate(visits(tmp_path, VALUES[1], VISITS[:150], name="vertical-boost", patience=2))
