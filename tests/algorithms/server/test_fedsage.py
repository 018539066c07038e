import asyncio
from dataclasses import replace
from functools import partial

import pytest
import torch
from torch.nn import functional

from p2pfl.algorithms.server.fedsage import FedSageSettings, _fedsage, _impaired
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.models.neighbour_generator import NeighbourGenerator
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.server.strategy import SingleUpdate
from p2pfl.sim.loop import run_virtual
from tests.course.hosting.kit import Sites, played
from tests.data.graphs.kit import graph_course, site_files

pytestmark = pytest.mark.slow
COURSE = {"name": "fedsage", "rounds": 6, "generator_rounds": 2, "generator_steps": 3, "generator_lr": 0.03}
COURSE |= {"hidden": [6], "neighbours": 2, "hide": 0.8}
DATA = {"source": "tests.data.graphs.kit:planted", "test_share": 0.6}
GENERATOR = NeighbourGenerator(8, 3, (6,), 2)


def course(**tables):
    usual = {"course": COURSE, "data": DATA, "model": {"name": "sage"}}
    return graph_course(**{name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables})


def linear(layer, rows):
    return rows @ layer[:-1] + layer[-1]


def sage(layers, name, x, edges):
    adjacency = torch.zeros(len(x), len(x)).index_put((edges[1], edges[0]), torch.tensor(1.0))
    mean = adjacency / adjacency.sum(1, keepdim=True).clamp(min=1)
    rows = linear(layers[f"{name} 0"], torch.cat([x, mean @ x], 1)).relu()
    return linear(layers[f"{name} 1"], torch.cat([rows, mean @ rows], 1))


def generate(layers, embeddings, draws):
    noisy = embeddings + torch.randn(embeddings.shape, generator=draws)
    return linear(layers["generator 1"], linear(layers["generator 0"], noisy).relu()).tanh().view(-1, 2, 8)


def distance(rows, x, wanted):
    pairs = zip(rows, wanted, strict=True)
    return torch.stack([(x[some] - row).square().sum(1).min() for own, some in pairs if some for row in own]).mean()


@pytest.mark.smoke
def test_the_losses_are_those_of_the_paper():
    setup = prepare(course())
    learner, weights = setup.learner(1, Inline()), GENERATOR.initial(0)
    GENERATOR.layers(weights)["count"][-1] = 1.5  # some nodes get one new neighbour, and some get two
    graph, store = _impaired(learner, setup.config.course), learner.shard.dataset.store
    layers = GENERATOR.layers(weights)
    x, edges, kept = store.x, store.edge_index.T.tolist(), graph.kept.tolist()
    assert len(x) - len(kept) == round(0.8 * (len(x) - len(graph.train))) and {*graph.train.tolist()} <= {*kept}
    left = [[a, b] for a, b in edges if a in kept and b in kept]
    lost = [[a for a, b in edges if b == node and a not in kept][:2] for node in kept]
    embeddings = sage(layers, "encoder", x, torch.tensor(left).T)[kept]
    counts, rows = linear(layers["count"], embeddings)[:, 0], generate(layers, embeddings, torch.manual_seed(7))
    mended = list(x)
    for node, count, own in zip(kept, counts.round().int(), rows, strict=True):
        for row in own[:count]:
            left += [[len(mended), node], [node, len(mended)]]
            mended.append(row)
    assert len(kept) < len(mended) - len(x) < 2 * len(kept)
    logits = sage(layers, "classifier", torch.stack(mended), torch.tensor(left).T)[graph.train]
    expected = functional.smooth_l1_loss(counts, torch.tensor([float(len(each)) for each in lost]))
    expected += distance(rows, x, lost) + functional.cross_entropy(logits, graph.labels)
    torch.testing.assert_close(GENERATOR.loss(weights, graph, 7), expected)

    theirs, draws = weights[: GENERATOR.shared].clone().requires_grad_(), torch.manual_seed(9)
    near = [[a for a, b in edges if b == node][:2] for node in torch.randint(len(x), (len(kept),), generator=draws)]
    distance(generate(GENERATOR.layers(theirs), embeddings, draws), x, near).backward()
    torch.testing.assert_close(GENERATOR.foreign_gradient(theirs, embeddings, x, store.edge_index, 9), theirs.grad)


