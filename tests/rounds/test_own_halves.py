"""A user's algorithm may write to its vectors, keeps its state, and is told of its first mistake."""

import asyncio
import re
import traceback
from pathlib import Path
from typing import Any

import pytest
import torch

from p2pfl import ConfigError, from_mapping, prepare, simulate
from p2pfl.algorithms import Training
from p2pfl.compute.processes import Processes
from p2pfl.compute.worker_pool import WorkerMistake
from p2pfl.course.build import Setup
from p2pfl.course.building.notes import data_notes
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals

pytestmark = pytest.mark.slow
HEAD = """
import torch
from dataclasses import dataclass
from p2pfl import CourseError
from p2pfl.algorithms import *
@dataclass(frozen=True)
class Mixing(MixingSettings):
    name: str = "mine"
def declared(half):
    if issubclass(half, Adapt):
        return gossip_algorithm("mine", Mixing, lambda context: half(context.learner.parts))
    halves = (Averaging, half) if issubclass(half, Training) else (half, Training)
    traits = Traits(needs_each_update=issubclass(half, Seatwise))
    return server_algorithm("mine", FedAvgSettings, lambda at, _: Strategy(at.parts, at.parts, *halves), traits=traits)
"""
TRAIN = "async def train(self, learner, x, round): {}; return await super().train(learner, x, round)"
HOOKS = [
    ("Training", TRAIN),
    ("Training", "async def personal(self, learner, x): {}; return x"),
    ("Averaging", "def broadcast(self, x, round): {}; return x\n    def absorb(self, x, m, *_): return (x + m) / 2"),
    ("Averaging", "def serve(self, x): {}; return x"),
    ("Seatwise", "def broadcast_to(self, x, seat, round): {}; return x"),
    ("Adapt", "async def fit(self, learner, x, round): {}; return await learner.fit(x, round)"),
    ("Adapt", "def give(self, x, trained): {}; return (x + trained) / 2"),
    ("Adapt", "def take(self, params, trained, mixed, heard): x = heard[min(heard)]; {}; return (x + mixed) / 2"),
]
FUNCTIONS = """
def blind(params): return params + 1, 1, 0.0
def deaf(params, spec): return params + spec.lr, 1, 0.0
def pulled(params, spec): return params + spec.proximal, 1, 0.0
def typo(params): return params.parms
"""


def course(name: str, n: int = 4, train: Any = None, **settings: Any) -> Setup:
    tables = {"topology": {"n": n}, "model": {"name": "logistic"}, "train": {"steps": 2, **(train or {})}}
    dealt = {"partition": {"scheme": "bootstrap"}}
    return prepare(from_mapping({"course": {"name": name, "rounds": 3, **settings}, **tables, **dealt}))


def own(folder: Path, base: str, *lines: str) -> str:
    file = folder / f"mine{len(list(folder.iterdir()))}.py"
    file.write_text("\n    ".join((f"{HEAD}class Half({base}):", *lines)) + "\nMINE = declared(Half)\n")
    return f"{file}:MINE"


@pytest.mark.parametrize(("base", "hook"), HOOKS)
def test_a_write_gives_the_model_of_a_copy(tmp_path: Path, base: str, hook: str) -> None:
    wrote, copied = (simulate(course(own(tmp_path, base, hook.format(x)))) for x in ("x *= 0.9", "x = x * 0.9"))
    assert wrote.params.equal(copied.params)
    torch.testing.assert_close(wrote.own, copied.own, rtol=0, atol=0)


@pytest.mark.parametrize(("base", "hook", "n"), [*((*each, 4) for each in HOOKS), ("Training", TRAIN, 1002)])
def test_a_typo_stops_the_run(tmp_path: Path, caplog: pytest.LogCaptureFixture, base: str, hook: str, n: int) -> None:
    with pytest.raises(AttributeError, match="parms") as caught:
        simulate(course(own(tmp_path, base, hook.format("x.parms")), n))
    assert Path(traceback.extract_tb(caught.tb)[-1].filename).parent == tmp_path
    assert "Traceback" not in caplog.text


def test_a_course_error_fails_only_one_update(tmp_path: Path) -> None:
    refuse = "def refuse(self): raise CourseError('no')"
    name = own(tmp_path, "Training", refuse, TRAIN.format("learner.seat == 1 and self.refuse()"))
    assert len(simulate(course(name)).rounds) == 3


@pytest.mark.parametrize(
    ("line", "step", "sleeps"),
    [
        ("def __init__(self): self.pull = 0.9", "x *= self.pull", True),
        ("stateful = True", "pass", False),
        ("remembered, last = ('last',), None", "pass", False),
        ("def state(self): return {'a': 1}", "pass", False),
        ("last = None", "self.last = x", False),
        ("count = 0", "self.count += 1", False),
        ("def __init__(self): self.sum = torch.zeros(650)", "self.sum.add_(x)", False),
        ("def __init__(self): self.seen = []", "self.seen.append(x)", False),
    ],
)
def test_only_clients_without_a_state_sleep(tmp_path: Path, line: str, step: str, sleeps: bool) -> None:
    assert bool(course(own(tmp_path, "Training", line, TRAIN.format(step)), 1002).sleepers) == sleeps


