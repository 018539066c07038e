"""Whole graphs from TU folders, from objects of PyG and from SMILES, and their batches."""

from dataclasses import replace
from itertools import pairwise

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.data.arrays.streams import Given
from p2pfl.data.dealing import deal
from p2pfl.data.expected_schema import ExpectedSchema, kind_of
from p2pfl.data.graphs.molecules import parse_smiles
from p2pfl.data.partition import partition
from p2pfl.data.sources import load_dataset
from p2pfl.data.specs import DataSpec, PartitionSpec
from p2pfl.errors import ConfigError
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.train import fit
from tests.data.graphs.whole import molecules, tu_folder
from tests.pyg import pyg

pytestmark = pytest.mark.slow

ROWS = torch.tensor([7, 0, 3, 3, 11])


def given(value, **settings):
    return load_dataset(DataSpec(**settings), 0, Given(value, "data"))


def smiles(source, **settings):
    return load_dataset(DataSpec(source, **{"smiles": "smiles", "label": "acid", **settings}))


@pytest.fixture
def objects(tmp_path):
    tu_folder(tmp_path)
    return pyg("datasets").TUDataset(str(tmp_path), "PATHS")


@pytest.mark.parametrize("form", ["folder", "data set", "list", "loader", "two lists"])
def test_a_batch_is_that_of_pyg(tmp_path, objects, form):
    values = {
        "data set": objects,
        "list": list(objects),
        "loader": pyg("loader").DataLoader(objects, 4, shuffle=True),
        "two lists": (list(objects[:9]), list(objects[9:])),
    }
    dataset = load_dataset(DataSpec(str(tmp_path / "PATHS"))) if form == "folder" else given(values[form])
    found, expected = dataset.train.batch(ROWS), pyg("data").Batch.from_data_list([objects[row] for row in ROWS])
    assert set(found.inputs) == {"x", "edge_index", "edge_attr", "batch"} and torch.equal(found.targets, expected.y)
    assert all(torch.equal(values, expected[name]) for name, values in found.inputs.items())
    assert form != "two lists" or dataset.test_indices.tolist() == [9, 10, 11]


class OfData(nn.Module):
    def __init__(self, input_shape, outputs):
        super().__init__()
        self.conv = pyg("nn").GINEConv(nn.Linear(input_shape[-1], outputs), edge_dim=2)

    def forward(self, data):
        return pyg("nn").global_add_pool(self.conv(data.x, data.edge_index, data.edge_attr), data.batch)


def test_a_step_of_a_model_that_takes_one_object_is_that_of_plain_torch(objects):
    dataset = given(objects)
    model = build_model(ModelSpec(f"{__name__}:OfData"), dataset, 0)
    found = fit(model.initial, model, dataset.train, TrainSpec(lr=0.1, batch_size=100), 0).params
    batch = pyg("data").Batch.from_data_list([objects[row] for row in dataset.train_indices])
    with model.using(model.initial.clone(), training=True) as weights:
        slopes = torch.autograd.grad(nn.functional.cross_entropy(model.module(batch), batch.y), weights)
        expected = [weight - 0.1 * slope for weight, slope in zip(weights, slopes, strict=True)]
    weights = [*model.layout.views(found)][: len(expected)]  # its buffers follow
    assert all(map(torch.allclose, weights, expected, strict=True))


def test_a_field_of_the_user_must_be_taken_or_dropped(objects):
    with pytest.raises(ConfigError, match=r"edge_attr.*data\.drop"):
        build_model(ModelSpec("gin"), given(objects), 0)
    build_model(ModelSpec("gin"), given(objects, drop=("edge_attr",)), 0)


@pytest.mark.parametrize(
    ("change", "named"),
    [
        ({"y": None}, "no tensor y"),
        ({"y": torch.tensor([0, 1])}, "graph 5"),
        ({"x": torch.ones(9, 4)}, "graph 5"),
        ({"x": torch.full((9, 3), torch.nan)}, "finite"),
        ({"edge_index": torch.tensor([[0], [99]])}, "edge_index"),
        ({"edge_label_index": torch.tensor([[0], [1]])}, "data.drop"),
    ],
)
def test_a_bad_object_is_named(objects, change, named):
    graphs = list(objects)
    for name, value in change.items():
        setattr(graphs[5], name, value)
    with pytest.raises(ConfigError, match=named):
        given(graphs)


def test_objects_may_have_several_labels_with_gaps(objects):
    graphs, y = list(objects), torch.tensor([[1.0, torch.nan], [0.0, 1.0], [torch.nan, torch.nan]]).repeat(4, 1)
    for graph, labels in zip(graphs, y.split(1), strict=True):
        graph.y = labels
    dataset = given(graphs, drop=("edge_attr",))
    model = build_model(ModelSpec("gin"), dataset, 0)
    torch.testing.assert_close(dataset.y, y, equal_nan=True)
    assert fit(model.initial, model, dataset.train, TrainSpec(batch_size=1), 0).params.isfinite().all()


def test_nodes_without_features_get_their_degree(tmp_path):
    (tu_folder(tmp_path) / "PATHS_node_labels.txt").unlink()
    inputs = load_dataset(DataSpec(str(tmp_path))).train.batch(ROWS).inputs
    assert torch.equal(inputs["x"].argmax(1), inputs["edge_index"][1].bincount())


