"""Courses on the nodes and links of one graph: what each seat knows, and what it trains."""

import json
from dataclasses import replace

import numpy as np
import pytest
import torch
from sklearn.metrics import roc_auc_score, top_k_accuracy_score
from torch import nn
from torch.nn import functional

from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import course_text
from p2pfl.course.simulation.run import simulate
from p2pfl.course.trained_models.predictions import predictions
from p2pfl.data.expected_schema import ExpectedSchema
from p2pfl.data.graphs.neighbour_sums import exchanged
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.models.graph_networks import GRAPH_NETWORKS
from tests.data.graphs.kit import graph_course, planted, site_files
from tests.pyg import pyg

pytestmark = pytest.mark.slow

GRAPH = planted()
LINKS = {"task": "links", "negatives": 2}


def prepared(given=GRAPH, **tables):
    return prepare(graph_course(**tables), data=given)


def pairs(edges):
    return set(map(tuple, torch.as_tensor(edges).T.tolist()))


def outputs(setup, shard, params=None):
    model = setup.model
    with model.using(model.initial if params is None else params, training=False), torch.no_grad():
        return model.task.outputs(model.module, shard.batch(shard.indices))


@pytest.mark.parametrize("name", GRAPH_NETWORKS)
def test_each_network_learns(name):
    setup = prepared(model={"name": name}, partition={"overlap": 0.7}, course={"rounds": 10})
    assert simulate(setup).rounds[-1].metrics["accuracy"] > 0.75


def test_a_round_agrees_with_a_loop_over_torch_geometric():
    setup = prepared(model={"parameters": {"dropout": 0.0}}, course={"rounds": 1}, train={"batch_size": 2})
    layers, average = [pyg("nn").GCNConv(8, 64), pyg("nn").GCNConv(64, 3)], torch.zeros_like(setup.model.initial)
    for shard in setup.shards.values():
        flat, store = setup.model.initial.clone(), shard.dataset.store
        named = dict(
            zip((each.name for each in setup.model.layout.entries), setup.model.layout.views(flat), strict=True)
        )
        for layer, name in zip(layers, ("encoder.0", "head"), strict=True):
            layer.lin.weight.data, layer.bias.data = named[f"{name}.weight"].T, named[f"{name}.bias"]
        for _ in range(2):
            logits = layers[1](layers[0](store.x, store.edge_index).relu(), store.edge_index)
            weights = [weight for layer in layers for weight in layer.parameters()]
            loss = functional.cross_entropy(logits[shard.indices], shard.labels)
            for weight, gradient in zip(weights, torch.autograd.grad(loss, weights), strict=True):
                weight.data.sub_(gradient, alpha=0.3)
        average += flat * len(shard) / len(setup.dataset.train)
    torch.testing.assert_close(simulate(setup).params, average)


@pytest.mark.parametrize("scheme", ["iid", "community"])
def test_a_seat_knows_its_nodes_and_the_edges_among_them(scheme):
    setup, seen = prepared(partition={"scheme": scheme, "consistent": True}), []
    for seat, shard in setup.shards.items():
        store = shard.dataset.store
        ids = store.border.ids
        within = GRAPH["edges"][:, np.isin(GRAPH["edges"], ids).all(0)]
        assert pairs(ids[store.edge_index]) == pairs(within) | pairs(within[[1, 0]])
        assert np.array_equal(store.x, GRAPH["x"][ids])
        assert set(ids[setup.tests[seat].indices].tolist()) <= set(setup.dataset.test_indices.tolist())
        seen += ids.tolist()
    assert sorted(seen) == list(range(90))
    assert setup.dataset.store.edge_index.shape[1] == 2 * GRAPH["edges"].shape[1]


def test_all_hold_the_overlap_and_each_dropped_edge_is_missing_at_one_client():
    stores = [each.dataset.store for each in prepared(partition={"overlap": 0.4, "drop_edges": 0.5}).shards.values()]
    common = set.intersection(*(set(store.border.ids.tolist()) for store in stores))
    among = [edge for edge in pairs(GRAPH["edges"]) if set(edge) <= common]
    known = [pairs(store.border.ids[store.edge_index]) for store in stores]
    missing = [sum(edge not in edges for edges in known) for edge in among]
    assert (len(common), sum(missing), max(missing)) == (36, round(len(among) / 2), 1)


def test_a_training_part_is_drawn_for_each_class():
    masks = {"train_mask": np.arange(90) < 6, "test_mask": np.arange(90) > 80}
    dataset = prepared(GRAPH | masks, data={"train_per_class": 10}).dataset
    assert dataset.train.labels.bincount().tolist() == [10, 10, 10]
    assert sorted([*dataset.train_indices.tolist(), *dataset.test_indices.tolist()]) == list(range(90))