def test_a_state_that_cannot_be_saved_is_named(tmp_path: Path) -> None:
    keeps, pausing = TRAIN.format("self.last = x"), Checkpoint(RunTotals(every=1))
    setup = course(own(tmp_path, "Training", keeps))
    with pytest.raises(ConfigError, match=r"remembered = \('last',\)"):
        simulate(setup, start=pausing)
    server = own(tmp_path, "Averaging", "def serve(self, x): self.last = x; return x")
    with pytest.raises(ConfigError, match=r"remembered = \('last',\)"):
        simulate(course(server, coordinator="elect"))
    declared = course(own(tmp_path, "Training", "remembered = ()", keeps))
    assert simulate(declared, start=pausing).params.equal(simulate(setup).params)
    with pytest.raises(ConfigError, match=r"remembered.*seen"):
        type("Half", (Training,), {"remembered": ("seen",), "seen": []})().state()
    with pytest.raises(ConfigError, match="remembered"):
        type("Half", (Training,), {"remembered": "seen"})


@pytest.mark.parametrize(("name", "stock"), [("CONTROLLED", "scaffold"), ("TRACKING", "gradtrack")])
def test_the_examples_of_the_manual_equal_our_algorithms_and_resume(tmp_path: Path, name: str, stock: str) -> None:
    page = (Path(__file__).parents[2] / "docs/how-to/extending.md").read_text()
    [code] = [each for each in re.findall(r"```python\n(.*?)```", page, re.DOTALL) if f"\n{name} = " in each]
    (file := tmp_path / "mine.py").write_text(code)
    setup, saved = course(f"{file}:{name}"), list[Checkpoint]()
    whole = simulate(setup).params
    torch.testing.assert_close(whole, simulate(course(stock)).params)
    assert simulate(setup, start=Checkpoint(RunTotals(every=1)), saved=saved.append).params.equal(whole)
    saved[0].save(tmp_path)
    assert simulate(setup, start=Checkpoint.load(tmp_path)).params.equal(whole)
    if stock == "scaffold":
        torch.testing.assert_close(simulate(course(f"{file}:{name}", coordinator="elect")).params, whole)


@pytest.mark.smoke
def test_a_training_function_must_apply_what_the_algorithm_sets(tmp_path: Path) -> None:
    (file := tmp_path / "fit.py").write_text(FUNCTIONS)
    for function in ("blind", "deaf"):
        with pytest.raises(ConfigError, match=r"train\.function.*proximal"):
            simulate(course("fedprox", train={"function": f"{file}:{function}"}))
    with pytest.raises(ConfigError, match=r"course\.stragglers"):
        simulate(course("fedprox", train={"function": f"{file}:blind"}, mu=0.0, stragglers=1.0))
    setup = course("fedprox", train={"function": f"{file}:pulled"}, mu=2.0)
    torch.testing.assert_close(simulate(setup).params, setup.model.initial + 6)


@pytest.mark.parametrize("name", ["fedavg", "fedbuff", "dpsgd", "adpsgd"])
def test_a_typo_in_a_training_stops_the_run(tmp_path: Path, name: str) -> None:
    (file := tmp_path / "fit.py").write_text(FUNCTIONS)
    with pytest.raises(AttributeError, match="parms"):
        simulate(course(name, 12, {"function": f"{file}:typo"}), ended=lambda done: pytest.fail("a round has ended"))


@pytest.mark.smoke
def test_a_typo_in_a_worker_stops_the_run(tmp_path: Path) -> None:
    (file := tmp_path / "fit.py").write_text(FUNCTIONS)
    workers = Processes(1)
    try:
        with pytest.raises(WorkerMistake, match=r"(?s)fit\.py.*parms"):
            simulate(course("fedavg", train={"function": f"{file}:typo"}), workers)
    finally:
        asyncio.run(workers.close())


def test_a_write_to_the_first_model_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"model\.initial"):
        simulate(course(own(tmp_path, "Training", TRAIN.format("learner.model.initial[:5].mul_(0.9)"))))


@pytest.mark.parametrize(("name", "value"), [("clients", ["each"]), ("own", ["f1"]), ("groups", {"north": [1]})])
def test_a_method_on_tables_names_the_metrics_that_it_ignores(tmp_path: Path, name: str, value: object) -> None:
    (file := tmp_path / "rows.csv").write_text("a,label\n" + "".join(f"{i % 37},{i % 2}\n" for i in range(600)))
    tables = {"course": {"name": "boost"}, "data": {"source": str(file)}, "metrics": {name: value}}
    assert sum(f"metrics.{name}" in note for note in data_notes(prepare(from_mapping(tables)))) == 1


@pytest.mark.parametrize(("base", "typo", "meant"), [("Adapt", "taek", "take"), ("Averaging", "absorbe", "absorb")])
def test_a_misspelt_hook_is_named(tmp_path, caplog, base, typo, meant):
    simulate(course(own(tmp_path, base, f"def {typo}(self): pass", "def helper(self): pass")))
    assert f"{meant}?" in caplog.text and "helper" not in caplog.text
