"""Nodes that have spent the budget of a course: the others go on, or the course ends with its last model."""

import pytest

from p2pfl.course.build import Setup
from p2pfl.node.events import CourseEnded, RoundEnded, RoundStarted
from tests.rounds.election.peers import Peers
from tests.rounds.server.wrappers.test_noisy_peers import charges, peers, prepared

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::p2pfl.privacy.noise.DeterministicNoise")]

both = pytest.mark.parametrize("coordinator", ["fixed", "elect"])


def short_of_a_round(setup: Setup, *seats: int) -> Peers:
    """Run a course in which a restart has cost these seats one training."""
    for seat in seats:
        setup.budgets.account(seat, setup.data_of(seat), "").charge(0)
    run = peers(setup, examples_per_second=1000).run()
    assert max(map(len, charges(setup).values())) == setup.config.course.rounds
    return run


def updates(run: Peers) -> list[int]:
    return [each.participants for each in run.told(RoundEnded, 0)]


@both
@pytest.mark.parametrize("seat", [0, 2])
def test_the_others_go_on_without_a_spent_node_even_if_it_leads(coordinator: str, seat: int) -> None:
    run = short_of_a_round(prepared("ldp", 4, "example", coordinator=coordinator, rounds=3, privacy="secagg"), seat)
    assert updates(run) == [4, 4, 3]
    assert len(run.told(RoundStarted, 0)) == 3
    assert len({run.model(each) for each in range(4)}) == 1


@both
@pytest.mark.parametrize(("mode", "spent"), [("ddp", (0, 2)), ("ldp", (0, 1, 2, 3))])
def test_a_course_ends_with_its_last_model_if_too_few_have_a_budget(
    coordinator: str, mode: str, spent: tuple[int, ...]
) -> None:
    run = short_of_a_round(prepared(mode, 4, coordinator=coordinator, rounds=3), *spent)
    assert updates(run) == [4, 4, 0]
    (reason,) = {each.reason for each in run.told(CourseEnded)}
    assert reason.startswith(f"the privacy budget is spent at {', '.join(f'seat {seat}' for seat in spent)}, so")
    whole = peers(prepared(mode, 4, coordinator=coordinator, rounds=2), examples_per_second=1000).run()
    assert len({run.model(seat) for seat in range(4)}) == 1
    assert mode == "ddp" or run.model(0) == whole.model(0)  # each masked sum rotates and rounds in its own way


def test_a_course_ends_if_peers_demand_more_than_have_a_budget() -> None:
    """Each of eight peers wants half of them in a sum."""
    setup = prepared("ldp", 8, "example", coordinator="elect", rounds=2, privacy="secagg")
    assert updates(short_of_a_round(setup, 0, 1, 2, 3, 4)) == [8, 0]


def test_a_server_that_adds_the_noise_ends_the_course_when_it_is_spent() -> None:
    run = short_of_a_round(prepared("cdp", 4, rounds=3, server_trains=False), 0)
    assert updates(run) == [3, 3, 0]
    assert "spent at the server" in run.told(CourseEnded, 0)[0].reason
