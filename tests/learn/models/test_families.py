"""Families of pretrained models that differ from Llama and BERT, as tiny random models."""

import json
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor, nn

from p2pfl.cli.emulator import emulator_command
from p2pfl.course.build import prepare
from p2pfl.course.building.notes import data_notes
from p2pfl.course.config import from_mapping
from p2pfl.data.dataset import Dataset
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ConfigError
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.adapters import linear_layers
from p2pfl.learn.models.packing import in_own_rows
from p2pfl.learn.models.pretrained import LanguageModel, TextClassifier
from p2pfl.learn.models.quantized import quantize
from p2pfl.learn.seeded import drawn_from
from p2pfl.learn.specs import ModelSpec
from tests.learn.kit import save_chat_template, save_encoder, save_tokenizer
from tests.learn.pretend_device import BACKEND, DEVICE

pytestmark = pytest.mark.slow
_ = PADDING
TOKENS = 50
SMALL = {
    "vocab_size": TOKENS, "hidden_size": 32, "intermediate_size": 32, "num_hidden_layers": 2, "num_attention_heads": 4,
    "num_key_value_heads": 2, "pad_token_id": 1, "bos_token_id": 0, "eos_token_id": 2, "initializer_range": 0.2,
}  # fmt: skip
FAMILIES: dict[str, dict[str, Any]] = {
    "qwen3_5_text": {
        "head_dim": 8, "layer_types": ["linear_attention", "full_attention"], "linear_key_head_dim": 8,
        "linear_value_head_dim": 8, "linear_num_key_heads": 2, "linear_num_value_heads": 2,
    },
    "lfm2": {"layer_types": ["conv", "full_attention"]},
    "granitemoehybrid": {
        "layer_types": ["mamba", "attention"], "mamba_n_heads": 4, "mamba_d_state": 8, "mamba_chunk_size": 8,
        "num_local_experts": 2, "shared_intermediate_size": 16,
    },
    "roberta": {"is_decoder": True, "max_position_embeddings": 14},
    "gpt2": {"n_positions": 12},
}  # fmt: skip
MIXING = ("qwen3_5_text", "lfm2", "granitemoehybrid", "bloom", "mpt", "roberta")
PACKED = torch.tensor([[5, 6, 7, 8, _, 9, 10, 11, _, 3, _], [4, _, 12, 13, 14, 15, 16, 17, 18, _, _]])
EXAMPLES = ((0, slice(4)), (0, slice(5, 8)), (0, slice(9, 10)), (1, slice(1)), (1, slice(2, 9)))


def saved(folder: Path, family: str, **settings: Any) -> str:
    import transformers

    given = SMALL | FAMILIES.get(family, {}) | settings
    if family == "gemma3":  # the layers for images are as many as those for text
        vision = {name: given[name] for name in ("hidden_size", "num_hidden_layers", "num_attention_heads")}
        vision |= {"intermediate_size": 8, "image_size": 28, "patch_size": 14}
        given = {"text_config": given | {"head_dim": 8}, "vision_config": vision, "mm_tokens_per_image": 4}
    torch.manual_seed(0)
    config = transformers.AutoConfig.for_model(family, **given)
    transformers.AutoModelForCausalLM.from_config(config).save_pretrained(folder)
    return str(folder)


def built(folder: str, rows: Tensor, vocabulary: int = TOKENS, **settings: Any) -> Model:
    every = torch.arange(len(rows))
    dataset = Dataset("texts", rows[:, :-1], rows[:, 1:], (), every, every, vocabulary=vocabulary)
    return build_model(ModelSpec("language-model", parameters={"pretrained": folder, **settings}), dataset, 0)


def gradients(module: nn.Module, logits: list[Tensor]) -> tuple[Tensor, ...]:
    loss = torch.cat(logits, 1).logsumexp(0).sum()
    return torch.autograd.grad(loss, [each for each in module.parameters() if each.requires_grad])


@pytest.mark.parametrize("family", [*MIXING, "llama", "falcon", "gemma3", "gpt2", "mixtral", "phimoe"])
def test_each_packed_example_has_the_logits_and_gradients_that_it_has_alone(family: str, tmp_path: Path) -> None:
    module = LanguageModel(TOKENS, saved(tmp_path, family)).eval()
    assert module.packs == (family not in MIXING)
    together = module(PACKED)
    packed = [together[row, :, places] for row, places in EXAMPLES]
    alone = [module.model(PACKED[row, places][None]).logits[0].T for row, places in EXAMPLES]
    torch.testing.assert_close(packed, alone, atol=1e-4, rtol=1e-4)
    torch.testing.assert_close(gradients(module, packed), gradients(module, alone), atol=1e-3, rtol=1e-3)