def test_drawn_neighbours_are_few_and_real_and_all_of_them_give_the_whole_graph():
    setup = prepared(topology={"n": 2}, model={"name": "sage"}, train={"neighbours": [2, 1], "batch_size": 4})
    shard, store = setup.shards[1], setup.shards[1].dataset.store
    assert setup.learner(1, Inline()).train.batch_size == 4
    rows = shard.indices[:4]
    first, again, other = (shard.batch(rows, seed) for seed in (1, 1, 2))
    nodes = torch.cdist(first.inputs["x"], store.x).argmin(1)
    edges = nodes[first.inputs["edge_index"]]
    assert nodes[first.places].equal(rows)
    assert pairs(edges) <= pairs(store.edge_index)
    assert (edges[1].bincount()[rows].tolist(), edges[1].bincount().max()) == ([2] * 4, 2)
    assert first.inputs["x"].equal(again.inputs["x"])
    assert not first.inputs["x"].equal(other.inputs["x"])
    batch = replace(store, neighbours=(90, 90)).batch(shard, rows, 1)
    torch.testing.assert_close(setup.model.task.outputs(setup.model.module.eval(), batch), outputs(setup, shard)[:4])


@pytest.mark.parametrize("data", [{}, LINKS])
@pytest.mark.parametrize("given", [GRAPH, {"y": GRAPH["y"], "edges": GRAPH["edges"]}])
def test_a_host_without_data_and_one_with_data_build_the_hubs_model(given, data):
    config = graph_course(data=data)
    hub = prepare(config, 0, data=given)
    like = ExpectedSchema.of(hub.dataset, "the hub")
    assert prepare(config, 0, like, blank=True).model.initial.equal(hub.model.initial)
    assert prepare(config, 1, like, data=given).model.initial.equal(hub.model.initial)
    assert isinstance(hub.model.module.input, nn.Embedding) == ("x" not in given)


# -- links -------------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("scheme", ["iid", "community", "dirichlet"])
def test_only_a_seats_own_training_links_carry_messages(scheme):
    setup = prepared(data=LINKS, partition={"scheme": scheme, "holdout": 0.2, "consistent": True})
    whole, real = setup.dataset, pairs(GRAPH["edges"]) | pairs(GRAPH["edges"][[1, 0]])
    assert all((tuple(pair) in real) == bool(y) for pair, y in zip(whole.store.pairs.T.tolist(), whole.y, strict=True))
    for shard in (whole.train, *(setup.learner(seat, Inline()).shard for seat in setup.shards)):
        links = whole.store.pairs[:, shard.indices[shard.labels > 0]]
        assert pairs(shard.dataset.store.edge_index) == pairs(links) | pairs(links.flip(0))
    assert all(3 * int(shard.labels.sum()) == len(shard) for shard in (*setup.shards.values(), whole.test))
    assert sorted(torch.cat([each.indices for each in setup.shards.values()])) == sorted(whole.train_indices)


def test_links_have_their_metrics():
    given = GRAPH | {"edge_type": GRAPH["y"][GRAPH["edges"]].sum(0)}
    setup = prepared(given, data=LINKS, metrics={"own": ["auc", "hit_rate_2"]})
    test, params = setup.dataset.test, simulate(setup).params
    found, y = evaluate(params, setup.model, test, own=["auc", "hit_rate_2"]).own, test.labels
    logits = outputs(setup, test, params)
    assert found["auc"] == pytest.approx(roc_auc_score(y > 0, -logits.double().softmax(1)[:, 0]), abs=1e-3)
    hits = top_k_accuracy_score(y[y > 0] - 1, logits[y > 0, 1:], k=2, labels=range(5))
    assert found["hit_rate_2"] == pytest.approx(hits)


@pytest.mark.parametrize(
    ("train", "test"), [("a\tlikes\tb c\nb c\thates\td\n\n", "d\tlikes\ta\n"), ("2\n0 1 7\n1 2 5\n", "1\n2 0 7\n")]
)
def test_triples_are_read_in_both_forms(tmp_path, train, test):
    (tmp_path / "train.txt").write_text(train)
    (tmp_path / "test.txt").write_text(test)
    dataset = prepared(None, data={"source": str(tmp_path), "task": "links"}, topology={"n": 2}).dataset
    assert (dataset.store.pairs.tolist(), dataset.y.tolist()) == ([[0, 1, 2], [1, 2, 0]], [1, 0, 1])
    assert dataset.test_indices.tolist() == [2]


