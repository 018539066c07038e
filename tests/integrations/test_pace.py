"""The steps that each round gets."""

from hypothesis import given
from hypothesis import strategies as st

from p2pfl.integrations.pace import PlannedRound, StepPlanner, TrainerLength


def played(length: TrainerLength, rounds: int, numbers: list[int]) -> list[PlannedRound]:
    pace = StepPlanner(length, rounds, by_epoch=False)
    plans = [pace.plan(numbers[0], 0)]
    for number in numbers[1:]:
        plans.append(pace.plan(number, plans[-1].end))
    return plans


@given(st.integers(1, 30), st.integers(0, 300), st.integers(1, 9))
def test_sites_of_any_size_are_at_one_fraction_of_their_schedules(rounds, spare, every):
    steps = rounds + spare
    plans = played(TrainerLength(steps, every, True, "epochs"), rounds, list(range(rounds)))
    for number, plan in enumerate(plans):
        assert plan.first < steps
        assert plan.first < plan.end
        assert abs(plan.first - steps * number / rounds) <= every
    assert plans[-1].end >= steps


def test_a_repeated_round_takes_its_steps_from_those_that_follow():
    plans = played(TrainerLength(40, 10, False, "max_steps"), 4, [0, 1, 1, 2, 3])
    assert [plan.end for plan in plans] == [10, 20, 26, 33, 40]


def test_a_trainer_with_steps_to_spare_repeats_a_round_in_full():
    plans = played(TrainerLength(99, 10, False, "max_steps"), 3, [0, 0, 1, 2])
    assert [plan.end for plan in plans] == [10, 20, 30, 40]


def test_a_trainer_keeps_its_count_in_a_round_that_it_could_never_reach():
    pace = StepPlanner(TrainerLength(30, 10, False, "max_steps"), 10**12, by_epoch=False)
    assert pace.plan(5000, 0) == PlannedRound(0, 10)
    assert pace.rounds_within_reach(0) == 3
