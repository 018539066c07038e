"""Parties that restart with another export of their tables know their rows by their ids."""

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import Mock

import orjson
import pytest

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.course_text import text_of
from p2pfl.course.hosting.model_run import keep_inputs
from p2pfl.course.model_inputs import INPUTS
from p2pfl.course.simulation.checkpoint import Checkpoint
from p2pfl.data.expected_schema import kind_of
from p2pfl.data.specs import SiteSpec
from p2pfl.errors import ConfigError
from p2pfl.journal.disk import Folder
from p2pfl.journal.journal import Journal
from p2pfl.sim.loop import run_virtual
from p2pfl.sim.world import World
from p2pfl.tables.vertical.column_noise import noise_sizes
from tests.sweeps import full

pytestmark = pytest.mark.slow
Rows = list[dict[str, Any]]


def exported(seat: int) -> Rows:
    """The parties have p10 to p89 in common. Each has numbers, empty cells and categories."""
    rng, rows = Random(seat), []
    for at in range(10 * seat, 90 + 10 * seat):
        row = {"id": f"p{at}", "size": rng.gauss(at % 2, 1), "age": "" if at % 9 == 0 else rng.randint(20, 90)}
        rows.append(row | {"ward": "ab"[at % 3 > 0] if at != 5 else "alone"} | ({} if seat else {"ill": at % 2}))
    return rows


def exported_again(seat: int) -> Rows:
    """Rows and columns in another order, and further rows with a new category."""
    rows = exported(seat)
    rows += [rows[0] | {"id": f"new{at}", "size": 100.0, "ward": "annex"} for at in range(5)]
    return [dict(reversed(row.items())) for row in Random(0).sample(rows, len(rows))]


def without(*names: str) -> Callable[[int], Rows]:
    return lambda seat: [row for row in exported_again(seat) if row["id"] not in names]


class Parties:
    """Two hosts, each with a table and a run folder."""

    def __init__(self, base: Path, name: str, **data: Any) -> None:
        course = {"name": name, "rounds": 3, "key_bits": 256, "insecure_keys": True, "min_rows": 3}
        course |= {"rows_per_column": 0} if "logistic" in name else {"send": "bins", "depth": 2}
        data |= {"source": str(base / "{seat}.csv"), "group": "id", "label": "ill", "missing": "fill"}
        data |= {"standardise": True, "transform": {"size": "min-max"}}
        tables = {"course": course, "data": data, "topology": {"n": 2}, "partition": {"scheme": "columns"}}
        self.base, self.config = base, from_mapping(tables)

    def write(self, seat: int, rows: Rows) -> None:
        lines = (",".join(map(str, cells)) for cells in (rows[0], *(row.values() for row in rows)))
        (self.base / f"{seat}.csv").write_text("\n".join(lines))

    def read(self, seat: int, rows: Rows) -> Setup:
        (folder := self.base / str(seat)).mkdir(parents=True, exist_ok=True)
        self.write(seat, rows)
        spec = replace(SiteSpec.of(self.config.data), run_folder=str(folder))
        setup = prepare(replace(self.config, data=spec), seat)
        keep_inputs(
            Mock(path=folder, inputs=lambda parts: (folder / INPUTS).write_bytes(orjson.dumps(parts))), setup, seat
        )
        return setup

    def train(self, tables: Callable[[int], Rows], stop: int | None = None) -> list[list[float]]:
        """Start both hosts, and return their parts of the model."""
        roles = []
        for seat in (0, 1):
            setup, journal = self.read(seat, tables(seat)), Journal(Folder(self.base / str(seat)), "run")
            roles.append(setup.roles(seat, Inline(), stop, journal=journal))
        run_virtual(World(2, lambda seat, _: roles[seat], Inline()).run(lambda seconds, seat, event: None))
        return [party.params.tolist() for (party,) in roles]


@pytest.mark.parametrize("name", ["vertical-logistic", full("vertical-boost"), "vertical-forest"])
def test_another_export_gives_the_same_model(tmp_path: Path, name: str) -> None:
    expected = Parties(tmp_path / "plain", name).train(exported)
    parties = Parties(tmp_path / "restarted", name)
    assert parties.train(exported, stop=1) != expected
    assert parties.train(exported_again) == expected


