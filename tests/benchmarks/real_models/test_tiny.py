"""The five kinds of model in tiny, without downloads: masks change nothing, and peers keep up with pooled training."""

import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.benchmarks.real_models.comparison import Comparison, compare
from tests.benchmarks.real_models.workloads import WORKLOADS, Labelled, Workload, images
from tests.learn.kit import WORDS, save_encoder
from tests.sweeps import full


def keeps_up(found: Comparison) -> bool:
    """These tasks are so easy that FedAvg has no gap to pooled training, so one seed shows a fault."""
    scores = (found.unmasked, found.masked)
    if found.metric == "loss":
        return all(score <= 1.05 * found.pooled for score in scores)
    return all(score >= found.pooled - 0.03 for score in scores)


def messages() -> list[Labelled]:
    """Texts of one to six words. Each of the two classes has two words of its own."""
    draw = random.Random(0)
    classes = {"first": WORDS[:2], "second": WORDS[2:4]}
    return [
        (" ".join(draw.choices(words, k=draw.randint(1, 6))), name)
        for _ in range(300)
        for name, words in classes.items()
    ]


def prose() -> list[str]:
    draw = random.Random(0)
    return [" ".join(draw.choices("aeiou", k=50)) for _ in range(100)]


def changed(name: str, settings: dict[str, Any], **fields: Any) -> Workload:
    return replace(WORKLOADS[name], settings={**WORKLOADS[name].settings, **settings}, **fields)


def resnet(folder: Path) -> Workload:
    """It has dead channels without any variance, as pretrained ones do."""
    from transformers import ResNetConfig, ResNetForImageClassification

    torch.manual_seed(0)
    model = ResNetForImageClassification(ResNetConfig(embedding_size=32, hidden_sizes=[32], depths=[1]))
    stem = model.resnet.embedder.embedder
    for tensor in (stem.convolution.weight, stem.normalization.weight, stem.normalization.running_var):
        tensor.data[:4] = 0
    model.save_pretrained(folder)
    (folder / "preprocessor_config.json").write_text('{"image_mean": 0.3, "image_std": 0.4}')
    settings = {"model.parameters": {"pretrained": str(folder), "rank": 0}, "train.lr": 0.005, "course.rounds": 16}
    return changed("resnet", settings, examples=partial(images, "digits"), sites=(400, 200, 100), tests=700)


def minilm(folder: Path) -> Workload:
    encoder = str(save_encoder(folder))
    settings = {"model.parameters": {"pretrained": encoder, "rank": 0}, "train.lr": 0.003, "course.rounds": 3}
    return changed("minilm", settings, examples=messages, tests=200, encoder=encoder)


def lora(folder: Path) -> Workload:
    settings = {"train.lr": 0.006, "course.rounds": 5}
    return changed("lora", settings, examples=messages, tests=200, encoder=str(save_encoder(folder)))


def gpt(folder: Path) -> Workload:
    sizes = {"layers": 1, "heads": 2, "width": 16}
    settings = {"model.parameters": sizes, "data.window": 8, "train.lr": 0.02, "train.steps": 10, "course.rounds": 5}
    return changed("gpt", settings, examples=prose, sites=(24, 12, 6), tests=10)


def lstm(folder: Path) -> Workload:
    return changed("lstm", {"course.rounds": 4}, examples=messages, sites=(160, 80, 40), tests=200)


@pytest.mark.slow
@pytest.mark.parametrize("tiny", [full(resnet), minilm, full(lora), gpt, lstm])
def test_masked_peers_keep_up_with_pooled_training(tiny: Callable[[Path], Workload], tmp_path: Path) -> None:
    (found,) = compare(tiny(tmp_path / "pretrained"), tmp_path)
    assert list(found.misses()) == [], found
    assert keeps_up(found), found


@pytest.mark.slow
def test_with_16_and_8_bits_the_error_is_noticed_and_does_no_harm(tmp_path: Path) -> None:
    short, narrow = compare(lstm(tmp_path), tmp_path, bits=(16, 8))
    assert [*short.misses(), *narrow.misses()] == [], (short, narrow)
    assert all(map(keeps_up, (short, narrow))), (short, narrow)
    assert 10 * short.unmasked_error < short.masked_error < narrow.masked_error / 10
