"""Sites with their own ratings share the items that they may name, and keep their users and all other items."""

import asyncio
import csv
import io
import json
from contextlib import AsyncExitStack
from dataclasses import replace
from pathlib import Path

import numpy as np
import polars as pl
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.hosting.course_text import draft_of, read_course
from p2pfl.course.hosting.grown_model import follow_growth
from p2pfl.course.hosting.joining.pooled_statistics import OfferData
from p2pfl.course.model_inputs import stored_ids
from p2pfl.course.trained_models.data_description import inputs_of
from p2pfl.course.trained_models.run_setup import simulated_again
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError
from p2pfl.learn.models.builtin import MatrixFactorization
from p2pfl.wire.codec import decode, encode
from tests.course.hosting.joining.test_pooled_statistics import enrol
from tests.course.hosting.kit import Sites, played

pytestmark = pytest.mark.slow
QUALITY = np.random.default_rng(0).normal(size=12)
FILMS = tuple(f"film{item:02}" for item in range(1, 11))  # those of the seats 1 to 3


def lines(seat):
    """Each catalogue begins one film later. A site has more users than the one before, and a film that is rare."""
    users = [f"zebra{seat}-{user}" for user in range(8 + 3 * seat)]
    rated = [f"{user},film{item:02},{3 + QUALITY[item]:.2f}" for user in users for item in range(seat, seat + 8)]
    return [*rated, *(f"{user},okapi{seat},1" for user in users[:5])]


def write(path, rows):
    path.write_text("\n".join(["user,item,rating", *rows]))
    return str(path)


def ratings(folder, **tables):
    """A course in which no setting keeps the users private, and the file of each seat."""
    files = {seat: write(folder / f"{seat}.csv", lines(seat)) for seat in (1, 2, 3)}
    usual = {
        "course": {"name": "fedavg", "rounds": 2},
        "topology": {"n": 4},
        "data": {"source": f"{folder}/{{seat}}.csv"},
        "partition": {"scheme": "own"},
        "model": {"name": "matrix-factorization", "parameters": {"rank": 1}},
        "train": {"batch_size": 500, "lr": 0.3},
    }
    return from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables}), files


def named(dataset, rows):
    users, items = (dataset.ids[kind].names for kind in ("user", "item"))
    return {(users[user], items[item]) for user, item in dataset.x[rows].tolist()}


class Biases(nn.Module):
    def __init__(self, sizes):
        super().__init__()
        self.of_users, self.of_items = nn.Embedding(sizes[0], 1), nn.Embedding(sizes[1], 1)

    def forward(self, pairs):
        return (self.of_users(pairs[:, 0]) + self.of_items(pairs[:, 1]))[:, 0]


@pytest.mark.parametrize("course", [{}, {"coordinator": "elect"}], ids=["server", "elected"])
def test_an_item_has_one_vector_and_a_site_keeps_its_users_and_rare_items(tmp_path, course):
    config, _ = ratings(tmp_path, course={"rounds": 4, **course}, train={"epochs": 12})
    outcome = p2pfl.simulate(config)
    modules = {seat: outcome.module(seat) for seat in (1, 2, 3)}
    assert outcome.rounds[-1].metrics["client_rmse"] < 0.4
    for seat, module in modules.items():
        assert list(module.ids["item"]) == [*FILMS, f"okapi{seat}"]
        assert len(module.user.weight) == len(module.ids["user"]) == 8 + 3 * seat
        assert torch.equal(module.item.weight, modules[1].item.weight)
    assert not torch.equal(modules[1].own_item.weight, modules[2].own_item.weight)


def test_two_tables_of_items_learn_like_one():
    split, whole = MatrixFactorization(3.0, (2, 5), shared_items=3), MatrixFactorization(3.0, (2, 5))
    whole.user.load_state_dict(split.user.state_dict())
    whole.item.load_state_dict({"weight": torch.cat([split.item.weight, split.own_item.weight])})
    for module in (split, whole):
        module(torch.tensor([[0, 0], [1, 2], [1, 4]])).square().mean().backward()
    torch.testing.assert_close(torch.cat([split.item.weight.grad, split.own_item.weight.grad]), whole.item.weight.grad)


@pytest.mark.parametrize(
    ("tables", "shared"),
    [
        ({}, FILMS),
        ({"data": {"prepare": "alone"}}, FILMS[:8]),
        ({"course": {"name": "fedper", "private": ["item.*"]}}, ()),
    ],
    ids=["together", "alone", "private items"],
)
async def test_hosts_train_as_the_simulation_and_no_message_has_a_private_id(tmp_path, tables, shared):
    config, files = ratings(tmp_path, **tables)
    sites, heard = Sites(tmp_path, config), bytearray()
    sites.network.watch = lambda link, packet: heard.extend(b"".join([packet.head, *packet.buffers]))
    models, outcome = await played(sites, files), await asyncio.to_thread(p2pfl.simulate, config)
    assert b"zebra" not in heard and b"okapi" not in heard
    assert tuple(film for film in FILMS if film.encode() in heard) == shared
    for seat in files:
        torch.testing.assert_close(models[seat], outcome.own[seat])
        assert outcome.module(seat).user.weight[0].detach().numpy().tobytes() not in heard


