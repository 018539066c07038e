"""The five kinds of model in tiny, without downloads: masks change nothing, and peers keep up with pooled training."""

from __future__ import annotations

import math
import random
from collections.abc import Callable
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest
import torch

from tests.benchmarks.real_models import __main__ as command
from tests.benchmarks.real_models.comparison import Comparison, compare
from tests.benchmarks.real_models.workloads import WORKLOADS, Labelled, Workload, images
from tests.learn.kit import WORDS, save_encoder
from tests.sweeps import full

SOUND = Comparison("accuracy", 0.25, pooled=0.9, unmasked=0.88, masked=0.88, unmasked_error=0, masked_error=9e-5)
SOUND_LOSS = replace(SOUND, metric="loss", untrained=5.0, pooled=2.0, unmasked=2.09, masked=2.09)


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


@pytest.mark.parametrize(
    "found",
    [
        replace(SOUND, untrained=0.7),
        replace(SOUND, unmasked=0.86),
        replace(SOUND, masked=0.86),
        replace(SOUND, masked=math.nan),
        replace(SOUND, masked_error=2e-4),
        replace(SOUND, masked_error=math.nan),
        replace(SOUND, masked_error=0.02, bits=16),
        replace(SOUND, masked_error=0.2, bits=8),
        replace(SOUND, masked=0.86, masked_error=0.07, bits=8),
        replace(SOUND_LOSS, untrained=3.0),
        replace(SOUND_LOSS, masked=2.11),
        replace(SOUND_LOSS, masked=math.nan),
    ],
)
def test_a_missed_bound_fails_the_command(found: Comparison, monkeypatch: pytest.MonkeyPatch) -> None:
    results = iter([SOUND, SOUND_LOSS, found])
    monkeypatch.setattr(command, "compare", lambda *_: [next(results)])
    assert command.main(["lstm", "gpt", "--seeds", "0"]) == 0
    assert command.main(["lstm"]) == 1


@pytest.mark.parametrize(
    ("name", "changes", "code"),
    [
        ("gpt", {"masked": 2.2}, 0),
        ("gpt", {"masked": 3.2}, 1),
        ("gpt", {"masked": math.nan}, 1),
        ("gpt", {"masked_error": 2e-4}, 1),
        ("lstm", {"masked": 2.2}, 1),
    ],
)
def test_only_the_loss_of_the_gpt_is_judged_by_the_mean_of_its_seeds(
    name: str, changes: dict[str, float], code: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    level = replace(SOUND_LOSS, masked=2.0, masked_error=0)
    results = iter([level, level, replace(level, **changes), *[level] * 7])
    monkeypatch.setattr(command, "compare", lambda *_: [next(results)])
    seeds = [] if name == "gpt" else ["--seeds", *"0123456789"]
    assert command.main([name, *seeds]) == code
    assert next(results, None) is None


@pytest.mark.slow
def test_with_16_and_8_bits_the_error_is_noticed_and_does_no_harm(tmp_path: Path) -> None:
    short, narrow = compare(lstm(tmp_path), tmp_path, bits=(16, 8))
    assert [*short.misses(), *narrow.misses()] == [], (short, narrow)
    assert 10 * short.unmasked_error < short.masked_error < narrow.masked_error / 10
