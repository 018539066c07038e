"""Sites with PEFT's adapters end with one function, or stop with a cure."""

import copy

import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.errors import ConfigError, InvalidTree, PolicyError
from p2pfl.peer_protocol.calls.frozen import FrozenHashes
from p2pfl.script.backend.models import shared_model
from tests.script.simulation.test_scripts import outage

pytestmark = pytest.mark.slow
PLACES = pytest.mark.parametrize("place", [{}, {"topology.family": "star"}], ids=["peers", "star"])
ROWS = torch.arange(48.0).reshape(3, 2, 8).sin()


def classifier(head_seed, body_seed=0, config=None):
    """A pretrained body, and a new head."""
    import peft

    torch.manual_seed(body_seed)
    body = nn.Linear(8, 8)
    torch.manual_seed(head_seed)
    config = config or peft.LoraConfig(r=2, target_modules=["0"], modules_to_save=["1"])
    return peft.get_peft_model(nn.Sequential(body, nn.Linear(8, 4)), config)


def step(model, index):
    model.zero_grad()
    (model(ROWS[index]) - 1).square().mean().backward()
    for each in model.parameters():
        if each.grad is not None:
            each.data -= 0.1 * each.grad


def simulate(model_of, settings, during=lambda model, round: None):
    """The first and the last model of each site."""

    def function():
        with p2pfl.Group(patience=3600) as group:
            model = model_of(group.index)
            first = None
            for round in group.rounds(model, 3):
                first = first or copy.deepcopy(model)
                step(model, group.index)
                during(model, round)
                round.average()
        return first, model

    return p2pfl.simulate(function, nodes=3, train_seconds=10, settings=settings)


def assert_as_by_hand(outcome):
    model = outcome.results[0][0]
    for _ in range(3):
        copies = [copy.deepcopy(model) for _ in ROWS]
        for index, each in enumerate(copies):
            step(each, index)
        for mean, *own in zip(model.parameters(), *(each.parameters() for each in copies), strict=True):
            mean.data = torch.stack(own).mean(0).detach()
    for _, last in outcome.results:
        torch.testing.assert_close(last(ROWS), model(ROWS), atol=1e-4, rtol=0)


@PLACES
def test_a_classifier_with_lora_needs_no_seed(place, tmp_path):
    seeds = iter(range(9))  # a restart draws another head too
    outcome = simulate(lambda _: classifier(next(seeds)), place | outage(tmp_path, "1,15,0", "1,17,1"))
    assert outcome.sites[1].restarts == 1
    assert_as_by_hand(outcome)


@PLACES
def test_a_run_whose_digest_covers_the_originals_goes_on(place, tmp_path, monkeypatch):
    monkeypatch.setattr("p2pfl.modules.kinds.unused_originals", lambda _: set())
    settings = place | outage(tmp_path, "1,15,0", "1,17,1")
    outcome = simulate(lambda _: classifier(0), settings, lambda *_: monkeypatch.undo())
    assert outcome.sites[1].restarts == 1
    assert_as_by_hand(outcome)


@PLACES
def test_a_frozen_matrix_that_differs_is_named(place):
    with pytest.raises((ConfigError, InvalidTree), match=r"first in base_model.model.0.base_layer.weight; .* seed"):
        simulate(lambda index: classifier(0, body_seed=index == 2), place)


@pytest.mark.parametrize("place", [{}, {"course.name": "fedper", "unmasked": True}], ids=["peers", "local layers"])
@pytest.mark.filterwarnings("ignore:Specified to not save vera_A")
def test_other_random_projections_are_refused(place):
    import peft

    def model_of(index):
        config = peft.VeraConfig(r=2, target_modules=["0", "1"], projection_prng_key=index // 2, save_projection=False)
        return classifier(0, config=config)

    with pytest.raises((ConfigError, InvalidTree), match="projection_prng_key differs"):
        simulate(model_of, place)


def merge_and_unmerge(model, _):
    model.merge_adapter()
    model.unmerge_adapter()


def allocate_ranks(model, round):
    model.base_model.update_and_allocate(round.number + 1)


@pytest.mark.parametrize(
    ("during", "said"),
    [(merge_and_unmerge, "base_layer.weight.*merge a copy"), (allocate_ranks, "rank_pattern.*update_and_allocate")],
)
def test_a_change_that_no_mean_gets_names_its_cure(during, said):
    import peft

    def model_of(_):
        adalora = peft.AdaLoraConfig(init_r=4, target_r=2, total_step=3, target_modules=["0"])
        return classifier(0, config=adalora if during is allocate_ranks else None)

    with pytest.raises(PolicyError, match=said):
        simulate(model_of, {}, during)


def test_an_original_that_is_in_use_is_compared():
    originals = {f"base_model.model.1.original_module.{name}" for name in ("weight", "bias")}
    model = classifier(0)
    assert shared_model(model).unused() == originals
    with model.disable_adapter():
        assert not shared_model(model).unused()
    head = model.base_model.model[1]
    model.base_model.model.append(nn.Linear(4, 4))[2].bias = head.original_module.bias
    assert shared_model(model).unused() == {name for name in originals if name.endswith("weight")}


def test_only_large_matrices_have_a_hash_of_their_own():
    tensors = {"a": torch.zeros(500), "b": torch.zeros(3, 3), "c": torch.zeros(8, 8), "d": torch.zeros(8, 8)}
    own = FrozenHashes(tensors.items())

    def with_other(names):
        return FrozenHashes((name, each + (name in names)) for name, each in tensors.items())

    assert with_other("ab").meanings == own.meanings
    for names, said in ("b", "somewhere in a and b;"), ("ad", "first in d;"), ("cd", "first in c;"):
        other = with_other(names)
        assert said in own.difference(other.digest, other.meanings)
    assert not own.difference(own.digest, {})
