"""A module of the user gets the edges of a graph as they are given, and the splits of links are respected."""

import csv
import io
from dataclasses import replace

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl import load_run
from p2pfl.cli.main import main
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import course_text
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.errors import ConfigError
from tests.data.graphs.kit import graph_course
from tests.pyg import pyg

pytestmark = pytest.mark.slow

RNG = np.random.default_rng(0)
ENDS = np.c_[RNG.integers(30, size=(2, 150)), [[3, 4, 4], [3, 5, 5]]]  # with a loop, and an edge that is repeated
EDGES = {"edge_index": ENDS, "edge_weight": np.arange(153.0), "edge_type": np.arange(153) % 3}  # weights are numbers
X = np.c_[np.arange(30), RNG.normal(size=30)].astype("f")  # the first feature is the node's number
GRAPH = {"x": X, "y": np.arange(30) % 2, **EDGES}


class Weighted(nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.head = nn.Linear(2, outputs)

    def forward(self, x, edge_index, edge_weight=None, edge_type=None, edge_label_index=None):
        weights = 1 if edge_weight is None else edge_weight[:, None] / 100
        rows = self.head(x.index_add(0, edge_index[1], x[edge_index[0]] * weights) / 100)
        return rows if edge_label_index is None else rows[edge_label_index].sum(0)


class OfData(Weighted):
    def __init__(self, outputs):
        super().__init__(outputs)
        self.layer = pyg("nn").SimpleConv()  # shows that the module takes a graph

    def forward(self, data):
        return super().forward(**data.to_dict())


class Unweighted(Weighted):
    def forward(self, x, edge_index):
        return super().forward(x, edge_index)


def course(model="Weighted", **tables):
    return graph_course(model={"name": f"{__name__}:{model}"}, **tables)


def tensors(arrays):
    return {name: torch.as_tensor(each) for name, each in arrays.items()}


def undirected():
    return pyg("utils").to_undirected(torch.tensor(ENDS[:, ENDS[0] != ENDS[1]]))


def inputs_of(shard, seed=None):
    return shard.batch(shard.indices, seed).inputs


def numbers_of_edges(inputs):
    """The place of each edge in the source, after a check of its ends and its type."""
    numbers = inputs["edge_weight"].long().numpy()
    assert np.array_equal(inputs["x"][:, 0][inputs["edge_index"]], ENDS[:, numbers])
    assert np.array_equal(inputs["edge_type"], numbers % 3)
    return numbers.tolist()


@pytest.mark.parametrize("model", ["Weighted", "OfData"])
def test_the_whole_graph_and_each_part_have_the_given_edges(model):
    given = pyg("data").Data(**tensors(GRAPH)) if model == "OfData" else GRAPH
    setup = prepare(config := course(model), data=given)
    assert numbers_of_edges(inputs_of(setup.dataset.test)) == list(range(153))
    for shard in setup.shards.values():
        within = np.isin(ENDS, shard.dataset.store.border.ids).all(0)
        assert numbers_of_edges(inputs_of(shard)) == np.flatnonzero(within).tolist()
    assert not any("edge_" in note for note in data_notes(setup))
    like = ExpectedSchema.of(setup.dataset, "the hub")
    assert prepare(config, 0, like, blank=True).model.initial.equal(setup.model.initial)
    with pytest.raises(ConfigError, match="edge_weight"):
        prepare(config, 1, like, data={name: GRAPH[name] for name in ("x", "y", "edge_index")})


def test_drawn_and_dropped_edges_keep_their_values():
    setup = prepare(course(partition={"overlap": 0.9, "drop_edges": 0.9}, train={"neighbours": [2]}), data=GRAPH)
    for shard in setup.shards.values():
        store, known = shard.dataset.store, numbers_of_edges(inputs_of(shard))
        assert set(numbers_of_edges(inputs_of(shard, seed=1))) < set(known)
        assert len(known) < np.isin(ENDS, store.border.ids).all(0).sum()


def test_sites_name_their_given_edges_by_common_ids():
    def site(own):
        return GRAPH | {"x": X[own], "y": GRAPH["y"][own], "common_ids": np.arange(30)[own]}

    config, sites = course(partition={"scheme": "own"}, topology={"n": 3}), {1: site(np.s_[:9:-1]), 2: site(np.s_[:10])}
    found = numbers_of_edges(inputs_of(prepare(config, data=sites).shards[1]))
    assert found == np.flatnonzero((ENDS > 9).all(0)).tolist()
    del sites[2]["edge_weight"]
    with pytest.raises(ConfigError, match="seat 2"):
        prepare(config, data=sites)


def test_a_list_of_edges_and_earlier_runs_stay_undirected():
    listed = prepare(course(), data={"x": X, "y": GRAPH["y"], "edges": ENDS})
    former = prepare(course(data={"reading": ["ids-by-place"]}), data=GRAPH)
    for setup in (listed, former, prepare(graph_course(), data=GRAPH)):
        inputs = inputs_of(setup.dataset.test)
        assert inputs.keys() == {"x", "edge_index"}
        assert inputs["edge_index"].equal(undirected())


@pytest.mark.parametrize("model", ["gcn", "logistic"])
def test_one_note_names_what_a_built_in_model_changes(model):
    config = graph_course(model={"name": model})
    (note,) = (each for each in data_notes(prepare(config, data=GRAPH)) if "direction" in each)
    assert all(word in note for word in ("loops", "repeated", "edge_weight", "edge_type"))
    plain = {"x": X, "y": GRAPH["y"], "edge_index": undirected()}
    assert not any("edge_index" in each for each in data_notes(prepare(config, data=plain)))


def test_values_that_a_module_does_not_take_or_that_do_not_fit_are_named():
    assert any("edge_type and edge_weight" in each for each in data_notes(prepare(course("Unweighted"), data=GRAPH)))
    with pytest.raises(ConfigError, match=r"edge_weight.*data\.drop"):
        prepare(course(), data=GRAPH | {"edge_weight": np.ones(5)})
    with pytest.raises(ConfigError, match=r"fedsage.*data\.drop"):
        prepare(course(course={"name": "fedsage", "rounds": 99}), data=GRAPH).check()


def test_predictions_use_the_given_edges(tmp_path, capsys):
    np.savez(graph := tmp_path / "graph.npz", **GRAPH)
    (tmp_path / "course.toml").write_text(course_text(course(data={"source": str(graph)})))
    code = ("--code", f"{__name__}:Weighted")
    assert main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path), "--run", "run", *code]) == 0
    capsys.readouterr()
    assert main(["predict", str(tmp_path / "run"), str(graph), *code]) == 0
    found = [float(row["probability 1"]) for row in csv.DictReader(io.StringIO(capsys.readouterr().out))]
    outputs = load_run(tmp_path / "run")(torch.tensor(X), torch.tensor(ENDS), torch.arange(153.0))
    assert found == pytest.approx(outputs.softmax(1)[:, 1].tolist(), abs=1e-5)


