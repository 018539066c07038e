"""Sites with different tables get the figures of the pooled table, as pandas computes them."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st

import p2pfl
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.config import course_text, from_mapping, load_config
from p2pfl.data.pooled import united
from p2pfl.data.schema import DataSchema
from p2pfl.errors import ConfigError
from tests.formats.courses import in_format

pytestmark = pytest.mark.slow
NET = """
import torch
from torch import nn

class Net(nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.out = nn.Embedding(52, 4), nn.Linear(5, 2)

    def forward(self, x):
        return self.out(torch.cat([self.embed(x[:, 1].long() + 2), x[:, :1]], 1))
"""


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def region(seat, rows=200):
    rng = np.random.default_rng(seat)
    lat, income = 38 - 2 * seat + rng.normal(0, 0.1, rows), rng.normal(4e4 + 1e4 * seat, 9e3, rows)
    price = 3 * income + 2e4 * lat + rng.normal(0, 1e3, rows)
    table = pd.DataFrame({"lat": lat, "Net income": income, "coast": rng.random(rows) < 0.5, "price": price})
    table["town"] = [("Rare", f"Town {seat}")[row > 2] for row in range(rows)]
    table.loc[::7, "Net income"] = np.nan
    return table


def regions(**data):
    """Three sites, of which two export their table in their own way."""
    tables = [region(seat) for seat in range(3)]
    tables[0].to_csv("0.csv", index=False)
    loud = tables[1].assign(coast=tables[1].coast.map({True: "TRUE", False: "FALSE"}))
    loud.rename(columns=lambda name: name.upper().replace(" ", "_")).to_csv("1.csv", index=False, sep=";", decimal=",")
    tables[2].iloc[:, ::-1].assign(remarks=[f"seen on day {day}" for day in range(200)]).to_csv("2.csv", index=False)
    data = {"source": "{seat}.csv", "label": "price", "task": "regression", "missing": "fill"} | data
    course = {"name": "fedavg", "server_trains": True, "rounds": 15}
    return tables, {"course": course, "topology": {"n": 3}, "partition": {"scheme": "own"}, "data": data}


def test_all_sites_use_the_figures_of_the_pooled_training_rows():
    tables, course = regions()
    shards = prepare(from_mapping(course)).shards
    pooled = pd.concat(table.iloc[shards[seat].indices.numpy()] for seat, table in enumerate(tables))
    for seat, table in enumerate(tables):
        dataset = shards[seat].dataset
        towns = [f"town=Town {each}" for each in range(3)]
        assert dataset.features == ("lat", "Net income", "coast=False", "coast=True", *towns)
        assert dataset.pooled_rows == len(pooled)
        numbers = ["lat", "Net income", "price"]
        expected = ((table[numbers] - pooled[numbers].mean()) / pooled[numbers].std(ddof=0)).fillna(0)
        np.testing.assert_allclose(torch.cat([dataset.x[:, :2], dataset.y[:, None]], 1), expected, atol=2e-5)
        assert dataset.x[:, 3].tolist() == table.coast.tolist()
        assert dataset.x[:, 4:].sum(1).tolist() == (table.town != "Rare").tolist()


def test_predictions_and_errors_have_the_units_of_the_label(capsys):
    tables, course = regions()
    Path("course.toml").write_text(course_text(from_mapping(course)))
    assert main(["simulate", "course.toml", "--run", "a"]) == 0
    new = tables[1].dropna().assign(town="Unheard of")
    new.rename(columns=str.upper).to_csv("new.csv", index=False)
    tables[1].dropna().to_csv("known.csv", index=False)
    assert main(["predict", "runs/a", "new.csv", "--to", "out.csv"]) == 0
    assert "'Unheard of'" in capsys.readouterr().err and pd.read_csv("out.csv").predicted.notna().all()
    assert main(["predict", "runs/a", "known.csv", "--to", "out.csv"]) == 0
    found = pd.read_csv("out.csv")
    rmse = np.sqrt(np.mean((found.predicted - found.price) ** 2))
    assert rmse < 0.3 * found.price.std()
    assert main(["evaluate", "runs/a", "--data", "known.csv", "--metrics", "rmse"]) == 0
    assert float(capsys.readouterr().out.split("rmse ")[-1].split()[0]) == pytest.approx(rmse, rel=1e-3)
    x = torch.tensor([[found.lat[0], found["Net income"][0], not found.coast[0], found.coast[0], 0, 0, 0]])
    assert p2pfl.load_run("runs/a")(x.float()).item() == pytest.approx(found.predicted[0], rel=1e-4)


def test_all_differences_of_a_table_are_listed_at_once():
    tables, course = regions()
    tables[1].rename(columns={"lat": "latitude"}).assign(**{"Net income": "high"}).to_csv("1.csv", index=False)
    with pytest.raises(ConfigError) as caught:
        prepare(from_mapping(course))
    missing, texts = str(caught.value).splitlines()
    assert "--column lat=latitude" in missing and "'Net income'" in texts and "'high'" in texts


def test_a_site_may_lack_all_cells_of_a_column():
    tables, course = regions()
    tables[1].assign(lat=np.nan).to_csv("1.csv", index=False)
    assert not prepare(from_mapping(course)).shards[1].dataset.x[:, 0].any()


def test_under_noise_only_public_ranges_give_a_scale():
    _, course = regions()
    course |= {"privacy": {"mode": "ldp", "epsilon": 1.0}, "topology": {"n": 3}}
    course["course"] = {"name": "fedavg", "weights": "equal", "evaluate": "none"}
    dataset = prepare(from_mapping(course)).dataset
    assert (dataset.scaling, dataset.label_scale, dataset.pooled_rows) == (None, None, 0)
    course["data"]["ranges"] = {"LAT": [30, 42], "Net income": [0, 1e5], "price": [0, 2e6]}
    dataset = prepare(from_mapping(course)).shards[2].dataset
    assert dataset.scaling.means[:2] == (36, 5e4) and dataset.scaling.divisors[:2] == (3, 2.5e4)
    assert dataset.label_scale == (1e6, 5e5) and not dataset.x[::7, 1].any()


def test_a_course_that_a_release_has_stored_prepares_as_it_did(tmp_path):
    _, course = regions()
    stored = in_format(2, from_mapping(course))
    del stored["data"]["prepare"]
    (tmp_path / "course.json").write_text(json.dumps(stored))
    dataset = prepare(load_config("course.json")).dataset
    assert (dataset.pooled_rows, dataset.label_scale) == (0, None) and dataset.scaling.means[0] == pytest.approx(
        38, 0.01
    )


@pytest.mark.smoke
@pytest.mark.parametrize("scheme", ["iid", "own"])
@pytest.mark.parametrize("standardise", ["auto", True])
def test_ids_for_an_embedding_are_not_scaled(tmp_path, scheme, standardise):
    (tmp_path / "net.py").write_text(NET)
    ids = torch.arange(200) % 50
    rows = {"x": torch.stack([100.0 + ids % 7, ids.float()], 1), "y": ids % 2, "feature_names": ["size", "id"]}
    course = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "model": {"name": "./net.py:Net"}}
    course |= {"partition": {"scheme": scheme}, "data": {"standardise": standardise}}
    x = prepare(from_mapping(course), data={1: rows, 2: rows} if scheme == "own" else rows).dataset.x
    assert x[:, 1].tolist() == ids.tolist() and x[:, 0].abs().max() < 2


def test_images_of_all_sites_share_the_scale_of_each_channel():
    sites = {seat: (torch.rand(40, 2, 4, 4) + 5 * seat, torch.arange(40) % 2) for seat in (1, 2)}
    course = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "partition": {"scheme": "own"}}
    shards = prepare(from_mapping(course | {"data": {"standardise": True}}), data=sites).shards
    x = torch.cat([shard.dataset.x[shard.indices] for shard in shards.values()])
    assert x.mean((0, 2, 3)).abs().max() < 1e-5 and shards[1].dataset.x.max() < 0 < shards[2].dataset.x.min()


@given(st.floats(-1e6, 1e6), st.floats(1e-3, 1), st.lists(st.integers(15, 60), min_size=2, max_size=4))
def test_pooled_figures_are_those_of_all_rows_however_they_are_cut(mean, spread, sizes):
    rng = np.random.default_rng(sizes)
    parts = [rng.normal(mean, spread * (1 + abs(mean)), (size, 1)).astype(np.float32) for size in sizes]
    course = {"course": {"name": "fedavg"}, "topology": {"n": len(sizes) + 1}, "partition": {"scheme": "own"}}
    data = {seat: (x, np.arange(len(x)) % 2) for seat, x in enumerate(parts, 1)}
    setup = prepare(from_mapping(course | {"data": {"standardise": True}}), data=data)
    rows = np.concatenate([parts[seat - 1][shard.indices] for seat, shard in setup.shards.items()]).astype(float)
    scaling = setup.dataset.scaling
    assert (*scaling.means, *scaling.divisors) == pytest.approx((rows.mean(), rows.std()), rel=1e-6)


@pytest.mark.parametrize(
    ("sites", "classes"),
    [
        ([("b", "c"), ("A", "B")], ("A", "b", "c")),
        ([("a", "(withheld 1)"), ("a", "z")], ("a", "z")),
        ([("a", "(withheld 1)", "z"), ("a", "z")], ("a", "(withheld 1)", "z")),
        ([("10", "9"), ("9",)], ("10", "9")),
    ],
)
def test_classes_of_all_sites_are_united(sites, classes):
    kinds = [DataSchema(classes=each, shape=(1,)) for each in sites]
    assert united(kinds[0], kinds).classes == classes


def test_a_site_hears_of_classes_that_only_others_have():
    labels = {1: ["ill", "well"] * 20, 2: ["ILL", "healthy"] * 20}
    course = {"course": {"name": "fedavg"}, "topology": {"n": 3}, "partition": {"scheme": "own"}}
    data = {seat: pd.DataFrame({"age": range(40), "label": each}) for seat, each in labels.items()}
    dataset = prepare(from_mapping(course), data=data).dataset
    assert dataset.classes == ("healthy", "ill", "well") and any("'healthy'" in note for note in dataset.notes)