async def test_a_site_names_only_what_its_own_policy_allows(tmp_path):
    config, files = ratings(tmp_path)
    sources = {"a": (files[1], {"seat": 1, "values": ("item=okapi1",)}), "b": (files[2], {"seat": 2})}
    async with AsyncExitStack() as stack:
        hosts = await enrol(
            stack, Sites(tmp_path, config), hub="", **sources, c=(files[3], {"seat": 3, "min_rows": 20})
        )
    items = hosts["c"].setup.dataset.ids["item"]
    assert (items.shared, items.private) == ((*FILMS[:9], "okapi1"), ("film10", "okapi3"))


async def test_a_restart_keeps_rows_vectors_and_test_rows_and_a_latecomer_takes_the_agreed_items(tmp_path):
    config, files = ratings(tmp_path, course={"min_clients": 1})
    sites = Sites(tmp_path, config)

    async def start(stack):
        host = (await enrol(stack, sites, hub="", a=(files[1], {"seat": 1})))["a"]
        host.kept.folder.inputs(inputs_of(host.setup))
        await follow_growth(host.kept.journal, host.setup, 1)
        return host.setup, host.kept.journal

    async with AsyncExitStack() as stack:
        before, journal = await start(stack)
        await journal.keep("state", {"params": before.model.initial, "local.kept": before.model.initial[17:]})
    write(Path(files[1]), ["aaa,aardvark,2", *sorted(lines(1)[8:], reverse=True)])
    async with AsyncExitStack() as stack:
        now, journal = await start(stack)
        state = journal.kept("state")
        late = await sites.enrol(await stack.enter_async_context(sites.node("late")), files[3], seat=3)
    assert now.dataset.ids["user"].names == (*before.dataset.ids["user"].names, "aaa")
    assert now.dataset.ids["item"].names == (*FILMS[:8], "okapi1", "aardvark")
    assert not named(now.dataset, now.dataset.test_indices) & named(before.dataset, before.dataset.train_indices)
    old, new = before.model.layout.views(before.model.initial), now.model.layout.views(state["params"])
    assert all(torch.equal(then, grown[: len(then)]) for then, grown in zip(old[1:], new[1:], strict=True))
    assert torch.equal(state["local.kept"], state["params"][17:])  # after the mean and 8 shared items
    assert late.setup.dataset.ids["item"].private == ("film09", "film10", "okapi3")


@pytest.mark.smoke
@pytest.mark.parametrize("trains", [True, False])
async def test_the_first_host_has_a_model_of_its_own_if_it_trains(tmp_path, trains):
    config, _ = ratings(tmp_path, course={"coordinator": "peers" if trains else "fixed"}, data={"prepare": "alone"})
    write(tmp_path / "0.csv", lines(1))
    sites = Sites(tmp_path, config)
    async with sites.node("hub") as node:
        host = await sites.enrol(node)
        folder, setup = host.kept.folder, host.setup.at(0)
        folder.inputs(inputs_of(host.setup))
        folder.model(setup.layout, setup.model.initial.numpy())
    if trains:
        assert len(p2pfl.load_run(folder.path).user.weight) == 11
    else:
        with pytest.raises(ConfigError, match="trained only in part"):
            p2pfl.load_run(folder.path)


@pytest.mark.parametrize("source", ["1.csv", "films"])
def test_init_proposes_a_model_for_ratings(tmp_path, monkeypatch, source):
    monkeypatch.chdir(tmp_path)
    Path("films").mkdir()
    write(Path("films/ratings.csv" if source == "films" else source), lines(3))
    with pytest.raises(ConfigError, match="set it to 'matrix-factorization'"):
        prepare(from_mapping({"course": {"name": "fedavg"}, "topology": {"n": 3}, "data": {"source": source}}))
    assert main(["init", "--peers", "--data", source]) == 0
    config = p2pfl.load_config("course.toml")
    assert (config.model.name, config.course.private) == ("matrix-factorization", ("user.*",))


def test_new_users_of_an_endless_course_wait_for_a_restart(tmp_path):
    config, files = ratings(tmp_path)
    setup = prepare(config)
    write(Path(files[2]), ["aaa,film02,2", *reversed(lines(2))])
    found = setup.reread(config, 2).dataset
    assert found.ids == setup.at(2).dataset.ids and "'aaa' are left out" in found.notes[-1]
    used = named(found, torch.cat([found.train_indices, found.test_indices]))
    assert used == {tuple(line.split(",")[:2]) for line in lines(2)}