def test_sites_with_triples_of_their_own_need_one_list_of_nodes(tmp_path):
    for seat, (one, other) in enumerate(["ab", "bc"], 1):
        (tmp_path / str(seat)).mkdir()
        (tmp_path / str(seat) / "train.txt").write_text(f"{one} r {other}\n{other} s {one}\n" * 5)
    data = {"source": str(tmp_path / "{seat}"), "task": "links"}
    config = graph_course(data=data, partition={"scheme": "own"}, topology={"n": 3})
    with pytest.raises(ConfigError, match=r"nodes\.txt"):
        prepare(config)
    for seat in "12":
        (tmp_path / seat / "nodes.txt").write_text("c\nb\na\n")
    assert prepare(config).shards[2].dataset.store.pairs[:, 0].tolist() == [1, 2]


# -- FedGCN ------------------------------------------------------------------------------------------------------------


def test_with_the_sums_of_neighbours_two_layers_are_as_on_the_whole_graph():
    setup = prepared()
    parts = [shard.dataset for shard in setup.shards.values()]
    whole = outputs(setup, replace(setup.dataset.train, indices=torch.arange(90)))
    for part, store in zip(parts, exchanged([each.store for each in parts], neighbours=True, fewest=1), strict=True):
        found = outputs(setup, replace(part, store=store).train)
        torch.testing.assert_close(found, whole[part.store.border.ids[part.train_indices]])


@pytest.mark.parametrize("edges", ["sums", "neighbours"])
def test_a_sum_with_one_foreign_term_is_withheld(edges):
    looped = np.eye(90)
    looped[tuple(GRAPH["edges"])] = looped[tuple(GRAPH["edges"][::-1])] = 1
    weights = looped / np.sqrt(looped.sum(0) * looped.sum(0)[:, None])
    border = prepared().shards[1].dataset.store.border
    foreign = looped * ~np.isin(np.arange(90), border.ids)
    single = foreign * (foreign.sum(1) == 1)[:, None]
    ids = torch.cat([border.ids, border.others.unique()]) if edges == "neighbours" else border.ids
    assert single[ids].any()
    found = prepared(partition={"edges": edges}).shards[1].dataset.store.x
    np.testing.assert_allclose(found, ((weights * (1 - single)) @ GRAPH["x"])[ids], atol=1e-5)


def test_files_with_ids_give_the_sums_of_the_whole_graph(tmp_path):
    tables = {"partition": {"scheme": "own", "edges": "sums"}, "data": {"source": site_files(tmp_path)}}
    dealt = prepared(GRAPH | {"groups": np.arange(90) // 3 % 3}, partition={"scheme": "natural", "edges": "sums"})
    for seat, shard in prepared(None, **tables).shards.items():
        assert shard.dataset.store.x.equal(dealt.shards[seat].dataset.store.x)


# -- models and data of torch_geometric --------------------------------------------------------------------------------


class Lazy(nn.Module):
    def __init__(self, outputs):
        super().__init__()
        self.first, self.second = pyg("nn").SAGEConv(-1, 16), pyg("nn").SAGEConv(-1, outputs)

    def forward(self, data):
        return self.second(self.first(data.x, data.edge_index).relu(), data.edge_index)


class Cached(nn.Module):
    def __init__(self, input_shape, outputs, cached=True):
        super().__init__()
        self.layer = pyg("nn").GCNConv(input_shape[0], outputs, cached=cached)

    def forward(self, x, edge_index):
        return self.layer(x, edge_index)


def as_data(**more):
    x, y, edge_index = (torch.as_tensor(each) for each in GRAPH.values())
    return pyg("data").Data(x, edge_index, y=y, **more)


@pytest.mark.parametrize(
    "model", [{"name": f"{__name__}:Lazy"}, {"name": f"{__name__}:Cached", "parameters": {"cached": False}}]
)
def test_a_users_model_trains_on_a_users_graph(model):
    setup = prepared(as_data(), model=model, partition={"overlap": 0.7}, course={"rounds": 10})
    assert setup.model.initial.equal(prepared(model=model).model.initial)
    assert simulate(setup).rounds[-1].metrics["accuracy"] > 0.75


def test_a_layer_that_caches_its_graph_is_refused():
    pyg("nn")
    with pytest.raises(ConfigError, match="cached"):
        prepared(model={"name": f"{__name__}:Cached"})


def test_tensors_of_a_graph_are_not_left_out_silently():
    given = as_data(pos=torch.ones(90, 2))
    with pytest.raises(ConfigError, match=r"pos.*data\.drop"):
        prepared(given)
    assert len(prepared(given, data={"drop": ["pos"]}).dataset.y) == 90


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        ({"model": {"name": "sage"}, "partition": {"edges": "sums"}}, "partition.edges"),
        ({"model": {"name": "mlp"}, "partition": {"edges": "neighbours"}}, "partition.edges"),
        ({"model": {"name": "mlp"}, "partition": {"overlap": 0.1}}, "partition.overlap"),
        ({"model": {"name": "mlp"}, "train": {"neighbours": [2]}}, "train.neighbours"),
        ({"model": {"name": "mlp"}, "data": LINKS}, "model.name"),
        ({"partition": {"edges": "sums"}, "train": {"neighbours": [2]}}, "train.neighbours"),
        ({"partition": {"drop_edges": 0.1}}, "partition.drop_edges"),
        ({"partition": {"concepts": 2}}, "concepts"),
        ({"partition": {"scheme": "own", "edges": "sums"}, "topology": {"open": True}}, "topology.open"),
        ({"partition": {"scheme": "own", "edges": "sums"}, "course": {"name": "dpsgd"}}, "partition.edges"),
        ({"data": {"task": "links"}}, "data.negatives"),
        ({"data": {"train_per_class": 30}}, "data.train_per_class"),
        ({"train": {"neighbours": [0]}}, "train.neighbours"),
    ],
)
def test_settings_that_do_not_fit_are_named(tables, field):
    with pytest.raises(ConfigError, match=field):
        prepared(**tables)


