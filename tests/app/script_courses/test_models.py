"""The sites of a star must agree on their models, and only some buffers leave with the first weights."""

from types import SimpleNamespace

import numpy as np
import pytest
import torch
from torch import nn

import p2pfl
from p2pfl.app.host.joining.given_buffers import with_checked_buffers
from p2pfl.app.terminal.console import LoggedDisplay
from p2pfl.errors import ConfigError, PolicyError
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.first_model import FirstModel
from tests.app.script_courses.test_courses import STAR, run

pytestmark = pytest.mark.slow
PLAIN_STAR = {**STAR, "unmasked": True}


def training(model_of, **options):
    def function():
        with p2pfl.Group(**options) as group:
            model = model_of(group.index)
            for round in group.rounds(model, 2):
                model[0].bias.data += 1
                round.average(20)
        return model

    return function


def network(outputs=2, frozen=None, largest=None):
    model = nn.Sequential(nn.Linear(4, outputs))
    if frozen is not None:
        model[0].weight.requires_grad_(False).fill_(frozen)
    if largest is not None:
        model.register_buffer("largest", torch.full((2,), largest))
    return model


@pytest.mark.parametrize(
    ("first", "other", "said"),
    [
        (network, lambda: network(3), r"has 0.bias \(2,\), yours has 0.bias \(3,\)"),
        (network, lambda: network().append(nn.Linear(2, 2)), r"1.weight \(2, 2\).*which the course does not train"),
        (lambda: network().append(nn.Linear(2, 2)), network, r"1.weight \(2, 2\).*which your model lacks"),
        (lambda: network(frozen=1), lambda: network(frozen=2), "other frozen parameters"),
    ],
    ids=["wider", "longer", "shorter", "frozen"],
)
def test_another_model_is_refused(first, other, said):
    with pytest.raises(ConfigError, match=said):
        run(training(lambda index: other() if index else first()), PLAIN_STAR, 2)


@pytest.mark.parametrize("other", [5.0, 6.0])
def test_the_sender_names_its_buffers_and_a_site_with_others_is_warned(other, caplog, capsys):
    models = run(training(lambda index: network(largest=other if index else 5.0)), PLAIN_STAR, 2).results
    said = "".join(capsys.readouterr()) + caplog.text
    assert [model.largest.tolist() for model in models] == [[5, 5]] * 2
    assert "this site's values of largest, without a mask" in said
    assert ("including largest" in said) == (other != 5)


def test_a_policy_that_requires_masks_keeps_filled_buffers_from_leaving():
    function = training(lambda index: network(largest=5.0), policy=p2pfl.Policy(require="secure-sum"))
    with pytest.raises(PolicyError, match="values of largest"):
        run(function, {**STAR, "course.server_trains": True})


@pytest.mark.parametrize(
    ("name", "level"), [("bn.running_mean", "INFO"), ("bn.num_batches_tracked", "INFO"), ("scale", "WARNING")]
)
def test_a_script_only_notes_the_buffers_of_a_pretrained_model(name, level, caplog):
    """A policy that requires masks allows these."""
    layout = ArrayLayout.of({"weight": (1,), name: (1,)})
    first = FirstModel(layout.entries, 1, "", np.array([1, 5000], np.float32))
    rules = p2pfl.Policy(require="secure-sum" if level == "INFO" else None)
    with_checked_buffers(first, SimpleNamespace(options=rules, display=LoggedDisplay()))
    assert [each.levelname for each in caplog.records] == [level] and name in caplog.text
