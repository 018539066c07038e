from pathlib import Path

import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.course.building.notes import privacy_notes
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from tests.algorithms.personal.architectures import SEATS, check_hosts_and_restarts, different, examples, forward, step


@pytest.mark.slow
@pytest.mark.parametrize(
    ("course", "within"), [({}, 1e-5), ({"privacy": "secagg", "evaluate": "none"}, 1e-4)], ids=["plain", "secagg"]
)
def test_it_is_the_loop_by_hand(course: dict[str, str], within: float) -> None:
    setup = prepare(different("fedmd", course={"distil_lr": 2.0, **course}))
    models = {seat: setup.at(seat).model for seat in SEATS}
    own, mean = {seat: model.initial for seat, model in models.items()}, None
    public = setup.dataset.x[setup.public.shard.indices]
    for _ in range(3):
        for seat, model in models.items():
            if mean is not None:
                own[seat] = step(model, own[seat], public, mean.softmax(1), lr=2.0)
            own[seat] = step(model, own[seat], *examples(setup, seat))
        mean = torch.stack([forward(models[seat], own[seat], public)[0] for seat in SEATS]).mean(0)
    outcome = simulate(setup)
    for seat in SEATS:
        torch.testing.assert_close(
            outcome.own[seat], step(models[seat], own[seat], public, mean.softmax(1), lr=2.0), atol=within, rtol=0
        )
    assert {"client_accuracy", "client_accuracy@3"} <= outcome.rounds[-1].metrics.keys() or course


@pytest.mark.slow
def test_hosts_and_restarts_give_the_same_models(tmp_path: Path) -> None:
    check_hosts_and_restarts(different("fedmd", train={"batch_size": 8}), tmp_path)


def test_it_says_what_it_reveals() -> None:
    assert "predictions" in privacy_notes(different("fedmd"))[0]


@pytest.mark.parametrize(
    ("tables", "field"),
    [
        ({"data": {"public": ""}}, r"data\.public"),
        ({"model": {"loss": "mse"}}, r"model\.loss"),
        ({"course": {"distil_epochs": 0}}, r"course\.distil_epochs"),
        ({"nodes": {"2": {"data": {"source": "wine"}}}}, r"data\.public"),
    ],
)
def test_mistakes_name_their_field(tables: dict, field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        prepare(different("fedmd", **tables))
