"""The common model depends only on which changes a node has."""

from dataclasses import replace
from random import Random

import pytest
import torch

from p2pfl.aggregators.robust import Updates, robust
from p2pfl.aggregators.rules import STREAMS, rules_where
from p2pfl.aggregators.spec import RobustSpec
from p2pfl.learn.compression.settings import UpSpec
from p2pfl.learn.model_building import build_model
from p2pfl.learn.specs import ModelSpec
from p2pfl.rounds.streaming.change_log import ChangeId, ChangeLog, FragmentChange
from p2pfl.rounds.streaming.combination import combined
from p2pfl.rounds.streaming.common_model import CommonModel
from p2pfl.rounds.streaming.fragments import Fragments
from tests.rounds.kit import dataset


@pytest.fixture
def start():
    return CommonModel.initial(Fragments(build_model(ModelSpec("logistic"), dataset(), 0), 2, UpSpec()), 1.0)


def change(start, work, values):
    return FragmentChange(work, start.fragments.encode(torch.zeros(325) + values, torch.empty(0), 0))


def test_changes_count_by_their_work_and_unusable_ones_not_at_all(start):
    given = [(10, 1.0), (30, 5.0), (99, torch.nan), (99, 1e20)]
    found = start.before(2, {ChangeId(1, seat): change(start, *each) for seat, each in enumerate(given)})
    assert torch.allclose(found.params() - start.params(), torch.tensor([0.0, 4.0]).repeat(325))
    assert set(found.refused) == {(1, 2), (1, 3)}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_neither_the_order_of_arrival_nor_a_restart_changes_a_bit(start, seed):
    rng, noise = Random(seed), torch.Generator().manual_seed(seed)
    log, found = ChangeLog(), start
    for number in rng.sample(range(30), 25):
        log.add(ChangeId(*divmod(number, 5)), change(start, rng.randint(1, 99), torch.randn(325, generator=noise)))
        found = found.before(rng.randrange(7), log.changes)
        state, log = log.state(found.applied), ChangeLog()
        assert log.resume(state) == found.applied
    assert torch.equal(found.before(6, log.changes).total, start.before(6, log.changes).total)
    assert not found.before(0, log.changes).total.any()


def test_one_huge_change_counts_as_ten_usual_ones(start):
    given = [(1, 1.0), (1, 1.0), (1, 1.0), (1, 1e5)]
    found = start.before(1, {ChangeId(0, seat): change(start, *each) for seat, each in enumerate(given)})
    assert float((found.params() - start.params()).max()) == pytest.approx((3 + 10) / 4, rel=1e-3)


@pytest.mark.parametrize("rule", [rule for rule in rules_where(lambda row: STREAMS in row.places) if rule != "mean"])
def test_the_rules_agree_with_those_of_a_server_and_ignore_claimed_work(rule):
    spec, noise = RobustSpec(rule=rule, byzantine=2), torch.Generator().manual_seed(0)
    vectors = [torch.randn(50, generator=noise) * scale for scale in (1, 2, 1, 300, 1, 0.1, 1)]
    found = combined([(10**at, vector) for at, vector in enumerate(vectors)], spec)
    assert torch.allclose(found, robust(Updates(vectors, torch.zeros(50)), spec), atol=1e-3)


def test_a_round_with_too_few_changes_for_the_rule_moves_nothing(start):
    robustly = replace(start, rule=RobustSpec(rule="median"))
    changes = {ChangeId(0, seat): change(start, 1, 1.0) for seat in range(2)}
    early = robustly.before(1, changes)
    assert not early.total.any() and early.before(1, changes | {ChangeId(0, 2): change(start, 1, 9.0)}).total.any()


def test_signatures_survive_a_restart_and_older_states_have_none(start):
    log, name = ChangeLog(), ChangeId(0, 1)
    log.add(name, change(start, 1, 1.0)._replace(signature="signed"))
    state = log.state(set())
    log.resume(state)
    assert log.changes[name].signature == "signed"
    log.resume({key: value for key, value in state.items() if key != "signatures"})
    assert log.changes[name].signature == ""
