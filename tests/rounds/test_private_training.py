"""Courses with DP-SGD: examples act only through clipped gradients, and every training is paid for."""

import math
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
from dp_accounting import GaussianDpEvent, PoissonSampledDpEvent
from dp_accounting.pld import PLDAccountant

from p2pfl.compute.inline import Inline
from p2pfl.course.build import Setup, prepare
from p2pfl.course.catalogue import ALGORITHMS, CATALOGUE
from p2pfl.course.config import from_mapping
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ComputeError, ConfigError, PrivacySpent
from p2pfl.learn.bare_model import BareModel, first_of
from p2pfl.learn.training.private import Clipper
from p2pfl.privacy.host_ledgers import USUAL_DATA
from p2pfl.privacy.ledger import PrivacyLedger
from p2pfl.rounds.assembly.assemble import server_algorithm
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.rounds.server.strategy import Training, averaging
from tests.course.hosting.kit import Sites, course, patients, played

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

PRIVACY = {"mode": "ldp", "unit": "example", "noise_multiplier": 1.0, "deterministic_noise": True}
ABLE = [name for name in CATALOGUE if ALGORITHMS[name].only_fits]
MORE: dict[str, dict[str, Any]] = {
    "compressed": {"compress": {"up": {"values": "float16"}}},
    "median": {"course": {"robust": {"rule": "median"}}},
    "secagg": {"course": {"privacy": "secagg"}},
    "median among peers": {"course": {"name": "dpsgd", "robust": {"rule": "median"}}},
    "agreeing": {"course": {"name": "dpsgd", "finish": "agree"}},
    "sums at edges": {"course": {"name": "hierarchical", "privacy": "secagg"}, "topology": {"n": 13}},
    "sums among peers": {"course": {"name": "dpsgd", "privacy": "secagg-hood"}, "topology": {"family": "full"}},
}


def setup_of(**tables: dict[str, Any]) -> Setup:
    usual: dict[str, dict[str, Any]] = {
        "course": {"name": "fedavg", "rounds": 2},
        "topology": {"n": 5},
        "data": {"subsample": 0.1},
        "train": {"steps": 2, "batch_size": 8},
        "privacy": PRIVACY,
    }
    return prepare(from_mapping({name: usual.get(name, {}) | tables.get(name, {}) for name in usual | tables}))


def charges(setup: Setup) -> list[int]:
    assert setup.budgets is not None
    return [len(setup.budgets.accounts[seat].ledger.charges) for seat in setup.shards]


@pytest.mark.parametrize("name", [*ABLE, *MORE])
def test_examples_act_only_through_their_clipped_gradients(name: str) -> None:
    """With a tiny clip, other labels give the same model, which the noise has moved."""
    alone = {"evaluate": "none"} if name in CATALOGUE and CATALOGUE[name].kind == "personal" else {}
    alone |= {"fedbn": {"private": ["*.bias"]}}.get(name, {})
    tables = MORE.get(name, {"course": {"name": name, **alone}}) | {
        "privacy": {"clip": 1e-12, "noise_multiplier": 1e12}
    }
    first, second = setup_of(**tables), setup_of(**tables)
    rows = second.dataset.train_indices
    second.dataset.y[rows] = 9 - second.dataset.y[rows]
    one, other = simulate(first), simulate(second)
    model, again = (each.own[1] if name == "local" else each.params for each in (one, other))
    torch.testing.assert_close(model, again, atol=1e-6, rtol=0)
    assert float((model - first.model.initial).std()) > 1e-3
    skips_rounds = name in ("fedasync", "gossip-learning", "plexus", "teleportation")
    assert set(charges(first)) <= ({1, 2} if skips_rounds else {2})
    assert not any("train_loss" in done.metrics for done in one.rounds)


@pytest.mark.parametrize("name", ["local", "fedper"])
def test_a_client_that_was_never_drawn_ends_within_its_budget(name: str) -> None:
    setup = setup_of(course={"name": name, "evaluate": "none", "fraction": 0.25})
    assert len(simulate(setup).rounds) == 2 and sum(charges(setup)) == 2


def test_a_robust_agreement_measures_no_model_on_the_examples(monkeypatch: pytest.MonkeyPatch) -> None:
    async def forbidden(*arguments: object) -> None:
        pytest.fail("a model was measured")

    monkeypatch.setattr("p2pfl.rounds.learner.Learner.evaluate", forbidden)
    course = {"name": "dpsgd", "finish": "agree", "evaluate": "none", "robust": {"rule": "median"}}
    assert not simulate(setup_of(course=course, topology={"family": "full"})).own


