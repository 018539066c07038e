from pathlib import Path

import pytest
import torch

from p2pfl.course.build import prepare
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from tests.algorithms.personal.architectures import SEATS, check_hosts_and_restarts, different, examples, forward, step


@pytest.mark.smoke
def test_it_is_the_loop_by_hand() -> None:
    setup = prepare(different("feddf", course={"distil_lr": 2.0}))
    models = {seat: setup.at(seat).model for seat in SEATS}
    fused = {seat: model.initial for seat, model in models.items()}
    public = setup.dataset.x[setup.public.shard.indices]
    share = len(setup.shards[1]) / (len(setup.shards[1]) + len(setup.shards[2]))
    for _ in range(3):
        own = {seat: step(model, fused[seat], *examples(setup, seat)) for seat, model in models.items()}
        teacher = torch.stack([forward(models[seat], own[seat], public)[0] for seat in SEATS]).mean(0).softmax(1)
        own[1] = own[2] = share * own[1] + (1 - share) * own[2]
        fused = {seat: step(model, own[seat], public, teacher, lr=2.0) for seat, model in models.items()}
    outcome = simulate(setup)
    torch.testing.assert_close(outcome.params, fused[1])
    torch.testing.assert_close(outcome.own[3], fused[3])


@pytest.mark.slow
def test_hosts_and_restarts_give_the_same_models(tmp_path: Path) -> None:
    check_hosts_and_restarts(different("feddf", train={"batch_size": 8}, course={"fraction": 0.6}), tmp_path)


def test_secure_sums_are_refused() -> None:
    with pytest.raises(ConfigError, match=r"course\.privacy"):
        different("feddf", course={"privacy": "secagg"})