@pytest.mark.parametrize("settings", [{"base": "bfloat16"}, {"base": "nf4"}, {"method": "ends", "ends": 1}], ids=str)
@pytest.mark.parametrize("family", ["lfm2", "mixtral"])
def test_the_probe_tells_a_faint_influence_from_rounding(family: str, settings: Any, tmp_path: Path) -> None:
    module = LanguageModel(TOKENS, saved(tmp_path, family, initializer_range=0.02), **settings)
    assert module.packs == (family == "mixtral")


def test_the_probe_draws_nothing_and_leaves_the_mode(tmp_path: Path) -> None:
    folder = saved(tmp_path, "gpt2")  # it has dropout
    module = LanguageModel(TOKENS, folder, rank=0).train()
    module.model.lm_head.register_forward_hook(lambda layer, inputs, logits: logits + 0 * torch.rand(1))
    with drawn_from() as drawn:
        assert module._probed(torch.float32)
    assert drawn == [False]
    assert all(layer.training for layer in module.modules())


def test_a_model_that_looks_ahead_is_refused(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"model\.parameters\.pretrained .* causal"):
        LanguageModel(TOKENS, saved(tmp_path, "bert"))


@pytest.mark.smoke
def test_one_long_example_does_not_pad_the_short_ones() -> None:
    shapes = []

    def logits_of(tokens: Tensor) -> Tensor:
        shapes.append(tuple(tokens.shape))
        return tokens[..., None]

    rows = torch.tensor([[*range(1, 41)], [_, 7, 8, _] * 10])
    found = in_own_rows(logits_of, rows, rows.device, by_length=True)
    assert torch.equal(found[..., 0][rows >= 0], rows[rows >= 0])
    assert shapes == [(10, 2), (1, 40)]


@pytest.mark.parametrize(("family", "notes"), [("bloom", 1), ("llama", 0)])
def test_a_course_says_once_that_examples_get_rows_of_their_own(family: str, notes: int, tmp_path: Path) -> None:
    folder = saved(save_chat_template(save_tokenizer(tmp_path / "model")), family)
    (source := tmp_path / "pairs.json").write_text(json.dumps([{"prompt": "to be", "answer": "or not"}] * 60))
    course = {
        "course": {"name": "fedavg"},
        "topology": {"n": 3},
        "data": {"source": str(source), "task": "language", "tokenizer": folder, "window": 24},
        "model": {"name": "language-model", "parameters": {"pretrained": folder}},
    }
    assert sum("row of its own" in note for note in data_notes(prepare(from_mapping(course)))) == notes


@pytest.mark.parametrize("family", ["lfm2", "llama"])
def test_a_device_gives_the_logits_of_the_cpu(family: str, tmp_path: Path) -> None:
    model = built(saved(tmp_path, family), PACKED)
    there = model.copy(DEVICE).module.eval()(PACKED.to(DEVICE))
    torch.testing.assert_close(there.cpu(), model.module.eval()(PACKED), atol=1e-4, rtol=1e-4)


def test_a_forward_pass_waits_once_before_the_library_computes(tmp_path: Path) -> None:
    texts, every = torch.tensor([[4, 5, 6, _], [4, 5, _, _]] * 40), torch.arange(80)
    spec = ModelSpec("text-classifier", parameters={"pretrained": str(save_encoder(tmp_path / "bert"))})
    classifier = build_model(spec, Dataset("labelled", texts, every % 2, ("a", "b"), every, every), 0)
    marks: list[int] = []
    for model, rows in ((built(saved(tmp_path, "llama"), PACKED), PACKED), (classifier, texts)):
        module: Any = model.copy(DEVICE).module.eval()
        module.model.register_forward_pre_hook(lambda *given: marks.append(BACKEND.waits))
        module.model.register_forward_hook(lambda *given: marks.append(BACKEND.waits))
        tokens = rows.to(DEVICE)
        marks[:] = [BACKEND.waits]
        module(tokens)
        marks.append(BACKEND.waits)
        assert sum(marks[1::2]) - sum(marks[::2]) == 1


