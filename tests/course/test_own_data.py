"""Functions of the user that load and divide examples, named by their import path."""

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.own_data import load_examples
from p2pfl.course.config import Config, course_hash, course_text, from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.specs import DataSpec, names_function
from p2pfl.errors import ConfigError
from p2pfl.learn.params import model_hash
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.backends import Tiers
from p2pfl.learn.training.train import Fit
from tests.end_to_end.process import free_port, node

LOAD = """
import numpy as np
import torch
from torch.utils.data import DataLoader, TensorDataset

def patients(seed, size=60):
    rng = np.random.default_rng(seed)
    y = rng.integers(0, 2, size)
    return np.stack([y * 20 + rng.normal(50, 5, size), rng.normal(size=size)], 1), np.array(["well", "ill"])[y]

def of_hospital(seat, seed):
    return None if seat == 0 else patients(seed + seat, 20 * seat)

def in_batches(seat):
    if seat:
        x, y = patients(seat)
        return ((x[at : at + 20], y[at : at + 20]) for at in (0, 20, 40))

def no_server(seat):
    return {1: patients(1), 2: patients(2)}[seat]

def shuffled():
    x, y = patients(0)
    return DataLoader(TensorDataset(torch.tensor(x), torch.tensor(y == "ill")), batch_size=8, shuffle=True)

def unlucky():
    return DataLoader([(torch.ones(1), 1 // (3 - number)) for number in range(3)] + [None], num_workers=1)

def needs_year(year):
    return patients(year)
"""
MINE = """
import numpy as np

def by_age(x, n):
    return np.searchsorted([49, 60], x[:, 0])

def by_hospital(groups, n):
    return [np.flatnonzero(groups == name) for name in ("Basel", "Bern", "Chur")]

def at_random(labels, n, seed):
    return np.random.randint(n, size=len(labels))
"""


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    (tmp_path / "load.py").write_text(LOAD)
    (tmp_path / "mine.py").write_text(MINE)
    monkeypatch.chdir(tmp_path)
    return tmp_path


def course(source: str, scheme: str = "iid", nodes: int = 4, **data: Any) -> Config[Any]:
    tables = {"data": {"source": source, **data}, "partition": {"scheme": scheme}, "topology": {"n": nodes}}
    return from_mapping({"course": {"name": "fedavg", "rounds": 1, "evaluate": "clients"}, **tables})


def sizes(setup: Setup) -> list[int]:
    return [len(shard) for shard in setup.shards.values()]


def test_every_host_has_the_same_examples() -> None:
    setup = prepare(course("./load.py:patients"))
    assert setup.dataset.classes == ("ill", "well")
    assert setup.dataset.scaling is not None, "as in a table"
    assert sizes(setup) == [16, 16, 16]
    again = prepare(course("load.py:patients"), seat=2)
    assert torch.equal(again.shards[2].indices, setup.shards[2].indices)


def test_a_loader_that_shuffles_gives_every_host_the_same_order() -> None:
    first, second = (load_examples(DataSpec("./load.py:shuffled"), 5) for _ in range(2))
    assert torch.equal(first.x, second.x)
    assert not torch.equal(first.x, load_examples(DataSpec("./load.py:shuffled"), 6).x)


def test_each_host_has_examples_of_its_own() -> None:
    config = course("./load.py:of_hospital", "own")
    setup = prepare(config)
    assert sizes(setup) == [16, 32, 48]
    host = prepare(config, 3, ExpectedSchema.of(setup.dataset, "the course"))
    assert torch.equal(host.shards[3].dataset.x, setup.shards[3].dataset.x)
    with pytest.raises(ConfigError, match="returns None for seat 0; start this node with --without-data"):
        prepare(config, seat=0)
    with pytest.raises(ConfigError, match=r"KeyError at .*load\.py, line 20: 0; seat 0 does not train; .* return None"):
        prepare(course("./load.py:no_server", "own", 3))


def test_clients_with_data_on_disk_do_not_train_together() -> None:
    """That would copy the examples of all of them into memory."""
    for source, cohorts in (("./load.py:of_hospital", 1), ("./load.py:in_batches", 2)):
        setup, tiers = prepare(course(source, "own", 3)), Tiers()
        fits = [
            Fit(setup.model.initial, setup.model, shard, TrainSpec(batch_size=8), 0) for shard in setup.shards.values()
        ]
        assert len({tiers.cohort_of(work) for work in fits}) == cohorts


def test_a_function_is_read_again_once_its_file_changes(folder: Path) -> None:
    before = load_examples(DataSpec("./load.py:patients"), 0)
    (folder / "load.py").write_text(LOAD.replace("size=60", "size=180"))
    assert (len(before.x), len(load_examples(DataSpec("./load.py:patients"), 0).x)) == (60, 180)


@pytest.mark.parametrize(
    ("source", "words"),
    [
        ("./load.py:of_hospital", r"needs a seat, so each host has its own examples; set partition\.scheme to 'own'"),
        ("./load.py:needs_year", "needs the parameter 'year'; it can only have seed"),
        ("./load.py:absent", r"data\.source './load\.py:absent'.* no class or function 'absent'"),
        ("./gone.py:patients", r"data\.source: there is no file gone\.py"),
        ("builtins:max", "is a built-in; it must be a function written in Python"),
        ("./load.py:unlucky", r"load\.py:unlucky: "),
    ],
)
def test_mistakes(source: str, words: str) -> None:
    with pytest.raises(ConfigError, match=words) as raised:
        load_examples(DataSpec(source), 0)
    assert "\n" not in str(raised.value)


