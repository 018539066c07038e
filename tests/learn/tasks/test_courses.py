"""Courses on examples of any shape, from a user's file."""

import csv
import io
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from torch.nn import functional
from torch.nn.utils.rnn import pad_sequence

import p2pfl
from p2pfl.cli.main import main
from p2pfl.compute.inline import Inline
from p2pfl.compute.processes import Processes
from p2pfl.compute.spawned import DeviceProcesses
from p2pfl.course.build import prepare
from p2pfl.course.config import Config, from_mapping, to_mapping
from p2pfl.course.references import references
from p2pfl.errors import ConfigError
from p2pfl.learn.params import flatten
from p2pfl.learn.tasks import Batch, WrappedTask
from tests.compute.test_device_workers import fork_server, forked_workers
from tests.course.hosting.kit import Sites, played
from tests.learn.pretend_device import BACKEND
from tests.learn.pretend_plugin import python_path
from tests.learn.tasks import mine
from tests.matrix.table import ALGORITHMS, tables_of
from tests.sweeps import OF_EACH_KIND, sweep

__all__ = ["fork_server", "forked_workers"]  # fixtures

pytestmark = pytest.mark.slow
FILE = mine.__file__
COURSES: dict[str, dict[str, dict[str, Any]]] = {
    "unet": {"data": {"source": f"{FILE}:scans"}, "model": {"name": f"{FILE}:UNet", "loss": f"{FILE}:dice"}},
    "tagger": {"data": {"source": f"{FILE}:sentences", "label": "tags"}, "model": {"name": f"{FILE}:Tagger"}},
    "translator": {"data": {"source": f"{FILE}:translations"}, "model": {"name": f"{FILE}:Translator"}},
    "both": {"data": {"source": f"{FILE}:captioned"}, "model": {"name": f"{FILE}:Both"}},
    "topics": {"data": {"source": f"{FILE}:topics"}, "model": {"name": "logistic"}},
    "own": {"data": {"source": f"{FILE}:scans", "task": f"{FILE}:Denoising"}, "model": {"name": f"{FILE}:UNet"}},
}
FOUR = ("unet", "tagger", "translator", "both")
LR = 0.3


def tables(name: str, **more: dict[str, Any]) -> dict[str, Any]:
    usual = {"course": {"name": "fedavg", "rounds": 1}, "topology": {"n": 3}, "train": {"lr": LR, "batch_size": 100}}
    usual |= COURSES[name]
    return {key: usual.get(key, {}) | more.get(key, {}) for key in usual | more}


def course(name: str, **more: dict[str, Any]) -> Config[Any]:
    return from_mapping(tables(name, **more))


def by_hand(name: str, module: Any, rows: list[int]) -> Tensor:
    """The loss of some examples, as a loop in plain torch computes it."""
    if name == "unet":
        images, masks = mine.scans()
        return mine.dice(module(images[rows]), masks[rows])
    tokens = pad_sequence([mine.texts()[row] for row in rows], batch_first=True)
    if name == "both":
        return functional.cross_entropy(module(mine.scans()[0][rows], tokens, tokens > 0), (tokens[:, 0] > 5).long())
    if name == "tagger":
        return functional.cross_entropy(module(tokens, tokens > 0)[tokens > 0], tokens[tokens > 0] % 3)
    seen, wanted = (pad_sequence([mine.translations()[row][at] for row in rows], batch_first=True) for at in (1, 2))
    return functional.cross_entropy(module(tokens, seen, tokens > 0).transpose(1, 2), wanted, ignore_index=0)


@pytest.mark.parametrize("peers", [False, True], ids=["server", "peers"])
@pytest.mark.parametrize("name", FOUR)
def test_a_round_agrees_with_plain_torch(name: str, peers: bool) -> None:
    setup = prepare(course(name, course={"name": "dpsgd" if peers else "fedavg"}))
    trained = []
    for shard in setup.shards.values():
        module = setup.model.copy().module.train()
        for weight in module.parameters():
            weight.data = weight.data.clone()
        by_hand(name, module, shard.indices.tolist()).backward()
        torch.optim.SGD(module.parameters(), LR).step()
        trained.append(flatten(module, setup.model.layout))
    assert len({*map(len, setup.shards.values())}) == 1
    found = p2pfl.simulate(setup)
    torch.testing.assert_close(found.params, torch.stack(trained).mean(0))
    assert not torch.allclose(found.params, setup.model.initial)
    if not peers:
        with setup.model.using(found.params, training=False), torch.no_grad():
            loss = by_hand(name, setup.model.module, setup.dataset.test_indices.tolist())
        assert found.rounds[-1].metrics["loss"] == pytest.approx(loss.item(), rel=1e-5)


