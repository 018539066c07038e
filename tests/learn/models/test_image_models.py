import json
from pathlib import Path

import pytest
import torch
from torch import nn

from p2pfl.course.build import prepare
from p2pfl.course.config import from_mapping
from p2pfl.course.permission import reaches
from p2pfl.course.simulation.run import simulate
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.models.builtin import MODELS
from tests.learn.pretend_device import BACKEND, DEVICE

pytestmark = pytest.mark.slow


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("name", "shape", "classes", "count"),
    [("resnet8", (3, 32, 32), 10, 78_042), ("resnet18", (3, 32, 32), 10, 11_173_962),
     ("resnet18", (3, 224, 224), 1000, 11_689_512)],
)  # fmt: skip
def test_resnets_have_the_usual_sizes(name: str, shape: tuple[int, ...], classes: int, count: int) -> None:
    with torch.device("meta"):
        module = MODELS[name](shape, classes)
        assert module(torch.empty(2, *shape)).shape == (2, classes)
    assert sum(each.numel() for each in module.parameters()) == count


def trained(model: dict, rounds: int) -> list[float]:
    course = {"name": "fedavg", "rounds": rounds}
    tables = {"course": course, "topology": {"n": 3}, "data": {"subsample": 0.15}, "train": {"lr": 0.05}}
    return [each.metrics["train_loss"] for each in simulate(prepare(from_mapping({**tables, "model": model}))).rounds]


@pytest.mark.parametrize(("norm", "layer"), [("group", nn.GroupNorm), ("batch", nn.BatchNorm2d)])
def test_a_resnet_learns_with_either_normalisation(norm: str, layer: type) -> None:
    assert sum(isinstance(each, layer) for each in MODELS["resnet8"]((1, 8, 8), 10, norm).modules()) == 9
    losses = trained({"name": "resnet8", "parameters": {"norm": norm}}, 3)
    assert losses[-1] < losses[0]


@pytest.mark.smoke
@pytest.mark.parametrize(
    ("shape", "norm", "field"), [((30,), "group", "name"), ((1, 8, 8), "layer", "parameters.norm")]
)
def test_mistakes_name_their_field(shape: tuple[int, ...], norm: str, field: str) -> None:
    with pytest.raises(ConfigError, match=f"model.{field}"):
        MODELS["resnet8"](shape, 2, norm)


def save_vit(folder: Path) -> str:
    """A vision transformer for 16 x 16 pixels and 3 classes, with the settings of its preprocessing."""
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    config = transformers.ViTConfig(image_size=16, patch_size=8, num_labels=3, **sizes)
    transformers.ViTForImageClassification(config).save_pretrained(folder)
    (folder / "preprocessor_config.json").write_text(json.dumps({"image_mean": [0.1, 0.2, 0.3], "image_std": [2] * 3}))
    return str(folder)


def test_a_pretrained_classifier_gets_images_as_it_was_trained_on(tmp_path: Path) -> None:
    module = MODELS["image-classifier"](3, (1, 8, 8), save_vit(tmp_path), rank=0).eval()
    pixels = ((0.7 - torch.tensor([0.1, 0.2, 0.3])) / 2).view(1, 3, 1, 1).expand(2, 3, 16, 16)
    torch.testing.assert_close(module(torch.full((2, 1, 8, 8), 0.7)), module.model(pixels).logits)


def test_only_adapters_and_the_new_head_are_sent(tmp_path: Path) -> None:
    model = {"name": "image-classifier", "parameters": {"pretrained": save_vit(tmp_path), "rank": 2}}
    layout = prepare(from_mapping({"course": {"name": "fedavg"}, "model": model})).model.layout
    assert all("lora" in entry.name or "classifier" in entry.name for entry in layout.entries)
    losses = trained(model, 2)
    assert losses[1] < losses[0]


def test_a_convolutional_model_trains_as_a_whole(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    config = transformers.ResNetConfig(embedding_size=4, hidden_sizes=[4], depths=[1], layer_type="basic")
    transformers.ResNetForImageClassification(config).save_pretrained(tmp_path)
    with pytest.raises(ConfigError, match=r"preprocessor_config\.json"):
        MODELS["image-classifier"](10, (1, 8, 8), str(tmp_path), rank=0)
    (tmp_path / "preprocessor_config.json").write_text("{}")
    with pytest.raises(ConfigError, match=r"model\.parameters\.rank"):
        MODELS["image-classifier"](10, (1, 8, 8), str(tmp_path))
    assert trained({"name": "image-classifier", "parameters": {"pretrained": str(tmp_path), "rank": 0}}, 1)[0] > 0


@pytest.mark.parametrize("parameters", [{}, {"pretrained": "somebody/vit"}])
def test_pretrained_weights_need_permission(parameters: dict[str, str]) -> None:
    config = from_mapping(
        {"course": {"name": "fedavg"}, "model": {"name": "image-classifier", "parameters": parameters}}
    )
    assert [each.field for each in reaches(config)] == ["model.parameters.pretrained"]


def test_a_pretrained_classifier_does_not_wait_for_a_device(tmp_path: Path) -> None:
    images = torch.rand(2, 3, 16, 16)
    module = MODELS["image-classifier"](3, (3, 16, 16), save_vit(tmp_path))
    model = Model.of(module, nn.functional.cross_entropy, images, torch.arange(2))
    there, moved = model.copy(DEVICE).module, images.to(DEVICE)
    before = BACKEND.waits
    there(moved)
    assert BACKEND.waits == before


@pytest.mark.smoke
def test_a_pretrained_classifier_finds_the_size_of_images_in_nested_settings(tmp_path: Path) -> None:
    transformers = pytest.importorskip("transformers")
    sizes = {"hidden_size": 16, "intermediate_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    folder = save_vit(tmp_path)
    config = transformers.CLIPConfig(text_config=sizes, vision_config={"image_size": 16, "patch_size": 8, **sizes})
    transformers.CLIPForImageClassification(config).save_pretrained(folder)
    assert MODELS["image-classifier"](3, (1, 8, 8), folder, rank=0)(torch.rand(2, 1, 8, 8)).shape == (2, 3)
