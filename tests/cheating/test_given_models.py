"""A member notices forged weights also where the leader has moved on to a later result."""

from types import SimpleNamespace

from p2pfl.peer_protocol.calls.given_models import GivenModels
from p2pfl.peer_protocol.calls.identity import CallId, Position
from p2pfl.peer_protocol.calls.results import GroupState


def global_model(round, digest, first="true"):
    call = CallId("round.average", position=Position(stage=1, round=round))
    return SimpleNamespace(call=call, start=call, version=round, digest=digest, loop=SimpleNamespace(first=first))


def given(*results):
    models = GivenModels()
    for result in results:
        models.note(result)
    return models


def state_with(result):
    return GroupState(results={result.call.key: result})


def test_a_later_round_must_descend_from_the_same_first_weights():
    models = given(global_model(0, "a"))
    assert not models.contradict(state_with(global_model(1, "b")))
    assert models.contradict(state_with(global_model(1, "b", first="forged")))


def test_a_second_model_for_one_round_does_not_erase_the_first():
    second = global_model(0, "b")
    assert not given(second, second).contradict(state_with(second))
    assert given(global_model(0, "a"), second).contradict(state_with(second))


def test_a_model_that_the_state_has_dropped_counts_as_replaced():
    model = global_model(0, "a")
    assert not given(model).are_behind(state_with(model), stage=1)
    assert given(model).are_behind(GroupState(), stage=1)