@pytest.mark.sockets
@pytest.mark.parametrize("name", ["translator", "own"])
def test_worker_processes_give_the_same_model(name: str) -> None:
    config = course(name, train={"batch_size": 5})
    assert torch.equal(p2pfl.simulate(config, Processes(1)).params, p2pfl.simulate(config).params)


@pytest.mark.sockets
@pytest.mark.usefixtures("forked_workers")
async def test_workers_with_a_device_give_the_same_model(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYTHONPATH", python_path(tmp_path))
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(BACKEND, "present", True)
    compute = DeviceProcesses(["pretend:0"], 1)
    try:
        for name in ("tagger", "both", "unet", "own"):
            setup = prepare(course(name, train={"batch_size": 5}))
            here, there, start = setup.learner(1, Inline()), setup.learner(1, compute), setup.model.initial
            torch.testing.assert_close((await there.fit(start, 0)).params, (await here.fit(start, 0)).params)
            found = [(await each.evaluate(start, setup.dataset.test)).figures for each in (here, there)]
            assert found[1] == pytest.approx(found[0])
    finally:
        await compute.close()


@pytest.mark.parametrize(("name", "hub_has_data"), [("translator", False), ("both", False), ("own", True)])
async def test_hosts_end_with_the_model_of_the_simulation(name: str, hub_has_data: bool, tmp_path: Path) -> None:
    config = course(name, train={"batch_size": 5}, course={"evaluate": "clients"}, partition={"scheme": "own"})
    code = tuple(each.value for each in references(to_mapping(config)))
    hub = config if hub_has_data else replace(config, data=replace(config.data, source="nothing.npz"))
    models = await played(Sites(tmp_path, hub, min_rows=1), dict.fromkeys((1, 2), config.data.source), code=code)
    assert torch.equal(models[0], (await p2pfl.simulate(config)).params)


@pytest.mark.parametrize(
    "name",
    sweep(
        [name for name in ALGORITHMS if not ALGORITHMS[name].more.keys() & {"partition", "data"}],
        [*OF_EACH_KIND, "fedem"],
    ),
)
def test_each_algorithm_trains_on_a_store_or_refuses_it(name: str) -> None:
    given = tables_of(name, rounds=2) | COURSES["both"]
    if "private" in given["course"]:
        given["course"]["private"] = ["head.*"]
    if name in ("fedem", "fedsage"):
        with pytest.raises(ConfigError):
            prepare(from_mapping(given))
        return
    found = p2pfl.simulate(given)
    assert (len(found.rounds), found.skipped) == (2, 0)


@pytest.mark.smoke
def test_hosts_need_permission_for_a_task() -> None:
    found = references(to_mapping(course("own")))
    assert [each.is_code for each in found if each.field == "data.task"] == [True]


@pytest.mark.smoke
def test_an_own_task_has_its_batches_loss_and_metrics() -> None:
    metrics = p2pfl.simulate(course("own", course={"rounds": 8}, train={"lr": 0.05})).rounds
    first, last = metrics[0].metrics, metrics[-1].metrics
    assert last["loss"] < first["loss"]
    assert last["error"] == pytest.approx(last["loss"])
    assert "accuracy" not in last


@pytest.mark.parametrize(
    ("name", "more", "field"),
    [
        ("both", {"model": {"name": f"{FILE}:Looking"}}, "'tokens'.*data.drop"),
        ("both", {"model": {"name": f"{FILE}:Blind"}}, "'tokens'.*data.drop"),
        ("both", {"model": {"name": "cnn"}}, "tokens.*data.drop"),
        ("both", {"partition": {"shift": "noise", "shift_strength": 1.0}}, "partition.shift"),
        ("both", {"data": {"standardise": True}}, "data.standardise"),
        ("both", {"train": {"tier": "functional"}}, "train.tier"),
        ("both", {"attack": {"name": "backdoor", "seats": [1]}}, "attack.name"),
        ("both", {"data": {"task": "tagging"}}, "data.task"),
        ("tagger", {"partition": {"scheme": "dirichlet"}}, "partition.scheme"),
        ("unet", {"partition": {"shift": "rotation", "shift_strength": 9.0}}, "partition.shift"),
        ("topics", {"metrics": {"own": ["rmse"]}}, "metrics.own"),
        ("own", {"train": {"accumulate": 2}}, "train.accumulate"),
        ("own", {"train": {"label_smoothing": 0.1}}, "train.label_smoothing"),
        ("own", {"data": {"task": f"{FILE}:Blind"}}, "data.task"),
    ],
)
def test_refusals(name: str, more: dict[str, Any], field: str) -> None:
    with pytest.raises(ConfigError, match=field):
        prepare(course(name, **more))


def test_a_dropped_field_leaves_a_plain_tensor() -> None:
    setup = prepare(course("both", data={"drop": ["tokens"]}, model={"name": "logistic"}))
    assert setup.model.plain
    assert torch.equal(setup.dataset.x, mine.scans()[0])


async def test_an_algorithm_wraps_the_task_and_asks_for_features() -> None:
    class Doubled(WrappedTask):
        def loss(self, outputs: Any, batch: Batch) -> Tensor:
            return 2 * super().loss(outputs, batch)

    setup = prepare(course("both"))
    learner, start = setup.learner(1, Inline()), setup.model.initial
    usual, doubled = await learner.fit(start, 0), await learner.fit(start, 0, task=Doubled(setup.model.task))
    torch.testing.assert_close(doubled.params - start, 2 * (usual.params - start))
    found = await learner.outputs(start, setup.shards[1], features="head")
    torch.testing.assert_close(setup.model.module.head(found.features), found.values)
    assert torch.equal(found.targets, setup.shards[1].labels)


@pytest.mark.parametrize("name", COURSES)
def test_a_run_is_judged_and_evaluated_and_predicts_or_says_why_not(
    name: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    given = tables(name, course={"rounds": 2})
    lines = (f"{table}.{key} = {json.dumps(value)}" for table, each in given.items() for key, value in each.items())
    (file := tmp_path / "course.toml").write_text("\n".join(lines))
    code = ["--code", *(each.value for each in references(to_mapping(from_mapping(given))))]
    assert main(["simulate", str(file), "--runs", str(tmp_path / "runs"), *code]) == 0
    (run,) = (each.parent for each in tmp_path.glob("runs/*/report.json"))
    report = json.loads((run / "report.json").read_text())
    assert "failed" not in str(report["verdict"])
    capsys.readouterr()
    assert main(["evaluate", str(run), "--json", *code]) == 0
    assert json.loads(capsys.readouterr().out)["metrics"].items() <= report["metrics"].items()
    assert main(["evaluate", str(run), "--data", given["data"]["source"], "--json", *code]) == 0
    assert json.loads(capsys.readouterr().out)["num_examples"] == mine.ROWS
    status, told = main(["predict", str(run), given["data"]["source"], *code]), capsys.readouterr()
    if name not in ("both", "topics"):
        assert status == (0 if name in ("tagger", "translator") else 2)
        assert {"unet": "--to", "own": "data.task"}.get(name, "") in told.err
        return
    module = p2pfl.load_run(run, code[1:])
    tokens = pad_sequence(mine.texts(), batch_first=True)
    both = name == "both"
    chances = module(mine.scans()[0], tokens, tokens > 0).softmax(1) if both else module(mine.topics()[0]).sigmoid()
    said = [float(row["probability 1"]) for row in csv.DictReader(io.StringIO(told.out))]
    assert said == pytest.approx(chances[:, 1].tolist(), abs=1e-5)
    if both:
        assert (main(["export", str(run), "--format", "torch", *code]), "load_run" in capsys.readouterr().err) == (
            2,
            True,
        )