def test_a_course_learns_within_its_epsilon() -> None:
    setup = setup_of(
        course={"rounds": 10},
        topology={"n": 3},
        data={"subsample": 1.0},
        model={"name": "logistic"},
        train={"steps": 5, "batch_size": 128, "lr": 2.0},
        privacy={"noise_multiplier": 0.0, "epsilon": 3.0},
    )
    assert simulate(setup).rounds[-1].metrics["accuracy"] > 0.8
    report = setup.report()
    assert report is not None
    assert 2.95 < report.epsilon <= 3.0


@pytest.mark.parametrize(
    ("name", "more", "least"),
    [
        ("hierarchical", {"edge_rounds": 3}, 2.95),
        ("fedbuff", {"goal": 2}, 1.0),
        ("adpsgd", {}, 2.95),
        *(
            (name, {}, 1.0)
            for name in ("fedasync", "choco", "swift", "epidemic", "gossip-learning", "gossip-diloco", "plexus")
        ),
    ],
)
def test_the_epsilon_is_that_of_the_steps_taken(name, more, least, monkeypatch) -> None:
    taken, noisy_mean = defaultdict(Counter), Clipper.noisy_mean

    def counted(self, size, source):
        taken[tuple(self._shard.indices.tolist())][size / len(self._shard), self._steps.multiplier] += 1
        return noisy_mean(self, size, source)

    setup = setup_of(
        course={"name": name, "rounds": 4, **more},
        topology={"n": 7},
        partition={"scheme": "iid"},
        devices={"examples_per_second": 10.0, "spread": 1.0},
        privacy={"noise_multiplier": 0.0, "epsilon": 3.0},
    )
    monkeypatch.setattr(Clipper, "noisy_mean", counted)
    simulate(setup)
    report, epsilons = setup.report(), []
    for (((rate, multiplier), steps),) in {tuple(each.items()) for each in taken.values()}:
        step = PoissonSampledDpEvent(rate, GaussianDpEvent(multiplier))
        epsilons.append(
            PLDAccountant(value_discretization_interval=1e-3).compose(step, steps).get_epsilon(report.delta)
        )
    assert report.epsilon == pytest.approx(max(epsilons), rel=0.005)
    assert least < report.epsilon <= 3.0


def simulate_own(before):
    """A course whose clients await `before(learner, model)`, and then train. It declares nothing."""

    class Mine(Training):
        async def train(self, learner, received, round):
            await before(learner, received)
            return await super().train(replace(learner, train=replace(learner.train, steps=1)), received, round)

    mine = server_algorithm("mine", FedAvgSettings, lambda learner, _: replace(averaging(learner), local=Mine))
    with patch.object(Setup, "algorithm", mine):
        setup = setup_of(course={"server_optimizer": "adam"})
        simulate(setup)
    return setup


def test_an_own_algorithm_pays_for_each_of_its_trainings() -> None:
    setup = simulate_own(lambda learner, x: learner.fit(x, 0, train=replace(learner.train, steps=1)))
    assert charges(setup) == [4] * 4


@pytest.mark.parametrize(
    "read",
    [
        lambda learner, x: learner.evaluate(x, learner.measured),
        lambda learner, x: learner.outputs(x, learner.shard),
        lambda learner, x: learner.clipped_sum(x, learner.shard, None),
        lambda learner, x: learner.fit(x, 0, task=learner.model.task),
        lambda learner, x: replace(learner, private=None).fit(x, 0),
        lambda learner, x: learner.training_shard.labels,
    ],
)
def test_an_own_algorithm_cannot_read_examples_in_another_way(read) -> None:
    with pytest.raises(ConfigError, match=r"privacy\.unit"):
        simulate_own(read)


async def test_a_training_that_failed_pays_for_the_next_one() -> None:
    setup, compute = setup_of(), Inline()
    learner = setup.context(1, compute).learner
    with patch.object(Inline, "run", side_effect=MemoryError):
        for _ in range(3):
            with pytest.raises(ComputeError):
                await learner.fit(setup.model.initial, 0)
    for round in range(2):
        await learner.fit(setup.model.initial, round)
    assert len(setup.budgets.accounts[1].ledger.charges) == 2
    with pytest.raises(PrivacySpent):
        await learner.fit(setup.model.initial, 1)