def test_rows_that_the_other_party_lacks_may_go(tmp_path: Path) -> None:
    expected = Parties(tmp_path / "plain", "vertical-logistic").train(exported)
    parties = Parties(tmp_path / "restarted", "vertical-logistic")
    parties.train(exported, stop=1)
    for found, part in zip(parties.train(without("p1", "p5", "p91", "p95")), expected, strict=True):
        assert found == pytest.approx(part, abs=1e-6)


def test_a_restart_keeps_the_description_of_the_first_table(tmp_path: Path) -> None:
    parties = Parties(tmp_path, "vertical-logistic")
    parties.train(exported, stop=1)
    first = (tmp_path / "1" / INPUTS).read_bytes()
    parties.read(1, without("p91", "p95")(1))
    assert (tmp_path / "1" / INPUTS).read_bytes() == first


@pytest.mark.parametrize("name", ["vertical-logistic", "vertical-boost"])
def test_a_simulation_resumes_and_is_evaluated_with_another_export(
    tmp_path: Path, name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    parties, course, run = Parties(tmp_path, name), tmp_path / "course.json", tmp_path / "run"
    course.write_bytes(orjson.dumps(to_mapping(parties.config)))

    def result(tables: Callable[[int], Rows], *arguments: str) -> tuple[bytes, str]:
        for seat in (0, 1):
            parties.write(seat, tables(seat))
        assert main(["simulate", *arguments]) == 0
        capsys.readouterr()
        assert main(["evaluate", str(run)]) == 0
        return (run / "model.safetensors").read_bytes(), capsys.readouterr().out

    expected = result(exported, str(course), "--runs", str(tmp_path), "--run", "run", "--checkpoint-every", "1")
    assert Checkpoint.load(run).standing.round == 2
    for file in ("report.json", "model.safetensors"):  # as if it was interrupted in the last round
        (run / file).unlink()
    assert result(exported_again, str(run), "--resume") == expected
    parties.write(0, without("p1")(0))  # the split would be another
    assert main(["evaluate", str(run)]) != 0 and "'p1'; restore" in capsys.readouterr().err


def test_rows_that_are_gone_are_named(tmp_path: Path) -> None:
    parties = Parties(tmp_path, "vertical-boost")
    parties.train(exported, stop=1)
    for seat in (0, 1):
        with pytest.raises(ConfigError, match=r"lacks 1 of the rows .*'p42'; restore"):
            parties.read(seat, without("p1", "p42")(seat))
        with pytest.raises(ConfigError, match=r"lacks 90 of the rows"):
            parties.read(seat, [row | {"id": f"other {row['id']}"} for row in exported(seat)])


def test_ids_may_be_corrected_before_the_first_round(tmp_path: Path) -> None:
    parties = Parties(tmp_path, "vertical-boost")
    parties.read(1, [row | {"id": row["id"].upper()} for row in exported(1)])
    assert parties.read(1, exported(1)).dataset.ids["row"].private == tuple(row["id"] for row in exported(1))


def test_a_run_of_an_earlier_release_knows_no_ids(tmp_path: Path) -> None:
    parties = Parties(tmp_path, "vertical-boost", reading=["ids-by-place"])
    parties.train(exported, stop=1)
    table = parties.read(0, exported_again(0)).dataset
    assert not table.ids and len(table.x) == 95


@pytest.mark.smoke
def test_a_passive_party_can_offer_the_course_and_tells_nothing_of_its_table(tmp_path: Path) -> None:
    setup = Parties(tmp_path, "vertical-boost").read(1, exported(1))
    offer = text_of(setup, "hub", "run", kind_of(setup.dataset))
    assert not offer.draft and "ward" not in repr(offer) and "p42" not in repr(offer)


def test_the_noise_on_columns_is_not_drawn_anew_if_rows_have_gone(tmp_path: Path) -> None:
    parties = Parties(tmp_path, "vertical-logistic")
    before = noise_sizes(parties.read(1, exported(1)).dataset, 4)
    parties.train(exported, stop=1)
    assert noise_sizes(parties.read(1, without("p91", "p95")(1)).dataset, 4) == before