def test_the_course_is_the_loop_of_the_paper():
    setup = prepare(course())
    learners = {seat: setup.learner(seat, Inline()) for seat in (1, 2, 3)}
    seeds = {seat: partial(seed_of, setup.config.seed, "fedsage", seat) for seat in learners}
    stores = {seat: each.shard.dataset.store for seat, each in learners.items()}
    graphs = {seat: _impaired(each, setup.config.course) for seat, each in learners.items()}
    weights = {seat: GENERATOR.initial(seeds[seat]("initial")).requires_grad_() for seat in learners}
    adam, foreign = torch.optim.Adam(weights.values(), 0.03), dict.fromkeys(learners, 0)
    for exchange in range(3):
        for step in range(3 * exchange + 1, 3 * exchange + 4):
            adam.zero_grad()
            for seat, own in weights.items():
                GENERATOR.loss(own, graphs[seat], seeds[seat]("step", step)).backward()
                own.grad[: GENERATOR.shared] += foreign[seat]
            adam.step()
        for seat, own in weights.items():
            rows = GENERATOR.embedded(own.detach(), graphs[seat], seeds[seat]("embed", 2 * exchange))
            gradient = partial(GENERATOR.foreign_gradient, own[: GENERATOR.shared], rows)
            foreign[seat] = sum(
                gradient(at.x, at.edge_index, seeds[other]("score", seat, 2 * exchange + 1)) / 3
                for other, at in stores.items()
                if other != seat
            )
    for seat, learner in learners.items():
        store, shard = stores[seat], learner.shard
        new = GENERATOR.generated(weights[seat].detach(), store.x, store.edge_index, seeds[seat]("generate"))
        x, edge_index = new.added_to(store.x, store.edge_index)
        assert len(new.x) > 5
        mended = replace(shard.dataset, store=replace(store, x=x, edge_index=edge_index))
        learners[seat] = replace(learner, shard=replace(shard, dataset=mended))
    params = setup.model.initial
    for round in (4, 5):
        fits = [run_virtual(each.fit(params, round)) for each in learners.values()]
        params = sum(each.params * each.num_examples for each in fits) / sum(each.num_examples for each in fits)
    torch.testing.assert_close(simulate(setup).params, params, atol=1e-4, rtol=0)


def test_all_may_restart_in_every_round():
    setup = prepare(course())
    learners = {seat: setup.learner(seat, Inline()) for seat in (1, 2, 3)}
    strategy, params = _fedsage(learners[1], setup.config.course, 3), setup.model.initial
    states = {0: strategy.central().state(), **{seat: {} for seat in learners}}
    for round in range(COURSE["rounds"]):
        halves, updates = {seat: strategy.local() if seat else strategy.central() for seat in states}, {}
        for seat, half in halves.items():
            half.resume(states[seat])
        for seat, learner in learners.items():
            trained = run_virtual(halves[seat].train(learner, halves[0].broadcast_to(params, seat, round), round))
            updates[seat] = SingleUpdate(trained.vector, trained.num_examples)
        params = halves[0].absorb_each(params, updates, round)
        states = {seat: half.state() for seat, half in halves.items()}
    assert torch.equal(params, simulate(setup).params)


@pytest.mark.smoke
def test_clients_may_miss_any_stage():
    outcome = simulate(prepare(course(course={"fraction": 0.6, "rounds": 14})))
    assert len(outcome.rounds) == 14 and not outcome.hopeless
    assert outcome.rounds[-1].metrics["accuracy"] > 0.7 > outcome.rounds[3].metrics["accuracy"]


async def test_hosts_end_with_the_model_of_the_simulation(tmp_path):
    source = site_files(tmp_path)
    config = course(course={"evaluate": "clients"}, data={"source": source}, partition={"scheme": "own"})
    found = await played(
        Sites(tmp_path, config, single_rows=True, min_rows=1), {seat: source.format(seat=seat) for seat in (1, 2, 3)}
    )
    outcome = await asyncio.to_thread(simulate, prepare(config))
    assert all(torch.equal(params, outcome.params) for params in found.values())


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        ({"course": {"rounds": 4}}, "course.rounds"),
        ({"model": {"name": "mlp"}}, "model.name"),
        ({"privacy": {"mode": "ldp", "epsilon": 8.0}}, "privacy"),
        ({"course": {"privacy": "secagg"}}, "course.privacy"),
        ({"topology": {"n": 2}}, "topology.n"),
    ],
)
def test_what_cannot_work_is_refused(tables, field):
    with pytest.raises(ConfigError, match=field):
        prepare(course(**tables))


@pytest.mark.parametrize(("settings", "megabytes"), [(FedSageSettings(), 61), (FedSageSettings(hidden=(64,)), 1.9)])
def test_the_size_of_a_generator_for_cora(settings, megabytes):
    generator = NeighbourGenerator(1433, 7, settings.hidden, settings.neighbours)
    assert 4 * generator.shared / 1e6 == pytest.approx(megabytes, rel=0.02)
