"""Spans, sequences and hidden words, and the model that does all three."""

import random
from typing import Any

import pytest
import torch
from torch.nn import functional

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping
from p2pfl.data.dataset import Batch
from p2pfl.errors import ConfigError
from p2pfl.learn.evaluation.evaluate import evaluate
from p2pfl.learn.tasks.texts import RestoringTask, SpansTask
from p2pfl.learn.training.train import fit

pytestmark = pytest.mark.slow
MODEL = {
    "name": "encoder-decoder",
    "parameters": {"vocabulary": 9, "width": 16, "layers": 1, "heads": 2, "length": 170},
}


def texts(count: int = 40) -> list[torch.Tensor]:
    """Each has the tokens 7 and 8 once, in this order."""
    draw = random.Random(count)
    words = [[draw.choices(range(1, 7), k=draw.randrange(3)) for _ in range(3)] for _ in range(count)]
    return [torch.tensor([*before, 7, *between, 8, *after]) for before, between, after in words]


def reviews() -> list[Any]:
    return [(text, int(1 in text)) for text in texts(60)]


def questions() -> list[Any]:
    return [(text, (text > 6).nonzero()[:, 0]) for text in texts()]


def copies() -> list[Any]:
    return [(text, text[: 1 + len(text) // 2]) for text in texts(30)]


def course(task: str, data: Any) -> Setup:
    tables = {"course": {"name": "fedavg"}, "topology": {"n": 2}, "data": {"task": task}, "model": MODEL}
    return prepare(from_mapping(tables | {"train": {"optimizer": "Adam", "lr": 0.01, "steps": 40}}), data=data)


@pytest.mark.parametrize(("task", "source"), [("spans", questions), ("sequences", copies), ("classification", reviews)])
def test_the_loss_is_that_of_each_text_alone_and_falls(task: str, source: Any) -> None:
    setup = course(task, source())
    model, shard, losses = setup.model, setup.dataset.train, []
    for x, y in (source()[row] for row in shard.indices):
        previous = [torch.cat((y.new_zeros(1), y[:-1]))[None]] if task == "sequences" else []
        logits = model.module(x[None], *previous)[0].detach()
        losses.append(
            functional.cross_entropy(logits.T if task == "spans" else logits, torch.as_tensor(y), reduction="none")
        )
    assert evaluate(model.initial, model, shard).loss == pytest.approx(torch.hstack(losses).mean().item(), rel=1e-5)
    assert evaluate(fit(model.initial, model, shard, setup.config.train, 0).params, model, shard).accuracy > 0.9


@pytest.mark.smoke
def test_the_decoder_does_not_see_later_tokens() -> None:
    module, text = course("sequences", copies()).model.module, torch.tensor([[3, 7, 8]])
    first, second = (module(text, torch.tensor([[0, 3, last]])) for last in (7, 1))
    torch.testing.assert_close(first[:, :2], second[:, :2])
    assert not torch.allclose(first[:, 2], second[:, 2])


def test_spans_are_measured_by_their_common_tokens() -> None:
    said, true = torch.tensor([[1, 2], [0, 2], [0, 0], [3, 1]]), torch.tensor([[1, 2], [2, 3], [2, 3], [3, 3]])
    found = SpansTask().measure(functional.one_hot(said, 4).transpose(1, 2).float(), Batch(None, true, 4))
    assert (found["accuracy"], found["span_f1"]) == (2, pytest.approx(1 + 0.4 + 0 + 1))


@pytest.mark.parametrize("whole", [False, True])
def test_some_words_of_each_text_are_hidden_and_never_padding(whole: bool) -> None:
    setup = course("classification", [(text.repeat(1 + at % 2 * 20), at % 2) for at, text in enumerate(texts(4) * 40)])
    shard, rows = setup.dataset.train, setup.dataset.train_indices
    batch, tokens = RestoringTask(setup.model.task, 9, whole=whole).batch(shard, rows, 1), shard.batch(rows).inputs["0"]
    hidden = batch.inputs == 9
    assert hidden.any(1).all()
    assert hidden.sum() / (tokens > 0).sum() == pytest.approx(0.15, abs=0.02)
    assert torch.equal(batch.inputs, tokens.masked_fill(hidden & (tokens > 0), 9))
    assert torch.equal(batch.targets, tokens.where(tokens > 0 if whole else hidden, -100))


@pytest.mark.parametrize("label", [[2, 1], [-1, 1], [0, 1, 1], 1])
def test_labels_that_are_no_spans_are_refused(label: Any) -> None:
    with pytest.raises(ConfigError, match=r"data\.task is spans"):
        course("spans", [(text, torch.tensor(label)) for text in texts()])