def test_a_colon_alone_does_not_make_a_function(folder: Path) -> None:
    assert not any(map(names_function, ("C:data", "C:/data/x.csv", "C:\\load", "data", "12:30.csv")))
    assert names_function("C:/data/load.py:patients") and names_function("clinic:patients")
    np.savez(folder / "clinic.npz", x=np.eye(4), y=np.arange(4) % 2)
    (folder / "clinic.npz").rename(folder / "clinic:patients")
    assert not names_function("clinic:patients"), "an existing file keeps its meaning"


def test_hosts_agree_on_a_course_with_functions_of_their_own() -> None:
    hashes = {course_hash(course(source, "own")) for source in ("./load.py:of_hospital", "clinic:rows", "./mine.csv")}
    assert len(hashes) == 1


@pytest.mark.slow
def test_a_partition_by_a_function() -> None:
    setup = prepare(course("./load.py:patients", "./mine.py:by_age"))
    x = (
        setup.dataset.x
        if setup.dataset.scaling is None
        else setup.dataset.x * torch.tensor(setup.dataset.scaling.divisors) + torch.tensor(setup.dataset.scaling.means)
    )
    assert [x[shard.indices, 0].max() < 62 for shard in setup.shards.values()] == [True, True, False]
    assert sum(sizes(setup)) == 48
    drawn = [prepare(course("digits", "./mine.py:at_random"), seat=seat).shards for seat in (None, 2)]
    assert torch.equal(drawn[0][2].indices, drawn[1][2].indices)


@pytest.mark.smoke
def test_a_partition_by_natural_ids(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    towns = ["Basel"] * 10 + ["Bern"] * 20 + ["Chur"] * 30
    rows = [f"{town},{number % 7},{number % 2}" for number, town in enumerate(towns)]
    (folder / "all.csv").write_text("\n".join(["town,age,label", *rows]))
    config = course("all.csv", "./mine.py:by_hospital", group="town")
    assert sizes(prepare(config)) == [8, 16, 24]
    (folder / "course.toml").write_text(
        '[course]\nname = "fedavg"\n[topology]\nn = 4\n[data]\nsource = "./load.py:patients"\n'
        '[partition]\nscheme = "./mine.py:by_age"\n'
    )
    assert main(["data", "show", "course.toml"]) == 0
    shown = capsys.readouterr().out
    assert "./load.py:patients (data.source), ./mine.py:by_age (partition.scheme)" in shown.replace("\n", " ")
    assert "<Dataset patients: 48 + 12 x (2,), 2 classes>" in shown


@pytest.mark.slow
def test_a_partition_of_a_graph() -> None:
    setup = prepare(course("polblogs", "./mine.py:at_random"))
    assert sum(sizes(setup)) == len(setup.dataset.train)


@pytest.mark.slow
@pytest.mark.sockets
@pytest.mark.parametrize(
    ("source", "scheme", "server", "clients"),
    [
        ("load.py:in_batches", "own", ("--without-data",), "--data.source"),
        ("digits", "mine.py:at_random", (), "--code"),
    ],
)
async def test_hosts_end_with_the_model_of_the_simulation(
    source: str, scheme: str, server: tuple[str, ...], clients: str, folder: Path
) -> None:
    source, scheme = (f"{folder}/{name}" if ":" in name else name for name in (source, scheme))
    config, address = course(source, scheme, 3), f"127.0.0.1:{free_port()}"
    (folder / "course.toml").write_text(course_text(config))
    function = source if scheme == "own" else scheme
    places = [("--course", f"{folder}/course.toml", "--listen", address, *server, "--code", function)]
    places += [("--peers", address, "--seat", str(seat), clients, function) for seat in (1, 2)]
    async with AsyncExitStack() as kept:
        nodes = [
            await kept.enter_async_context(node(folder / str(seat), *place, "--compute", "inline"))
            for seat, place in enumerate(places)
        ]
        found = [(await each.row("report"))["model_hash"] for each in nodes]
        assert [await each.end() for each in nodes] == [0, 0, 0]
    expected = model_hash((await asyncio.to_thread(simulate, prepare(config))).params)
    assert found == [expected] * 3


@pytest.mark.slow
def test_examples_in_memory() -> None:
    rng = np.random.default_rng(0)
    y = rng.integers(0, 2, 60)
    x = rng.normal(size=(60, 3)) + y[:, None]
    config = course("digits", nodes=3)
    setup = prepare(config, data=(x, y))
    assert (sizes(setup), setup.config.data.source) == ([24, 24], "in memory")
    outcome = p2pfl.simulate("digits", settings={"topology.n": 3, "course.rounds": 2}, data=(x, y))
    assert len(outcome.rounds) == 2
    own = course("digits", "own", 3)
    assert sizes(prepare(own, data={1: (x, y), 2: (x[:20], y[:20])})) == [48, 16]
    with pytest.raises(ConfigError, match=r"data has no examples for seat 2, which trains"):
        prepare(own, data={1: (x, y)})
    with pytest.raises(ConfigError, match=r"data is no dict from seats to examples; give \{1: \(x, y\)"):
        prepare(own, data=(x, y))
    with pytest.raises(ConfigError, match=r"data has 60 rows of x but 59 of y"):
        prepare(config, data=(x, y[1:]))