def test_a_large_catalogue_fits_into_a_message_and_a_wrong_one_is_refused():
    names = tuple(f"film{item}" for item in range(50_000))
    kind = DataSchema(shape=(2,), sizes=(1, len(names))).with_items(names)
    assert len((body := encode(OfferData(kind))).json) < 1000
    assert decode(OfferData, body.content).kind.items == names
    for wrong in (replace(kind, item_list="[1]"), kind.with_items(["a", "a"]), replace(kind, sizes=(1, 2))):
        with pytest.raises(ConfigError, match="names of items"):
            wrong.check()


def test_only_new_runs_get_private_users_by_default(tmp_path):
    course = ratings(tmp_path)[0].course
    assert (course.name, course.private, course.evaluate) == ("fedper", ("user.*",), "clients")
    assert ratings(tmp_path, privacy={"mode": "ldp", "epsilon": 1.0})[0].course.evaluate == "none"
    former = ratings(tmp_path, data={"reading": ["ids-by-place"]})[0]
    assert former.course.name == "fedavg" and not prepare(former).dataset.ids
    assert read_course(draft_of(former, "hub", "run"), ()).course.name == "fedavg"


def test_a_course_that_cannot_keep_users_is_told_which_tensors_have_them(tmp_path):
    with pytest.raises(ConfigError, match=r'course\.private = \["user\.weight"\]'):
        prepare(ratings(tmp_path, course={"name": "fedprox"})[0])
    with pytest.raises(ConfigError, match=r"own items; list them in data\.categories"):
        prepare(ratings(tmp_path, nodes={"2": {"model": {"parameters": {"rank": 1, "ridge": 0.0}}}})[0])
    own = {"name": f"{__name__}:Biases", "parameters": {}}
    with pytest.raises(ConfigError, match=r'course\.private = \["of_users\.weight"\]'):
        prepare(ratings(tmp_path, model=own)[0])
    setup = prepare(ratings(tmp_path, model=own, course={"name": "fedper", "private": ["of_users.weight"]})[0]).at(3)
    assert setup.dataset.sizes == (17, 10) and "'okapi3' are left out" in setup.dataset.notes[0]


@pytest.mark.smoke
def test_predictions_and_exports_use_the_ids_of_the_run(tmp_path, capsys):
    config, files = ratings(tmp_path)
    (course := tmp_path / "course.json").write_text(json.dumps(to_mapping(config)))
    assert main(["simulate", str(course), "--runs", str(tmp_path), "--run", "run"]) == 0
    run, report = tmp_path / "run", json.loads((tmp_path / "run" / "report.json").read_text())
    capsys.readouterr()
    assert main(["evaluate", str(run), "--json"]) == 0
    found = json.loads(capsys.readouterr().out)["metrics"]
    assert found["rmse"] == pytest.approx(report["verdict"]["quality"]["metrics"]["rmse"], rel=1e-4)
    assert report["verdict"]["repeated_share"] == 0  # users of different sites have the same numbers and ratings
    assert found["loss"] == pytest.approx(report["metrics"]["client_loss"], rel=1e-4)
    write(Path(files[1]), ["aaa,film01,2", *lines(1)[::-1]])
    assert simulated_again(run, config).at(1).dataset.ids == stored_ids(run, "1")
    for file in files.values():
        Path(file).unlink()
    asked = write(tmp_path / "asked.csv", ["nobody,film03,1", "zebra3-16,okapi3,1", "zebra1-0,okapi3,1"])
    assert main(["predict", str(run), asked]) == 0
    out, notes = capsys.readouterr()
    predicted = [row["predicted"] for row in csv.DictReader(io.StringIO(out))]
    module = p2pfl.load_run(run, seat=3)
    expected = module(torch.tensor([[module.ids["user"]["zebra3-16"], 10]])).item()
    assert (predicted[0], float(predicted[1]), predicted[2]) == ("", pytest.approx(expected), "")
    assert "'nobody'" in notes and "no site knows both" in notes
    np.testing.assert_allclose(module(pl.read_csv(asked)).detach(), [np.nan, expected, np.nan], rtol=1e-6)
    assert main(["export", str(run), "--seat", "3", "--format", "torch"]) == 0
    ids = json.loads(next(run.rglob("columns.json")).read_text())["ids"]
    x = torch.tensor([[ids["user"].index("zebra3-16"), ids["item"].index("okapi3")]] * 2)
    assert torch.export.load(next(run.rglob("model.pt2"))).module()(x)[0].item() == pytest.approx(expected)
