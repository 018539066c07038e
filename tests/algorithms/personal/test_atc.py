"""ATC against a loop that follows its description, on four sites with three tasks."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.algorithms.personal.atc import Assigning, AtcSettings, linked
from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.tasks.texts import RestoringTask
from p2pfl.learn.training.batches import step_rows
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.strategy import SingleUpdate
from p2pfl.sim.loop import run_virtual
from tests.course.hosting.kit import Sites, played
from tests.learn.tasks.test_texts import MODEL

pytestmark = pytest.mark.slow
TEXTS, LR, ROUNDS, ASSIGNED = "tests.learn.tasks.test_texts", 0.1, 6, 3
SEED = 0  # whose first rounds have both objectives
SOURCES = {1: "reviews", 2: "reviews", 3: "questions", 4: "copies"}


@pytest.fixture(autouse=True)
def _public(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    np.savez("texts.npz", x=[[1, 7, 8, 0], [7, 2, 3, 8], [7, 8, 0, 0]])


def course(**settings: Any) -> Setup:
    own = {"rounds": ROUNDS, "assign_rounds": ASSIGNED, "clusters": 2, "nearest": 2, "contrast": 2.0, **settings}
    nodes = {
        "3": {"source": f"{TEXTS}:questions", "task": "spans"},
        "4": {"source": f"{TEXTS}:copies", "task": "sequences"},
    }
    tables = {
        "seed": SEED,
        "course": {"name": "atc", "evaluate_every": ROUNDS, **own},
        "topology": {"n": 5},
        "data": {"source": f"{TEXTS}:reviews", "public": "texts.npz"},
        "model": MODEL,
        "train": {"steps": 2, "batch_size": 8, "lr": LR},
        "nodes": {seat: {"data": data} for seat, data in nodes.items()},
    }
    return prepare(from_mapping(tables))


def shared(module: nn.Module) -> list[Tensor]:
    return [weight for name, weight in module.named_parameters() if not name.startswith(("decoder.", "head."))]


def vector(weights: Any) -> Tensor:
    return nn.utils.parameters_to_vector(weights).detach()


def loss_of(setup: Setup, module: Any, seat: int, round: int, rows: Tensor, seed: int) -> Tensor:
    shard, whole = setup.shards[seat], bool(seed_of(SEED, "objective", round) % 2)
    if round < ASSIGNED:
        batch = RestoringTask(setup.model.task, 9, whole=whole).batch(shard, rows, seed)
        x, y = batch.inputs, batch.targets
    else:
        x, y = shard.batch(rows).inputs["0"], shard.batch(rows).targets
    previous = functional.pad(y.clamp(min=0), (1, -1))
    if round < ASSIGNED:
        return functional.cross_entropy((module.restore(x, previous) if whole else module.fill(x)).transpose(1, 2), y)
    return functional.cross_entropy(module(x, previous).transpose(1, 2) if seat == 4 else module(x), y)


def test_it_is_the_algorithm_of_the_paper() -> None:
    hierarchy = pytest.importorskip("scipy.cluster.hierarchy")
    setup, seats = course(), list(SOURCES)
    assert {seed_of(SEED, "objective", round) % 2 for round in range(ASSIGNED)} == {0, 1}
    modules = {seat: setup.learner(seat, Inline()).model.copy().module for seat in seats}
    for weight in (weight for module in modules.values() for weight in module.parameters()):
        weight.data = weight.data.clone()
    public, contrasted = setup.public.shard, {}
    texts = public.batch(public.indices).inputs
    for round in range(ROUNDS):
        starts = {seat: vector(shared(module)) for seat, module in modules.items()}
        for seat, module in modules.items():
            optimizer = torch.optim.SGD(module.train().parameters(), LR)
            for rows, seed in step_rows(setup.shards[seat], setup.config.train, seed_of(SEED, "fit", round, seat)):
                optimizer.zero_grad()
                loss = loss_of(setup, module, seat, round, rows, seed)
                if contrasted:
                    near, far = (functional.cosine_similarity(module.summary(texts), z).exp() for z in contrasted[seat])
                    loss = loss - 2 * (near / (near + far)).log().mean()
                loss.backward()
                optimizer.step()
        updates = {seat: vector(shared(module)) - starts[seat] for seat, module in modules.items()}
        if round < ASSIGNED:
            tree = hierarchy.linkage(torch.stack([*updates.values()]), "average", "cosine")
            cluster = dict(zip(seats, hierarchy.fcluster(tree, 2, "maxclust"), strict=True))
            groups = {seat: [other for other in seats if cluster[other] == cluster[seat]] for seat in seats}
        else:
            ranked = {
                a: sorted(seats, key=lambda b, a=a: -torch.cosine_similarity(updates[a], updates[b], 0)) for a in seats
            }
            summaries = {seat: module.summary(texts).detach() for seat, module in modules.items()}
            groups = {seat: ranked[seat][:2] for seat in seats}
            contrasted = {seat: (summaries[ranked[seat][1]], summaries[ranked[seat][-1]]) for seat in seats}
        for seat, group in groups.items():
            sizes = {other: len(setup.shards[other]) for other in group}
            mean = sum(size * updates[other] for other, size in sizes.items()) / sum(sizes.values())
            nn.utils.vector_to_parameters(starts[seat] + mean, shared(modules[seat]))
    found = simulate(setup).own
    for seat, module in modules.items():
        torch.testing.assert_close(found[seat], vector(module.parameters()), rtol=1e-3, atol=1e-4)


@pytest.mark.parametrize("seed", range(5))
def test_clusters_are_those_of_scipy(seed: int) -> None:
    hierarchy = pytest.importorskip("scipy.cluster.hierarchy")
    rows = functional.normalize(torch.randn(12, 4, generator=torch.Generator().manual_seed(seed)))
    numbers = hierarchy.fcluster(hierarchy.linkage(rows, "average", "cosine"), 4, "maxclust")
    assert sorted(linked(rows @ rows.T, 4)) == sorted((numbers == each).nonzero()[0].tolist() for each in set(numbers))


@pytest.mark.smoke
def test_a_restart_in_any_round_of_both_stages_changes_nothing_while_clients_come_and_go() -> None:
    settings, draw = AtcSettings(assign_rounds=3, clusters=2, nearest=3, contrast=1.0), torch.Generator().manual_seed(0)
    steady, restarted, params = Assigning(settings, 2), Assigning(settings, 2), torch.zeros(3)
    for round in range(8):
        seats = sorted(torch.randperm(12, generator=draw)[: 1 + round % 6].tolist())
        updates = {seat: SingleUpdate(torch.randn(5, generator=draw), seat + 1.0) for seat in seats}
        again, params = restarted.absorb_each(params, updates, round), steady.absorb_each(params, updates, round)
        state, restarted = dict(sorted(restarted.state().items())), Assigning(settings, 2)
        restarted.resume(state)
        assert torch.equal(again, params)
        for seat in range(12):
            assert torch.equal(restarted.broadcast_to(params, seat, round), steady.broadcast_to(params, seat, round))


def test_hosts_end_with_the_models_of_the_simulation(tmp_path: Path) -> None:
    setup = course(rounds=3, assign_rounds=1)
    files = {seat: f"{TEXTS}:{name}" for seat, name in SOURCES.items()}
    models = run_virtual(played(Sites(tmp_path, setup.config, min_rows=1), files, code=("texts.npz", *files.values())))
    simulated = simulate(setup).own
    assert all(torch.equal(models[seat], simulated[seat]) for seat in SOURCES)


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("settings", "data", "field"),
    [
        ({"assign_rounds": 1}, {}, "course.assign_rounds"),
        ({"contrast": 1.0}, {}, "data.public"),
        ({"contrast": 1.0}, {"public": 0.1}, "course.contrast"),
        ({"contrast": 1.0, "nearest": 1}, {"public": 0.1}, "course.nearest"),
        ({"clusters": 0}, {}, "course.clusters"),
        ({"privacy": "secagg"}, {}, "course.privacy"),
    ],
)
def test_what_cannot_work_is_refused(settings: dict[str, Any], data: dict[str, Any], field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        prepare(from_mapping({"course": {"name": "atc", **settings}, "data": data}))


@pytest.mark.smoke
def test_seats_with_other_data_need_a_file_of_tokens() -> None:
    np.savez("texts.npz", x=np.ones((3, 4)))
    with pytest.raises(ConfigError, match=r"data\.public"):
        course()
    with pytest.raises(ConfigError, match=r"data\.public"):
        from_mapping({"course": {"name": "atc"}, "data": {"public": 0.1}, "nodes": {"2": {"data": {"subsample": 0.5}}}})