def test_each_simulation_of_a_course_has_the_whole_budget() -> None:
    setup = setup_of()
    for _ in range(2):
        assert [each.participants for each in simulate(setup).rounds] == [4, 4]
    assert charges(setup) == [4] * 4


async def test_each_training_is_charged_and_has_noise_of_its_own() -> None:
    setup = setup_of(privacy={"deterministic_noise": False})
    learner = setup.context(1, Inline()).learner
    first, again = [await learner.fit(setup.model.initial, 0) for _ in range(2)]
    assert not torch.equal(first.params, again.params)
    assert math.isnan(first.loss)
    assert charges(replace(setup, shards={1: setup.shards[1]})) == [2]
    with pytest.raises(PrivacySpent):
        await learner.fit(setup.model.initial, 1, train=replace(learner.train, steps=3))


@pytest.mark.parametrize(
    ("field", "tables"),
    [
        *(("privacy.unit", {"course": {"name": name}}) for name in ("fedproto", "ifca", "qfedavg", "pens", "ditto")),
        ("train.function", {"train": {"function": "math:sqrt"}}),
        ("train.sam_rho", {"train": {"sam_rho": 0.1}}),
        ("model.name", {"model": {"name": "own"}}),
        ("course.evaluate", {"course": {"evaluate": "clients"}}),
        ("course.evaluate", {"course": {"name": "choco", "evaluate": "clients"}}),
        ("course.keep", {"course": {"name": "dpsgd", "keep": "best", "best_by": "train_loss"}}),
        ("course.finetune_epochs", {"course": {"finetune_epochs": 1}}),
        ("data.standardise", {"data": {"standardise": True}}),
        ("attack.radius", {"attack": {"name": "backdoor", "seats": [1], "radius": 1.0}}),
        ("data.missing", {"data": {"missing": "fill"}}),
        ("normalisation", {"model": {"name": "resnet8", "parameters": {"norm": "batch"}}}),
    ],
)
def test_other_ways_to_read_examples_are_refused(field: str, tables: dict[str, dict[str, Any]]) -> None:
    with pytest.raises(ConfigError, match=field):
        setup_of(**tables)


def test_a_site_that_trains_with_its_own_code_is_refused() -> None:
    context = setup_of().context(1, Inline())
    bare = BareModel.like(first_of(context.learner.model.module), "float32")
    with pytest.raises(ConfigError, match=r"privacy\.unit"):
        replace(context, learner=replace(context.learner, model=bare, private=None))


def of_patients(folder: Path, **privacy: Any) -> Any:
    """Three sites, each with 60 rows of 12 patients."""
    for seat in (1, 2, 3):
        patients(folder / f"{seat}.csv", patient=[f"p{row % 12}" for row in range(60)])
    return course(
        str(folder / "{seat}.csv"),
        course={"rounds": 2, "evaluate": "none"},
        data={"person": "patient", "labels": ["ill", "well"], "ranges": {"age": [0, 100], "pressure": [0, 250]}},
        train={"batch_size": 4},
        privacy=PRIVACY | privacy,
    )


def test_persons_are_the_units_and_no_feature(tmp_path: Path) -> None:
    setup = prepare(of_patients(tmp_path))
    assert setup.dataset.features == ("age", "pressure")
    simulate(setup)
    assert setup.budgets is not None
    assert setup.budgets.accounts[1].spent.steps == ((4 / 48, 1.0, 2 * 12),)  # by the rows, without the test share


def test_persons_need_a_table() -> None:
    with pytest.raises(ConfigError, match=r"data\.person"):
        setup_of(
            data={
                "person": "who",
            },
            partition={"scheme": "own"},
        )


async def test_hosts_train_privately_and_charge_their_ledgers(tmp_path: Path) -> None:
    config = of_patients(tmp_path, deterministic_noise=False, noise_multiplier=1000.0)
    models = await played(
        Sites(tmp_path, config, min_rows=7), {seat: str(tmp_path / f"{seat}.csv") for seat in (1, 2, 3)}
    )
    assert all(torch.equal(model, models[0]) for model in models.values())
    assert float(models[0].std()) == pytest.approx(0.1 * 1000 / 4 * math.sqrt(24 / 3), rel=0.3)
    for seat in (1, 2, 3):
        path = tmp_path / f"site{seat}" / "ledgers" / f"examples-{USUAL_DATA}.ledger"
        with closing(PrivacyLedger(path.stem, path)) as ledger:
            assert len(ledger.charges) == 2