@pytest.mark.parametrize("settings", [{}, {"rank": 0}, {"method": "ia3"}], ids=str)
def test_only_the_text_part_of_a_model_with_nested_settings_trains(settings: Any, tmp_path: Path) -> None:
    model = built(saved(tmp_path, "gemma3", max_position_embeddings=64), PACKED, **settings)
    assert all(".language_model." in entry.name for entry in model.layout.entries[: model.layout.trainable])
    assert model.module.positions == 64


def test_an_emulator_drops_layers_of_the_text_part(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    whole, emulator = saved(tmp_path / "whole", "gemma3", num_hidden_layers=6), str(tmp_path / "emulator")
    emulator_command([whole, "--to", emulator, "--ends", "1"])
    assert "4 of 6 layers" in capsys.readouterr().out
    names = [entry.name for entry in built(emulator, PACKED, method="ends").layout.entries]
    assert {name.split(".language_model.layers.")[1][0] for name in names} == {"0", "3"}


def test_only_tokens_that_are_used_need_an_embedding(tmp_path: Path) -> None:
    folder, rows = saved(tmp_path, "llama"), torch.tensor([[4, 5, TOKENS - 1]] * 5)
    model = built(folder, rows, TOKENS + 1)
    for place in (0, 2):  # only an input, only a target
        beyond = rows.clone()
        beyond[-1, place] = TOKENS
        with pytest.raises(ConfigError, match=rf"^data\.tokenizer .* {TOKENS}"):
            built(folder, beyond, TOKENS + 1)
    with pytest.raises(ConfigError, match=r"^data\.tokenizer"):
        model.module(beyond)


@pytest.mark.parametrize("family", ["gpt2", "roberta"])
def test_a_language_model_takes_as_many_tokens_as_it_has_places(family: str, tmp_path: Path) -> None:
    folder, rows = saved(tmp_path, family), torch.full((2, 14), 5)
    with pytest.raises(ConfigError, match=r"^data\.window .* at most 12;"):
        built(folder, rows)
    rows[:, 12:] = PADDING
    assert built(folder, rows).module.train()(rows).isfinite().all()


def test_a_model_without_a_table_of_places_takes_longer_texts(tmp_path: Path) -> None:
    rows = torch.full((2, 14), 5)
    assert built(saved(tmp_path, "llama", max_position_embeddings=8), rows).module(rows).shape == (2, TOKENS, 14)


def test_roberta_classifies_two_tokens_fewer_than_it_has_places(tmp_path: Path) -> None:
    folder = saved(tmp_path, "roberta", is_decoder=False)
    module = TextClassifier(2, folder, input_shape=(12,))
    assert module(torch.full((2, 12), 5)).shape == (2, 2)
    for refused in (lambda: module(torch.full((2, 13), 5)), lambda: TextClassifier(2, folder, input_shape=(13,))):
        with pytest.raises(ConfigError, match=r"^data\.window .* at most 12\b"):
            refused()


def test_peft_is_told_to_save_only_layers_with_weights(tmp_path: Path) -> None:
    assert TextClassifier(3, str(save_encoder(tmp_path))).adapter_config()["modules_to_save"] == ["classifier"]


def test_linear_layers_are_found_by_what_they_compute() -> None:
    from transformers.models.falcon.modeling_falcon import FalconLinear
    from transformers.pytorch_utils import Conv1D

    class Renamed(nn.Linear):
        pass

    class Router(nn.Linear):
        def forward(self, inputs: Tensor) -> Any:
            return super().forward(inputs).topk(1)

    class Gate(nn.Linear):
        def forward(self, inputs: Tensor) -> Tensor:
            return super().forward(inputs).sigmoid()

    linear = {"plain": nn.Linear(4, 3), "renamed": Renamed(4, 3), "falcon": FalconLinear(4, 3), "gpt2": Conv1D(3, 4)}
    others = {"router": Router(4, 3), "gate": Gate(4, 3), "attention": nn.MultiheadAttention(4, 1)}
    namesake = type("Linear", (nn.Module,), {})()
    assert linear_layers(nn.ModuleDict(linear | others | {"namesake": namesake})) == linear


def test_layers_of_bitsandbytes_are_linear_and_not_quantized_again() -> None:
    module = nn.Sequential(nn.Linear(64, 2).requires_grad_(False))
    quantize(module, "nf4")  # imports the package without code from the hub
    from bitsandbytes.nn import Linear4bit, Linear8bitLt

    layers = {"1": Linear4bit(64, 2), "2": Linear8bitLt(64, 2, has_fp16_weights=False)}
    quantize(module.extend(nn.Sequential(*layers.values())), "nf4")
    assert linear_layers(module) == layers