@pytest.mark.parametrize("model", ["gcn", "logistic"])
def test_predictions_name_nodes_by_their_common_ids(tmp_path, capsys, model):
    ids = 100 - np.arange(30)
    np.savez(graph := tmp_path / "graph.npz", **GRAPH)
    np.savez(site := tmp_path / "site.npz", **GRAPH | {"edge_index": ids[ENDS], "common_ids": ids})
    (tmp_path / "course.toml").write_text(course_text(graph_course(data={"source": str(graph)}, model={"name": model})))
    assert main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path), "--run", "run"]) == 0
    capsys.readouterr()
    tables = []
    for source in (graph, site):
        assert main(["predict", str(tmp_path / "run"), str(source)]) == 0
        tables.append(list(csv.DictReader(io.StringIO(capsys.readouterr().out))))
    assert tables[1] == [row | {"node": str(node)} for row, node in zip(tables[0], ids, strict=True)]


# -- links -------------------------------------------------------------------------------------------------------------


def as_list(pairs):
    return sorted(map(tuple, torch.as_tensor(pairs).T.tolist()))


def test_the_masks_of_edges_choose_examples_and_messages():
    parts = np.arange(153) % 5
    masks = {"train_edge_mask": parts < 3, "valid_edge_mask": parts == 3, "test_edge_mask": parts == 4}
    setup = prepare(course(data={"task": "links"}), data=pyg("data").Data(**tensors({"x": X} | EDGES | masks)))
    inputs = inputs_of(setup.dataset.test)
    assert np.array_equal(inputs["edge_label_index"], ENDS[:, parts == 4])
    assert numbers_of_edges(inputs) == np.flatnonzero(parts < 3).tolist()
    for shard in setup.shards.values():
        assert numbers_of_edges(inputs_of(shard)) == sorted(shard.indices.tolist())
    with pytest.raises(ConfigError, match="test_edge_mask"):
        prepare(course(data={"task": "links"}), data={"x": X, "edge_index": ENDS, "train_edge_mask": parts < 3})