def test_a_graph_network_needs_edges():
    with pytest.raises(ConfigError, match=r"model\.name"):
        prepared(None)


@pytest.mark.parametrize(("data", "rows"), [({}, 90), (LINKS, 3 * round(0.2 * GRAPH["edges"].shape[1]))])
def test_a_stored_model_is_applied_to_a_graph(tmp_path, capsys, data, rows):
    np.savez(graph := tmp_path / "graph.npz", **GRAPH)
    (tmp_path / "course.toml").write_text(course_text(config := graph_course(data=data | {"source": str(graph)})))
    assert main(["simulate", str(tmp_path / "course.toml"), "--runs", str(tmp_path), "--run", "run"]) == 0
    capsys.readouterr()
    assert main(["evaluate", str(tmp_path / "run"), "--data", str(graph), "--json"]) == 0
    found, setup = json.loads(capsys.readouterr().out), prepare(config)
    shard = setup.dataset.test if data else replace(setup.dataset.test, indices=torch.arange(90))
    assert found["metrics"]["loss"] == pytest.approx(evaluate(simulate(setup).params, setup.model, shard).loss)
    assert main(["predict", str(tmp_path / "run"), str(graph)]) == 0
    assert len(capsys.readouterr().out.splitlines()) == 1 + rows


@pytest.mark.parametrize(("given", "width"), [({}, 3), ({"in_channels": -1}, 3), ({"out_channels": 5}, 5)])
def test_a_ready_made_model_gets_its_channels_and_surplus_outputs_get_a_note(given, width):
    pyg("nn")
    parameters = {"hidden_channels": 16, "num_layers": 2, **given}
    setup = prepared(model={"name": "torch_geometric.nn.models:GraphSAGE", "parameters": parameters})
    found = outputs(setup, setup.shards[1])
    assert found.shape[1] == width
    assert any("5 outputs for 3 classes" in note for note in data_notes(setup)) == (width == 5)
    if width == 5:
        with pytest.raises(ConfigError, match=r"model\.parameters"):
            predictions(found, setup.dataset.classes)


def told_by_neighbours(blank, *, masks):
    """Only the unlabelled neighbour of a node tells its class."""
    y, node = np.random.default_rng(0).integers(0, 2, 100), np.arange(200)
    x = np.r_[np.zeros(100), 2 * y - 1].astype("f")[:, None]
    parts = {"train_mask": node < 70, "test_mask": (node >= 70) & (node < 100)} if masks else {}
    return {"x": x, "y": np.r_[y, np.full(100, blank)], "edges": node.reshape(2, 100), **parts}


@pytest.mark.parametrize("model", ["gcn", "logistic"])
@pytest.mark.parametrize(("blank", "masks"), [(-1, True), (-1, False), (np.nan, True)])
def test_nodes_without_a_label_pass_messages_and_are_no_class(blank, masks, model):
    tables = {"topology": {"n": 2}, "model": {"name": model}, "train": {"optimizer": "Adam", "lr": 0.05}}
    setup = prepared(told_by_neighbours(blank, masks=masks), course={"rounds": 10}, **tables)
    dataset = setup.dataset
    assert dataset.classes == ("0", "1") and len(dataset.train_indices) + len(dataset.test_indices) == 100
    assert simulate(setup).rounds[-1].metrics["accuracy"] == 1


def test_labels_of_minus_one_and_one_stay_two_classes():
    graph = told_by_neighbours(0, masks=True)
    assert prepared(graph | {"y": 2 * graph["y"] - 1}).dataset.classes == ("-1", "1")
