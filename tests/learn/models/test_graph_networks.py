"""The graph networks agree with torch_geometric, in outputs and gradients."""

import gc
import weakref

import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.learn.models.graph_layers import GatLayer, GcnLayer, GinLayer, GprLayer, SageLayer
from p2pfl.learn.models.graph_matrices import SparseMatrix, adjacency_of, sparse_if_thin
from p2pfl.learn.models.graph_networks import GRAPH_NETWORKS
from tests.pyg import pyg

NODES, BEFORE, AFTER = 30, 40, 5


def drawn(density=1.0):
    """Features and directed edges, with a loop, a double edge and a lone node."""
    torch.manual_seed(0)
    edges = torch.cat([torch.randint(NODES - 1, (2, 70)), torch.tensor([[3, 4, 4], [3, 5, 5]])], 1)
    return torch.randn(NODES, BEFORE) * (torch.rand(NODES, BEFORE) < density), edges


def twin(layer):
    """The same function in torch_geometric, on the same parameters."""
    if isinstance(layer, GcnLayer):
        other = pyg("nn").GCNConv(BEFORE, AFTER)
        del other.lin.weight
        other.lin.weight, other.bias = layer.weight.T, layer.bias
    elif isinstance(layer, SageLayer):
        other = pyg("nn").SAGEConv(BEFORE, AFTER)
        other.lin_l.weight, other.lin_l.bias = layer.neighbours.weight, layer.own.bias
        other.lin_r.weight = layer.own.weight
    elif isinstance(layer, GatLayer):
        other = pyg("nn").GATConv(BEFORE, AFTER)
        other.lin.weight, other.bias = layer.linear.weight, layer.bias
        del other.att_src, other.att_dst
        other.att_src, other.att_dst = layer.attention.weight.view(2, 1, 1, AFTER)
    elif isinstance(layer, GinLayer):
        other = pyg("nn").GINConv(nn.Sequential(layer.first, layer.norm, nn.ReLU(), layer.second))
    else:
        return lambda x, edges: pyg("nn").APPNP(10, 0.1)(layer.linear(x), edges)  # GPR-GNN starts as APPNP
    return other


@pytest.mark.slow
@pytest.mark.parametrize("density", [1.0, 0.05])
@pytest.mark.parametrize("kind", [GcnLayer, SageLayer, GatLayer, GinLayer, GprLayer])
def test_layer_agrees_with_torch_geometric(kind, density):
    x, edges = drawn(density)
    layer = kind(BEFORE, AFTER)
    weights = [nn.init.normal_(weight) for name, weight in layer.named_parameters() if name != "gamma"]
    assert isinstance(sparse_if_thin(x), SparseMatrix) == (density < 1)
    theirs = twin(layer)(x, edges)
    ours = layer(sparse_if_thin(x), adjacency_of(edges, NODES))
    torch.testing.assert_close(ours, theirs, atol=1e-4, rtol=1e-4)
    pull = torch.randn_like(ours)
    gradients = (torch.autograd.grad(each, weights, pull) for each in (ours, theirs))
    torch.testing.assert_close(*gradients, atol=1e-3, rtol=1e-3)


@pytest.mark.slow
@pytest.mark.parametrize("pooling", ["mean", "sum", "max"])
@pytest.mark.parametrize("name", GRAPH_NETWORKS)
def test_whole_graphs_are_pooled_as_in_torch_geometric(name, pooling):
    x, edges = drawn()
    batch = torch.arange(NODES) // 8
    network, seen = GRAPH_NETWORKS[name]((BEFORE,), 3, pooling=pooling).eval(), []
    network.encoder[-1].register_forward_hook(lambda layer, inputs, rows: seen.append(rows))
    outputs = network(x, edges, batch)
    pool = getattr(pyg("nn"), f"global_{pooling.replace('sum', 'add')}_pool")
    torch.testing.assert_close(outputs, network.head(pool(seen[0], batch)))
    assert {key.partition(".")[0] for key in network.state_dict()} == {"input", "encoder", "head"}


@pytest.mark.parametrize("pair", ["concat", "product"])
def test_only_ends_side_by_side_tell_directions_apart(pair):
    _, edges = drawn()
    network = GRAPH_NETWORKS["sage"]((), 3, level="links", nodes=NODES, pair=pair).eval()
    there, back = network(torch.arange(NODES), edges, edge_label_index=torch.tensor([[1, 2], [2, 1]]))
    assert torch.allclose(there, back) == (pair == "product")


def test_matrices_are_made_once_and_go_with_their_tensor():
    _, edges = drawn()
    graph = adjacency_of(edges, NODES)
    assert adjacency_of(edges, NODES) is graph
    edges[0, 0] += 1
    assert adjacency_of(edges, NODES) is not graph
    made = weakref.ref(adjacency_of(edges, NODES))
    del edges
    gc.collect(0)
    assert made() is None


def test_dropout_removes_its_share_and_keeps_the_mean():
    torch.manual_seed(0)
    found = GRAPH_NETWORKS["gcn"]((BEFORE,), 3, dropout=0.2).dropout(torch.ones(100, 100))
    assert found.unique().tolist() == [0, 1.25]
    assert found.mean().item() == pytest.approx(1, abs=0.02)


def test_changed_values_reach_the_product_and_its_gradient():
    x, _ = drawn(0.05)
    matrix, dense = sparse_if_thin(x), torch.randn(BEFORE, AFTER, requires_grad=True)
    pull = torch.randn(NODES, AFTER)
    for ours, theirs in ((matrix.mapped(torch.square), x.square()), (matrix, x)):
        torch.testing.assert_close(ours @ dense, theirs @ dense)
        torch.testing.assert_close(torch.autograd.grad(ours @ dense, dense, pull)[0], theirs.T @ pull)


@pytest.mark.parametrize("density", [1.0, 0.05])
def test_gpr_drops_features_and_outputs_in_training_only(density):
    x, edges = drawn(density)
    network, seen = GRAPH_NETWORKS["gpr"]((BEFORE,), AFTER, level="nodes"), []
    network.encoder[0].register_forward_pre_hook(lambda layer, inputs: seen.append(inputs[0] @ torch.eye(BEFORE)))
    lone = network(x, edges[:, :0])  # without edges, an output is a multiple of Z
    assert (seen[0] / x)[x != 0].unique().tolist() == [0, 2]
    assert 0.3 < (lone == 0).float().mean() < 0.7
    assert network.eval()(x, edges[:, :0]).all()
    assert torch.equal(seen[1], x)


def test_a_graph_without_edges_works():
    for network in GRAPH_NETWORKS.values():
        outputs = network((BEFORE,), 3, level="nodes")(torch.zeros(4, BEFORE), torch.zeros(2, 0, dtype=torch.int64))
        outputs.sum().backward()
        assert outputs.shape == (4, 3)
        assert outputs.isfinite().all()


@pytest.mark.parametrize(("name", "value"), [("pooling", "median"), ("pair", "sum"), ("dropout", 1.0)])
def test_bad_parameters_are_named(name, value):
    with pytest.raises(ConfigError, match=f"model.parameters.{name}"):
        GRAPH_NETWORKS["gcn"]((BEFORE,), 3, **{name: value})
