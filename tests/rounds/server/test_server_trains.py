"""With course.server_trains, seat 0 is the server and a client."""

import asyncio
from dataclasses import replace
from typing import Any

import pytest
import torch

from p2pfl.algorithms.server.fedavg import FEDAVG
from p2pfl.compute.inline import Inline
from p2pfl.compute.job import FitJob
from p2pfl.course.build import Setup, prepare
from p2pfl.course.building.notes import privacy_notes
from p2pfl.course.config import from_mapping, to_mapping
from p2pfl.course.policy.readers import who_can_read
from p2pfl.course.policy.rules import SiteFacts, breaches
from p2pfl.course.policy.terms import Terms
from p2pfl.course.simulation.checkpoint import Checkpoint, RunTotals
from p2pfl.course.simulation.run import simulate
from p2pfl.course.status.of_setup import facts_of
from p2pfl.errors import ConfigError, CourseError
from p2pfl.node.events import RoundEnded, UpdateMissing
from p2pfl.privacy.policy import Policy
from p2pfl.rounds.algorithm import SeatContext
from p2pfl.rounds.learner import seed_of
from p2pfl.rounds.privacy_names import PRIVACY
from p2pfl.rounds.secure.masked_client import PledgedTrainer
from p2pfl.rounds.server.settings import FedAvgSettings
from p2pfl.topology.families import build
from tests.rounds.kit import Played, Roles, fit

pytestmark = pytest.mark.slow


def prepared(tables: dict[str, Any] | None = None, **course: Any) -> Setup:
    usual = {
        "course": {"name": "fedavg", "rounds": 1, "server_trains": True, **course},
        "topology": {"n": 3},
        "data": {"subsample": 0.1},
        "model": {"name": "logistic"},
        "partition": {"scheme": "dirichlet"},
    }
    return prepare(from_mapping(usual | (tables or {})))


def test_the_model_is_the_weighted_mean_of_three_updates() -> None:
    setup = prepared()
    outcome, shards = simulate(setup), setup.shards
    assert list(shards) == [0, 1, 2]
    trained = [
        len(shard) * fit(setup.model.initial, setup.model, shard, setup.config.train, seed_of(0, "fit", 0, seat)).params
        for seat, shard in shards.items()
    ]
    torch.testing.assert_close(outcome.params, sum(trained) / len(setup.dataset.train))
    assert not outcome.own


def test_the_server_measures_on_its_own_rows_too() -> None:
    setup = prepared({"partition": {"scheme": "dirichlet", "consistent": True}}, evaluate="both")
    metrics = simulate(setup).rounds[-1].metrics
    assert len(setup.tests[0]) > 0
    assert metrics["client_loss"] == pytest.approx(metrics["loss"], rel=1e-5)


@pytest.mark.smoke
@pytest.mark.parametrize("name", ["scaffold", "feddyn"])
def test_a_checkpoint_keeps_the_state_of_the_servers_client(name: str) -> None:
    setup = prepared(name=name, rounds=3)
    assert torch.equal(simulate(setup, start=Checkpoint(RunTotals(every=1))).params, simulate(setup).params)


def test_a_compressed_update_of_the_server_counts() -> None:
    coded = simulate(prepared({"compress": {"up": {"values": "uniform", "bits": 8}}}))
    assert coded.rounds[0].participants == 3
    torch.testing.assert_close(coded.params, simulate(prepared()).params, atol=1e-3, rtol=0)


@pytest.mark.parametrize("sampler", ["uniform", "power-of-choice", "oort", "responsiveness", "grouped"])
def test_the_server_is_drawn_like_a_client(sampler: str) -> None:
    outcome = simulate(prepared({"topology": {"n": 4}}, sampler=sampler, fraction=0.5, groups=2, rounds=4))
    assert [each.participants for each in outcome.rounds] == [2] * 4


def test_the_status_shows_a_server_and_three_nodes_that_train() -> None:
    facts = facts_of(prepared(), 0, ())
    assert (facts.view, facts.learners) == ("server", 3)


