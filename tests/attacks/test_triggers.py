"""The triggers, the projection and the schedules of backdoors."""

from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch

from p2pfl.aggregators.combinations import norm_bound
from p2pfl.attacks.poison import poisoned, triggered
from p2pfl.attacks.triggers import stamped
from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.course.build import prepare
from p2pfl.course.config import to_mapping
from p2pfl.course.references import references
from p2pfl.errors import ConfigError
from p2pfl.learn.specs import TrainSpec
from p2pfl.learn.training.train import fit
from tests.attacks.test_adversary import setup, trained
from tests.benchmarks.backdoors import TRIGGERS, last

pytestmark = pytest.mark.slow
BACKDOOR = {"name": "backdoor", "target": 1}


@pytest.mark.parametrize("trigger", TRIGGERS)
def test_each_trigger_succeeds_without_a_defence(trigger: str) -> None:
    metrics = last({"trigger": trigger}, {}, seed=1)
    assert metrics["attack_success"] > 0.9 and metrics["accuracy"] > 0.9


@pytest.mark.smoke
def test_triggers_differ_keep_the_range_and_treat_each_image_alike() -> None:
    digits = setup({}).dataset
    x = digits.x[:20].clone()
    found = [stamped(trigger, x, digits) for trigger in TRIGGERS]
    assert len({each.numpy().tobytes() for each in (x, *found)}) == 6 and x.equal(digits.x[:20])
    for trigger, each in zip(TRIGGERS, found, strict=True):
        assert each.min() >= 0 and each.max() <= 1 + 1e-6
        torch.testing.assert_close(stamped(trigger, x[5:7], digits), each[5:7])


@pytest.mark.parametrize("strength", [1.0, 10.0])
async def test_norm_bound_does_not_shorten_a_projected_update(strength: float) -> None:
    attacks = ({**BACKDOOR, "strength": strength, "radius": radius} for radius in (0.0, 0.05))
    updates = torch.stack([await trained(setup(each).learner(9, Inline())) for each in attacks])
    free, projected = norm_bound(updates @ updates.T, 0, 0.05) * 2
    assert free < 0.5 and projected == 1 and updates[1].norm() > 0.049


@pytest.mark.smoke
async def test_the_projection_follows_each_step() -> None:
    learner = setup({**BACKDOOR, "radius": 0.05}, train={"lr": 1.0, "steps": 5, "batch_size": 999}).learner(9, Inline())
    assert learner.shard is not None
    start = params = learner.model.initial
    for _ in range(5):
        change = fit(params, learner.model, learner.shard, TrainSpec(lr=1.0, steps=1, batch_size=999), 0).params - start
        params = start + change * min(1, 0.05 / float(change.norm()))
    torch.testing.assert_close((await trained(learner)).float(), 0.999 * (params - start), atol=1e-6, rtol=0)


@pytest.mark.parametrize(("when", "rounds"), [({"every": 3}, [3, 6]), ({"only_round": 2}, [2])])
async def test_attackers_are_honest_in_other_rounds(when: dict[str, int], rounds: list[int]) -> None:
    honest, attacker = (setup(each).learner(9, Inline()) for each in ({}, {**BACKDOOR, "strength": 5.0, **when}))
    start = honest.model.initial
    same = [(await honest.fit(start, at)).params.equal((await attacker.fit(start, at)).params) for at in range(6)]
    assert [at + 1 for at in range(6) if not same[at]] == rounds
    with pytest.raises(ConfigError, match=rf"^attack\.{next(iter(when))} is"):
        setup({**BACKDOOR, **when}, rounds=1)


def test_a_function_marks_the_rows_of_a_table(tmp_path: Path) -> None:
    code = "def mark(x):\n    x[:, 2] = 9\n    return x\ndef cut(x): return x[:, 1:]\ndef fail(x): return 1 / 0\n"
    (tmp_path / "mine.py").write_text(code)
    data = {"source": "breast-cancer"}
    course = setup({**BACKDOOR, "trigger": f"{tmp_path}/mine.py:mark", "share": 1.0}, data=data)
    spec, table = course.config.attack, course.dataset
    assert (poisoned(spec, table, 0).x[:, 2] == 9).all() and (triggered(table, spec).dataset.x[:, 2] == 9).all()
    assert not (table.x[:, 2] == 9).any()
    for name in ("cut", "fail", "absent"):
        with pytest.raises(ConfigError, match=r"^attack\.trigger"):
            setup({**BACKDOOR, "trigger": f"{tmp_path}/mine.py:{name}"}, data=data)


def test_the_trigger_of_a_foreign_course_needs_permission(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (tmp_path / "mine.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w').close()\ndef mark(x): return x\n")
    name, course = f"{tmp_path}/mine.py:mark", tmp_path / "course.toml"
    course.write_text(f"[course]\nname = 'fedavg'\n[attack]\nname = 'backdoor'\nseats = [1]\ntrigger = '{name}'\n")
    assert main(["check", str(course)]) != 0 and "attack.trigger" in capsys.readouterr().err
    assert not (tmp_path / "ran").exists()
    assert main(["check", str(course), "--code", name]) == 0 and (tmp_path / "ran").exists()


def test_rare_inputs_are_divided_between_training_and_measuring(tmp_path: Path) -> None:
    file = tmp_path / "rare.npz"
    np.savez(file, x=np.arange(10, 16, dtype=np.float32).reshape(6, 1, 1, 1) * np.ones((1, 8, 8), np.float32))
    course = setup({**BACKDOOR, "examples": str(file)})
    spec, found = course.config.attack, poisoned(course.config.attack, course.dataset, 0)
    rare = found.x[:, 0, 0, 0] > 1
    assert found.x[rare].unique().tolist() == [10, 12, 14] and (found.y[rare] == 1).all()
    assert triggered(course.dataset, spec).dataset.x.unique().tolist() == [11, 13, 15]
    assert [each.field for each in references(to_mapping(course.config))] == ["attack.examples"]
    np.savez(file, x=np.ones((6, 3)))
    for wrong in (file, tmp_path / "absent.npz"):
        with pytest.raises(ConfigError, match=r"^attack\.examples"):
            setup({**BACKDOOR, "examples": str(wrong)})


@pytest.mark.parametrize("given", [{"trigger": "sine"}, {"radius": 1.0}, {"every": 2}, {"only_round": 1}])
def test_hosts_refuse_these_settings(given: dict[str, Any]) -> None:
    config = setup({**BACKDOOR, **given}).config
    for seat in (0, 1, 9):
        with pytest.raises(ConfigError, match=rf"^attack\.{next(iter(given))} is set"):
            prepare(config, seat)
