"""FedGC against a loop that follows its description."""

from functools import partial
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.algorithms.server.fedgc import FedGcSettings, ProjectionRelay
from p2pfl.course.build import Setup
from p2pfl.course.hosting.site_data import terms_of
from p2pfl.course.policy.exposure import exposure_notes
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.tasks.contrastive import PROJECTED
from p2pfl.rounds.seeds import seed_of
from p2pfl.rounds.server.strategy import SingleUpdate
from p2pfl.sim.loop import run_virtual
from tests.course.hosting.kit import Sites, played
from tests.learn.tasks.test_contrastive import averaged, course, loaded, nt_xent, trained


def shown(setup: Setup, params: Tensor, seat: int, round: int) -> Tensor:
    """The projections of one view of four examples."""
    shard, module = setup.shards[seat], loaded(setup, params)
    generator = torch.Generator().manual_seed(seed_of(setup.config.seed, "projections", round, seat))
    rows = shard.indices[torch.randperm(len(shard), generator=generator)[:4]]
    return module.projection(module.encoder(setup.model.task.batch(shard, rows, None).inputs[:4])).detach()


def both(others: list[Tensor], z: Tensor) -> Tensor:
    return nt_xent(z) + (2 * nt_xent(z, torch.cat(others)) if others else 0)


@pytest.mark.slow
def test_the_projections_of_the_others_are_negatives_in_the_next_round() -> None:
    setup = course("fedgc", course={"rounds": 3, "projections": 4, "contrast": 2.0})
    params, projections = setup.model.initial, {}
    for round in range(3):
        others = {seat: [z for at, z in projections.items() if at != seat] for seat in setup.shards}
        models = {seat: trained(setup, params, seat, round, partial(both, others[seat])) for seat in setup.shards}
        params, projections = (
            averaged(setup, models),
            {at: shown(setup, each, at, round) for at, each in models.items()},
        )
    torch.testing.assert_close(simulate(setup).params, params, rtol=1e-4, atol=1e-4)
    assert (params - simulate(course(course={"rounds": 3})).params).norm() > 0.1


def test_a_client_gets_equally_many_of_each_other_also_after_a_restart() -> None:
    def update(seat: int, rows: int) -> SingleUpdate:
        projections = 9 * functional.one_hot(torch.tensor(seat), PROJECTED) * (torch.arange(4) < rows)[:, None]
        return SingleUpdate(torch.cat((torch.zeros(2), projections.flatten())), 1.0)

    relay, restarted = ProjectionRelay(5), ProjectionRelay(5)
    relay.absorb_each(torch.zeros(2), {1: update(1, 4), 2: update(2, 4), 3: update(3, 1), 4: update(4, 4)}, 0)
    restarted.resume(relay.state())
    for half in (relay, restarted):
        got = half.broadcast_to(torch.zeros(2), 1, 1)[2:].view(5, PROJECTED)
        assert got.sum(0)[:5].tolist() == [0, 0, 2, 1, 2]


@pytest.mark.slow
def test_hosts_end_with_the_model_of_the_simulation(tmp_path: Path) -> None:
    setup = course("fedgc", data={"subsample": 0.1})
    models = run_virtual(played(Sites(tmp_path, setup.config, single_rows=True), dict.fromkeys(setup.shards, "")))
    assert torch.equal(models[0], simulate(setup).params)
    assert any("embeddings" in note for note in exposure_notes(terms_of(setup.config)))


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        ({"data": {"task": "classification"}}, "data.task"),
        ({"privacy": {"mode": "ldp", "epsilon": 8.0}}, "privacy"),
        ({"course": {"privacy": "secagg"}}, "course.privacy"),
    ],
)
def test_courses_that_it_cannot_serve_are_refused(tables: dict[str, dict[str, object]], field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        course("fedgc", **tables)


@pytest.mark.parametrize("wrong", [{"contrast": 0.0}, {"projections": 513}, {"negatives": 0}])
def test_settings(wrong: dict[str, float]) -> None:
    with pytest.raises(ConfigError, match=f"course.{next(iter(wrong))}"):
        FedGcSettings(**wrong)