@pytest.mark.parametrize(
    "course",
    [
        *({"name": name} for name in ("fedbuff", "ditto", "apfl", "local")),
        {"finetune_epochs": 1},
    ],
)
def test_courses_that_cannot_have_it_refuse_it(course: dict[str, Any]) -> None:
    with pytest.raises(ConfigError, match=r"course\.server_trains"):
        prepared(**course)


@pytest.mark.parametrize("privacy", PRIVACY[1:])
def test_a_secure_sum_of_three_sites_gives_the_plain_model(privacy: str) -> None:
    setup = prepared(privacy=privacy, rounds=2, secagg={"bits": 24, "most_examples": 144})
    outcome = simulate(setup)
    assert [each.participants for each in outcome.rounds] == [3, 3]
    torch.testing.assert_close(outcome.params, simulate(prepared(rounds=2)).params, atol=1e-5, rtol=0)
    for said in (*privacy_notes(setup.config), who_can_read(to_mapping(setup.config), "client").detail):
        assert "the other two" in said


def test_the_server_is_in_one_group() -> None:
    setup = prepared({"topology": {"n": 9}}, privacy="secagg", robust={"rule": "median", "groups": 3})
    assert simulate(setup).rounds[0].participants == 9


def broken(policy: Policy, n: int, seat: int | None = None) -> list[str]:
    terms = Terms({"course": {"name": "fedavg", "privacy": "secagg", "server_trains": True}, "topology": {"n": n}})
    return [each.rule for each in breaches(policy, terms, SiteFacts(seat=seat))]


def test_a_policy_does_not_count_the_hub() -> None:
    assert not broken(Policy(), 3)
    for policy in (Policy(require="secure-sum"), Policy(min_cohort=3), Policy(min_threshold=0.5)):
        assert broken(policy, 3) == policy.sum_rules
        assert not broken(policy, 4) and not broken(policy, 3, seat=0)
    assert broken(Policy(min_cohort=5), 5) == ["min_cohort"]
    assert broken(Policy(min_threshold=0.7), 4) == ["min_threshold"]  # 3 of 4 shares, but 2 of 3 other sites
    assert not broken(Policy(min_threshold=0.7), 4, seat=0)


def played(settings: FedAvgSettings, n: int, policy: Policy, *, clients_know: bool = True) -> Played:
    """A course whose clients have this policy, and may have a course in which the server does not train."""

    def recast(seat: int, roles: Roles) -> Roles:
        if not seat:
            return roles
        context = SeatContext(seat, course.topology, course.learner(seat), settings, floors=policy.floors)
        (role,) = FEDAVG.play(context)
        assert isinstance(role, PledgedTrainer)
        role._secrecy = replace(role._secrecy, server_trains=clients_know)
        return (role,)

    course = Played(FEDAVG, settings, build("star", n), recast=recast)
    return course.play()


@pytest.mark.parametrize("privacy", ["secagg", "additive"])
@pytest.mark.usefixtures("few_retries")
def test_a_client_does_not_count_the_hub_in_a_session(privacy: str) -> None:
    settings = FedAvgSettings(rounds=1, privacy=privacy, server_trains=True)
    assert played(settings, 4, Policy(min_cohort=3)).told(RoundEnded)[0].participants == 4
    for policy in (Policy(min_cohort=4), Policy(min_threshold=0.7)):
        with pytest.raises(CourseError):
            played(settings, 4, policy)
    with pytest.raises(CourseError):
        played(settings, 4, Policy(), clients_know=False)


class Slow(Inline):
    async def run(self, job: Any) -> Any:
        await asyncio.sleep(100 if isinstance(job, FitJob) else 0)
        return await super().run(job)


@pytest.mark.smoke
@pytest.mark.parametrize("privacy", ["plain", "secagg"])
def test_a_server_that_is_late_loses_only_its_own_update(privacy: str) -> None:
    settings = FedAvgSettings(rounds=2, privacy=privacy, server_trains=True, deadline_seconds=50)

    def recast(seat: int, roles: Roles) -> Roles:
        return roles if seat else FEDAVG.play(SeatContext(0, course.topology, course.learner(0, Slow()), settings))

    course = Played(FEDAVG, settings, build("star", 4), recast=recast)
    assert [each.participants for each in course.play().told(RoundEnded)] == [3, 3]
    assert [each.cause for each in course.told(UpdateMissing)] == ["late", "late"]
