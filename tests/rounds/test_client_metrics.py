"""What clients have found, as one."""

import math

import pytest
from hypothesis import given
from hypothesis import strategies as st

from p2pfl.learn.specs import CLIENT, MetricsSpec
from p2pfl.rounds.client_metrics import ClientScores, ClientsEvaluated, weighted_mean
from p2pfl.rounds.messages import Rating, Score


def score(examples, **metrics):
    return Score(Rating(metrics, examples), {})


def scores(*clients, own=(), wanted=("mean",)):
    found = ClientScores(MetricsSpec(own=own, clients=wanted))
    for seat, one in enumerate(clients, 1):
        found.take(seat, one)
    return found


def test_the_mean_is_weighted_by_examples_and_others_are_told_beside_it():
    found = scores(score(1, loss=1.0), score(3, loss=5.0))
    assert found.metrics(CLIENT) == {"client_loss": 4.0, "client_loss_mean": 3.0}
    assert scores(score(1, loss=1.0), score(3, loss=5.0), wanted=()).metrics(CLIENT) == {"client_loss": 4.0}


def test_odd_names_and_values_that_are_no_numbers_do_not_count():
    odd = score(1, loss=float("inf"), f1=0.5, **{"<made up>": 7.0, "x" * 49: 1.0})
    assert scores(odd, score(2, loss=2.0), own=("m:f1",)).metrics(CLIENT) == {
        "client_loss": 2.0, "client_f1": 0.5, "client_loss_mean": 2.0, "client_f1_mean": 0.5,
    }  # fmt: skip
    assert scores(odd, wanted=()).metrics(CLIENT) == {"client_f1": 0.5}


def test_one_client_cannot_displace_the_further_metrics_of_others():
    flood = score(1, **{f"a{number}": 0.0 for number in range(100)})
    found = scores(flood, score(1, test_auc=0.5), score(3, test_auc=1.0), wanted=()).metrics(CLIENT)
    assert (len(found), found["client_test_auc"]) == (32, 0.875)


def test_who_speaks_for_several_gives_each():
    below = scores(score(1, loss=1.0), score(3, loss=5.0))
    assert below.merged(each=False).clients == {}
    above = ClientScores(MetricsSpec(clients=("mean",)))
    above.take(9, below.merged(each=True))
    above.take(3, score(4, loss=0.0))
    assert above.metrics(CLIENT) == {"client_loss": 2.0, "client_loss_mean": 2.0}
    assert above.by_client == {1: {"loss": 1.0}, 2: {"loss": 5.0}, 3: {"loss": 0.0}}
    assert str(ClientsEvaluated(4, above.by_client)) == "3 clients have evaluated the model of round 4"


def test_nobody_is_remembered_where_only_the_mean_is_wanted():
    assert scores(score(1, loss=1.0), wanted=()).by_client == {}


def test_weighted_mean():
    assert weighted_mean([(1.0, 1), (None, 5), (4.0, 2)]) == pytest.approx(3.0)
    assert weighted_mean([(1.0, 0)]) is None is weighted_mean([])


@pytest.mark.slow
@given(st.lists(st.tuples(st.none() | st.floats(-1e9, 1e9), st.integers(0, 1000))), st.randoms(use_true_random=False))
def test_the_mean_of_what_is_there_is_the_same_in_any_order(weighted, random):
    mean = weighted_mean(weighted)
    shuffled = random.sample(weighted, len(weighted))
    assert weighted_mean(shuffled) == mean
    there = [(value, weight) for value, weight in weighted if value is not None and weight]
    assert (mean is None) == (not there)
    if there:
        total = sum(weight for _, weight in there)
        assert math.isclose(mean, sum(v * w for v, w in there) / total, rel_tol=1e-9, abs_tol=1e-3)