def test_links_of_one_kind_keep_their_direction_and_held_out_ones_carry_no_messages():
    setup = prepare(course(data={"task": "links", "negatives": 1}), data={"x": X, "edge_index": ENDS})
    test = setup.dataset.test
    held = as_list(inputs_of(test)["edge_label_index"][:, test.labels > 0])
    assert held and set(held) <= set(as_list(ENDS))
    others = [edge for edge in as_list(ENDS) if edge not in held and edge[::-1] not in held]
    assert as_list(inputs_of(test)["edge_index"]) == others


def link_split(**options):
    pyg("seed").seed_everything(0)
    split = pyg("transforms").RandomLinkSplit(is_undirected=True, **options)
    return split(pyg("data").Data(torch.tensor(X), undirected()))


@pytest.mark.parametrize(
    ("options", "negatives"), [({}, 0), ({"disjoint_train_ratio": 0.5}, 0), ({"add_negative_train_samples": False}, 2)]
)
def test_the_parts_of_a_random_link_split_are_used_as_they_are(options, negatives):
    train, _, test = parts = link_split(**options)
    setup = prepare(course(data={"task": "links", "negatives": negatives}), data=parts)
    for shard, given in ((setup.dataset.train, train), (setup.dataset.test, test)):
        inputs, count = inputs_of(shard), len(given.edge_label)
        assert inputs["edge_index"].equal(given.edge_index)
        assert inputs["edge_label_index"][:, :count].equal(given.edge_label_index)
        assert shard.labels.tolist() == given.edge_label.tolist() + [0] * (count * negatives * (given is train))
    shared = [edge for edge in as_list(train.edge_index) if not {edge, edge[::-1]} & {*as_list(train.edge_label_index)}]
    for shard in setup.shards.values():
        own = inputs_of(shard)["edge_label_index"][:, shard.labels > 0]
        known = {*as_list(own), *as_list(own.flip(0)), *shared}
        assert as_list(inputs_of(shard)["edge_index"]) == [edge for edge in as_list(train.edge_index) if edge in known]


def test_split_labels_and_built_in_models_get_the_same_split():
    config = graph_course(data={"task": "links"})
    test, found = link_split()[2], prepare(config, data=link_split(split_labels=True)).dataset.test
    assert inputs_of(found)["edge_label_index"].equal(test.edge_label_index)
    assert as_list(inputs_of(found)["edge_index"]) == as_list(test.edge_index)
    with pytest.raises(ConfigError, match=r"data\.negatives is 0"):
        prepare(config, data=link_split(add_negative_train_samples=False))
    with pytest.raises(ConfigError, match=r"data\.negatives is 1"):
        prepare(replace(config, data=replace(config.data, negatives=1)), data=link_split())