@pytest.mark.parametrize(
    ("name", "text"),
    [("A", "1, 40\n"), ("A", "1, 999\n"), ("A", "one, two\n"), ("graph_indicator", ""), ("graph_indicator", "2\n1\n"),
     ("graph_labels", "1\n"), ("node_labels", "0\n")],
)  # fmt: skip
def test_a_bad_file_of_a_tu_folder_is_named(tmp_path, name, text):
    (tu_folder(tmp_path) / f"PATHS_{name}.txt").write_text(text)
    with pytest.raises(ConfigError, match=f"PATHS_{name}"):
        load_dataset(DataSpec(str(tmp_path)))


def test_molecules_have_the_atoms_and_bonds_that_pyg_finds():
    texts = ["CC(=O)Oc1ccccc1C(=O)O", "C", "[Na+].[Cl-]", "C#N", "[Pt]"]
    store = parse_smiles(texts).graphs
    for row, text in enumerate(texts):
        expected, own = pyg("utils").from_smiles(text), torch.tensor([row])
        x, edges = store.tensors["x"].joined(own), store.tensors["edge_index"].joined(own)
        assert sorted(edges.tolist()) == sorted(expected.edge_index.T.tolist())
        alike = (x[:, None] == x).all(2)  # PyG has the same properties, and chirality and radicals
        assert torch.equal(alike, (expected.x[:, None] == expected.x).all(2))
    assert store.fields == parse_smiles(["C"]).graphs.fields, "features do not depend on the data"


@pytest.mark.parametrize("text", ["C1CC", "", "C(C)(C)(C)(C)C", "Cé"])
def test_unreadable_molecules_follow_data_missing(tmp_path, capfd, text):
    source = molecules(tmp_path / "a.csv", 20, f"bad,{text},1,10,1\nunknown,CC,,10,1\nlast,c1ccccc1,1,10,1\n")
    with pytest.raises(ConfigError, match="line 22, column 'smiles'"):
        smiles(source)
    dataset = smiles(source, missing="drop")
    assert len(dataset.y) == dataset.record.rows_used == 21 and not capfd.readouterr().err
    assert [each.count for each in dataset.record.changes if each.kind == "rows_dropped"] == [1, 1]
    assert len(dataset.train.batch(torch.tensor([20])).inputs["x"]) == 6


def test_a_model_without_edges_is_refused(tmp_path):
    with pytest.raises(ConfigError, match=r"model\.name.*gin"):
        build_model(ModelSpec("mlp"), smiles(molecules(tmp_path / "a.csv")), 0)


def test_smiles_need_a_table():
    with pytest.raises(ConfigError, match=r"data\.smiles"):
        smiles("digits")


def test_a_host_without_data_builds_the_same_model(tmp_path):
    dataset = smiles(molecules(tmp_path / "a.csv"))
    own, other = (
        build_model(ModelSpec("gin"), each, 0) for each in (dataset, ExpectedSchema(kind_of(dataset), "").blank())
    )
    assert torch.equal(own.initial, other.initial) and own.least == other.least


def test_gin_trains_on_a_batch_that_is_one_atom(tmp_path):
    dataset = smiles(molecules(tmp_path / "a.csv", 20, "methane,C,0,10,0\n"))
    model = build_model(ModelSpec("gin"), dataset, 0)
    found = fit(model.initial, model, replace(dataset.train, indices=torch.tensor([20])), TrainSpec(), 0)
    assert found.params.isfinite().all() and not torch.equal(found.params, model.initial)


def test_scaffold_cuts_the_molecules_sorted_by_their_rings(tmp_path):
    source = molecules(tmp_path / "a.csv", 100)
    dataset = smiles(source)
    rings = [line.split(",")[1][1:].lstrip("C") for line in (tmp_path / "a.csv").read_text().splitlines()[1:]]
    counts = {ring: sum(rings[row] == ring for row in dataset.train_indices) for ring in rings}
    shards = partition(dataset, PartitionSpec("scaffold"), 4, 0)
    parts = [[counts[rings[row]] for row in each.indices] for each in shards]
    assert [len(part) for part in parts] == [20] * 4 and len(set(counts.values())) == 5
    assert all(min(first) >= max(second) for first, second in pairwise(parts))


def test_dirichlet_skews_groups_and_spreads_those_of_one_example(tmp_path):
    spec = PartitionSpec("dirichlet", alpha=0.01, by="group", min_examples=0)
    dataset = smiles(molecules(tmp_path / "a.csv", 100), label="size", task="regression")
    held = np.stack([dataset.scaffolds[each.indices].bincount(minlength=5) for each in partition(dataset, spec, 3, 0)])
    assert held.sum() == 80 and held.max(0).sum() > 72
    assert all(250 < len(part) < 420 for part in deal(np.arange(1000), spec, 3, 0))


@pytest.mark.parametrize("settings", [{"scheme": "scaffold"}, {"scheme": "dirichlet", "by": "group"}, {"by": "group"}])
def test_a_partition_without_its_ids_is_refused(settings):
    with pytest.raises(ConfigError, match=r"partition\.(by|scheme)"):
        partition(load_dataset(DataSpec(subsample=0.1)), PartitionSpec(**settings), 3, 0)
