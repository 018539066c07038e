"""Each seat gets its part of the data, and a host without data gets a description."""

import asyncio
import random
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.building.report_entries import scaling_entries
from p2pfl.course.building.seats import why_without_data
from p2pfl.course.config import Config, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.errors import ConfigError
from p2pfl.learn.params import model_hash
from tests.end_to_end.process import Running, free_port, node

pytestmark = pytest.mark.slow


def write(folder: Path, *seats: int) -> None:
    """Patients of hospitals that differ, with ages and incomes."""
    for seat in seats:
        rng = random.Random(seat)
        rows = ["age,income,smoker,label"]
        for _ in range(40 + 20 * seat):
            ill = rng.random() < 0.5
            age, income = rng.gauss(60 if ill else 40, 8), rng.gauss(40_000 + 3000 * seat, 9000)
            rows.append(f"{age:.0f},{income:.0f},{rng.randint(0, 1)},{'ill' if ill else 'well'}")
        (folder / f"hospital-{seat}.csv").write_text("\n".join(rows))


def course(folder: Path, **tables: Any) -> Config[Any]:
    own = {"data": {"source": f"{folder}/hospital-{{seat}}.csv"}, "partition": {"scheme": "own"}, "topology": {"n": 3}}
    return from_mapping({"course": {"name": "fedavg", "rounds": 2, "evaluate": "clients"}, **own, **tables})


@pytest.mark.parametrize(("first", "seats"), [(0, (0, 1, 2)), (1, (1, 2))])
def test_seats_that_prepare_alone_scale_by_the_figures_of_the_first_that_has_data(
    tmp_path: Path, first: int, seats: tuple[int, ...]
) -> None:
    write(tmp_path, *seats)
    config = course(tmp_path, data={"source": f"{tmp_path}/hospital-{{seat}}.csv", "prepare": "alone"})
    setup, alone = prepare(config), prepare(config, seat=first)
    assert setup.dataset.scaling == alone.dataset.scaling is not None
    for seat, shard in setup.shards.items():
        assert shard.dataset.scaling == alone.dataset.scaling
        host = prepare(config, seat, ExpectedSchema.of(alone.dataset, "the first"))
        assert torch.equal(host.shards[seat].dataset.x, shard.dataset.x)
    assert set(scaling_entries(setup)["standardised"]) == {"age", "income", "smoker"}  # type: ignore[call-overload]
    assert any("data.standardise = false leaves them as they are" in note for note in data_notes(setup))


def plain_features(setup: Setup) -> bool:
    return float(setup.dataset.x.max()) > 10_000


@pytest.mark.parametrize(
    ("tables", "scheme", "scaled"),
    [
        ({"privacy": "secagg"}, "own", True),
        ({"privacy": "secagg", "prepare": "alone"}, "own", False),
        ({"mode": "ldp"}, "own", False),
        ({"privacy": "secagg"}, "iid", True),
        ({"mode": "ldp"}, "iid", False),
        ({}, "iid", True),
    ],
    ids=["pooled in secret", "summed in secret", "noised, own", "summed in secret, dealt", "noised", "plain"],
)
def test_figures_are_not_told_where_updates_are_hidden(
    tmp_path: Path, tables: dict[str, str], scheme: str, scaled: bool
) -> None:
    """Of data that are dealt, every host has all, so it works them out by itself."""
    write(tmp_path, 0, 1, 2, 3)
    more = {"privacy": {"mode": tables["mode"], "noise_multiplier": 1.0}} if "mode" in tables else {}
    named = {"name": "fedavg", "weights": "equal", "privacy": tables.get("privacy", "plain")}
    source = f"{tmp_path}/hospital-{'{seat}' if scheme == 'own' else '1'}.csv"
    more |= {"topology": {"n": 4}, "partition": {"scheme": scheme}}
    setup = prepare(
        course(tmp_path, course=named, data={"source": source, "prepare": tables.get("prepare", "together")}, **more)
    )
    assert plain_features(setup) is not scaled
    assert any("hosts share no means of features; give public" in note for note in data_notes(setup)) is not (scaled)


@pytest.mark.parametrize("chosen", [True, False])
def test_a_choice_of_the_user_holds(tmp_path: Path, chosen: bool) -> None:
    write(tmp_path, 1, 2)
    data = {"source": f"{tmp_path}/hospital-{{seat}}.csv", "standardise": chosen}
    setup = prepare(course(tmp_path, data=data))
    assert (setup.dataset.scaling is not None) is chosen and plain_features(setup) is not chosen


def test_a_host_without_data_has_the_same_model(tmp_path: Path) -> None:
    write(tmp_path, 1, 2)
    setup = prepare(course(tmp_path))
    blank = prepare(course(tmp_path), 0, ExpectedSchema.of(setup.dataset, "seat 1"), blank=True)
    assert torch.equal(blank.model.initial, setup.model.initial) and blank.model.layout == setup.model.layout
    assert not blank.shards and not data_notes(blank)[1:]


@pytest.mark.sockets
async def test_a_server_without_data_ends_with_the_model_of_the_simulation(tmp_path: Path) -> None:
    """Although it is restarted before a client has come, and it and a client in the middle of the run."""
    write(tmp_path, 1, 2)
    text = f"""
        course = {{ name = "fedavg", rounds = 25, evaluate = "clients" }}
        topology.n = 3
        data.source = "{tmp_path}/hospital-{{seat}}.csv"
        partition.scheme = "own"
    """
    (tmp_path / "course.toml").write_text(text)
    address = f"127.0.0.1:{free_port()}"

    async def start(seat: int) -> Running:
        own = f"{tmp_path}/hospital-{{seat}}.csv"
        place = ("--peers", address, "--seat", str(seat), "--data.source", own)
        options = place if seat else ("--course", str(tmp_path / "course.toml"), "--listen", address)
        return await kept.enter_async_context(node(tmp_path / str(seat), *options, "--compute", "inline"))

    async with AsyncExitStack() as kept:
        first = await start(0)
        await first.row("node")
        await first.stop()
        nodes = [await start(0), *reversed([await start(seat) for seat in (2, 1)])]  # whoever is there first
        for seat in (0, 1):
            await nodes[0].row("round")
            await nodes[seat].stop()
            nodes[seat] = await start(seat)
        reports = [await each.row("report") for each in nodes]
        assert [await each.end() for each in nodes] == [0, 0, 0]
    config = course(tmp_path, course={"name": "fedavg", "rounds": 25, "evaluate": "clients"})
    expected = model_hash((await asyncio.to_thread(simulate, prepare(config))).params)
    assert [report["model_hash"] for report in reports] == [expected] * 3
    assert all(set(report["standardised"]) == {"age", "income", "smoker"} for report in reports)
    assert reports[0]["metrics"]["client_accuracy"] > 0.8


@pytest.mark.smoke
@pytest.mark.parametrize("evaluate", ["server", "both"])
def test_a_server_that_evaluates_needs_data(tmp_path: Path, evaluate: str) -> None:
    config = course(tmp_path, course={"name": "fedavg", "evaluate": evaluate})
    with pytest.raises(
        ConfigError, match=rf"hospital-0.csv does not exist on this host, but course.evaluate is '{evaluate}'.* set it"
    ):
        why_without_data(config, range(1, 3), 0, chosen=False)
    with pytest.raises(ConfigError, match="--without-data is given, but seat 1 of the course trains"):
        why_without_data(config, range(1, 3), 1, chosen=True)
    assert not why_without_data(config, range(1, 3), 1, chosen=False), "reading its file tells what is wrong"
