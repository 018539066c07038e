"""Adapters of pretrained models: with models made here, and one that is downloaded."""

import sys
from pathlib import Path

import pytest
import torch
from torch import Tensor
from torch.nn import functional

from p2pfl.course.runs.run_folder import RunFolder
from p2pfl.data.dataset import Dataset
from p2pfl.data.tokens import PADDING
from p2pfl.errors import ConfigError, MissingPackage
from p2pfl.learn.arrays import ArrayLayout
from p2pfl.learn.model import Model
from p2pfl.learn.model_building import build_model
from p2pfl.learn.models.pretrained import LanguageModel, TextClassifier, check_tokenizer
from p2pfl.learn.params import frozen_hash
from p2pfl.learn.specs import ModelSpec, TrainSpec
from p2pfl.learn.training.train import fit
from tests.learn.kit import VOCABULARY, save_encoder, save_language_model, save_tokenizer

pytestmark = pytest.mark.slow
ROWS = torch.tensor([[4, 5, 6, 7, 4, 5], [6, 7, 4, 5, 6, PADDING], [5, 6, PADDING, PADDING, PADDING, PADDING]] * 4)


@pytest.fixture(scope="module")
def llama(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(save_language_model(tmp_path_factory.mktemp("llama")))


@pytest.fixture(scope="module")
def bert(tmp_path_factory: pytest.TempPathFactory) -> str:
    return str(save_encoder(tmp_path_factory.mktemp("bert")))


def texts() -> Dataset:
    """A data set for a language model."""
    rows = torch.arange(len(ROWS))
    return Dataset("texts", ROWS[:, :-1], ROWS[:, 1:], (), rows[:9], rows[9:], vocabulary=VOCABULARY)


def labelled() -> Dataset:
    """A data set for a classifier."""
    rows = torch.arange(len(ROWS))
    return Dataset("labelled", ROWS, rows % 3, ("a", "b", "c"), rows[:9], rows[9:])


def made(name: str, dataset: Dataset, pretrained: str, rank: int, seed: int = 0) -> Model:
    return build_model(ModelSpec(name, parameters={"pretrained": pretrained, "rank": rank}), dataset, seed)


def test_adapters_are_all_that_trains_and_begin_by_adding_nothing(llama: str) -> None:
    model = made("language-model", texts(), llama, 2)
    names = [entry.name for entry in model.layout.entries]
    attention = "base_model.model.model.layers.0.self_attn"
    assert names[:2] == [f"{attention}.q_proj.lora_A.weight", f"{attention}.q_proj.lora_B.weight"]
    assert all(".lora_" in name for name in names)
    linear = [(16, 16)] * 4 + [(16, 24)] * 3  # in a layer: attention, and the gated network
    assert model.layout.numel == 2 * sum(2 * (inputs + outputs) for inputs, outputs in linear)
    whole = made("language-model", texts(), llama, 0)
    assert whole.layout.numel == sum(weight.numel() for weight in whole.module.parameters())
    before = model.module.eval()(ROWS), whole.module.eval()(ROWS)
    assert torch.equal(*before)


def test_equal_seeds_begin_alike_and_other_seeds_differ_in_nothing_that_is_frozen(llama: str, bert: str) -> None:
    for name, dataset, folder in (("language-model", texts(), llama), ("text-classifier", labelled(), bert)):
        first, same, other = (made(name, dataset, folder, 2, seed) for seed in (1, 1, 2))
        assert torch.equal(first.initial, same.initial)
        assert not torch.equal(first.initial, other.initial)
        assert frozen_hash(first.module) == frozen_hash(other.module) != ""


@pytest.mark.parametrize(("rank", "gain"), [(0, 0.9), (2, 0.1)])  # random frozen embeddings limit the second
def test_both_learn(llama: str, bert: str, rank: int, gain: float) -> None:
    spec = TrainSpec(steps=60, batch_size=9, optimizer="AdamW", lr=0.02)
    for name, dataset, folder in (("language-model", texts(), llama), ("text-classifier", labelled(), bert)):
        model = made(name, dataset, folder, rank)
        frozen = frozen_hash(model.module)
        x, y = dataset.batch(dataset.train_indices)
        trained = fit(model.initial, model, dataset.train, spec, seed=0)
        with torch.no_grad(), model.using(trained.params, training=False):
            after = model.loss(model.module(x), y)
        with torch.no_grad(), model.using(model.initial, training=False):
            before = model.loss(model.module(x), y)
        assert after < before - gain, name
        assert frozen_hash(model.module) == frozen


def test_padding_changes_nothing(llama: str, bert: str) -> None:
    language, classifier = LanguageModel(VOCABULARY, llama), TextClassifier(3, bert)
    with torch.no_grad():
        for module in (language.eval(), classifier.eval()):
            alone: Tensor = module(ROWS[1:2, :5])
            padded = module(ROWS[:3])[1:2]
            torch.testing.assert_close(padded[..., :5] if module is language else padded, alone)


@pytest.mark.parametrize("kind", ["llama", "gpt2"])
def test_examples_that_share_a_row_do_not_see_each_other(kind: str, llama: str, tmp_path: Path) -> None:
    if kind == "gpt2":
        from transformers import GPT2Config, GPT2LMHeadModel

        config = GPT2Config(
            vocab_size=VOCABULARY, n_embd=16, n_layer=2, n_head=2, n_positions=16, initializer_range=0.3
        )
        GPT2LMHeadModel(config).save_pretrained(tmp_path)
    module = LanguageModel(VOCABULARY, llama if kind == "llama" else str(tmp_path)).eval()
    first, second, third = torch.tensor([4, 5, 6]), torch.tensor([7, 6]), torch.tensor([5, 4, 6, 7])
    gap = torch.tensor([PADDING])
    packed = torch.stack([torch.cat([first, gap, second, gap, gap]), torch.cat([third, gap, first])])
    with torch.no_grad():
        found = module(packed)
        for logits, alone in ((found[0, :, :3], first), (found[0, :, 4:6], second), (found[1, :, 5:], first)):
            torch.testing.assert_close(logits, module(alone[None])[0])


def test_a_head_is_always_its_own_and_trains(bert: str) -> None:
    from transformers import BertForSequenceClassification

    model = made("text-classifier", labelled(), bert, 2)
    names = [entry.name for entry in model.layout.entries if ".lora_" not in entry.name]
    assert names == ["base_model.model.classifier.weight", "base_model.model.classifier.bias"]
    folder = Path(bert) / "with-two-classes"
    BertForSequenceClassification.from_pretrained(bert, num_labels=2).save_pretrained(folder)
    assert made("text-classifier", labelled(), str(folder), 2).layout == model.layout


def test_a_layer_that_keeps_its_weight_the_other_way_round_is_adapted_too(tmp_path: Path) -> None:
    """GPT-2 has such layers."""
    from transformers import GPT2Config, GPT2LMHeadModel

    config = GPT2Config(vocab_size=VOCABULARY, n_embd=16, n_layer=1, n_head=2, n_positions=8)
    GPT2LMHeadModel(config).save_pretrained(tmp_path)
    model = made("language-model", texts(), str(tmp_path), 2)
    shapes = {entry.name.split("h.0.")[1]: entry.shape for entry in model.layout.entries}
    assert shapes["attn.c_attn.lora_A.weight"] == (2, 16)
    assert shapes["attn.c_attn.lora_B.weight"] == (48, 2)


def test_a_tokenizer_of_another_model_is_refused(llama: str, bert: str, tmp_path: Path) -> None:
    module = TextClassifier(3, bert)
    check_tokenizer(module, bert)
    check_tokenizer(module, llama)  # another folder with the same tokens
    check_tokenizer(module, "")  # the user's own tokens
    other = Path(save_tokenizer(tmp_path)) / "tokenizer.json"
    other.write_text(other.read_text().replace('"nobler"', '"baser"'))
    with pytest.raises(ConfigError, match=r"which makes other tokens than .* was trained on; set it to"):
        check_tokenizer(module, str(tmp_path))


def test_mistakes_get_one_sentence(llama: str, bert: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"no padding token"):
        TextClassifier(3, llama)
    with pytest.raises(ConfigError, match=r"data.window is 10000"):
        TextClassifier(3, bert, input_shape=(10_000,))
    with pytest.raises(ConfigError, match=r"model.parameters.rank is -1"):
        made("language-model", texts(), llama, -1)
    with pytest.raises(ConfigError, match=r"model.parameters.pretrained '/.*' cannot be loaded \(.+\); name a model"):
        LanguageModel(3, str(tmp_path))
    monkeypatch.setitem(sys.modules, "transformers", None)
    with pytest.raises(MissingPackage, match=r"pip install 'transformers>="):
        made("language-model", texts(), llama, 2)


def test_weights_are_taken_from_safetensors_only(llama: str, tmp_path: Path) -> None:
    for file in Path(llama).iterdir():
        (tmp_path / file.name.replace("model.safetensors", "pytorch_model.bin")).write_bytes(file.read_bytes())
    with pytest.raises(ConfigError, match="cannot be loaded"):
        LanguageModel(VOCABULARY, str(tmp_path))


@pytest.mark.smoke
def test_no_code_of_a_model_is_run(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"model_type": "own", "auto_map": {"AutoConfig": "own.Config"}}')
    (tmp_path / "user_function.py").write_text(f"open({str(tmp_path / 'was here')!r}, 'w')")
    with pytest.raises(ConfigError, match="cannot be loaded"):
        LanguageModel(VOCABULARY, str(tmp_path))
    assert not (tmp_path / "was here").exists()


@pytest.mark.download
def test_a_published_model() -> None:
    """The only test that downloads anything."""
    try:
        module = TextClassifier(2, "sentence-transformers/all-MiniLM-L6-v2", rank=1)
    except ConfigError as error:
        pytest.skip(f"the hub does not answer: {error}")
    model = Model.of(module, functional.cross_entropy, ROWS, torch.arange(len(ROWS)) % 2)
    assert model.layout.numel < 60_000 < 22e6 < sum(weight.numel() for weight in module.parameters())


@pytest.mark.parametrize(
    ("name", "kind", "dataset"),
    [
        ("language-model", "AutoModelForCausalLM", texts()),
        ("text-classifier", "AutoModelForSequenceClassification", labelled()),
    ],
)
def test_peft_opens_a_run_with_adapters(
    name: str, kind: str, dataset: Dataset, llama: str, bert: str, tmp_path: Path
) -> None:
    import peft
    import transformers

    base = llama if name == "language-model" else bert
    model = made(name, dataset, base, 2)
    params = torch.randn(model.layout.numel, generator=torch.Generator().manual_seed(1))
    with RunFolder(tmp_path, {"course": {"name": "fedavg"}, "data": {"source": ""}}, "run") as folder:
        folder.model(ArrayLayout(model.layout.schema), params.numpy())
        folder.adapter(model.module)
    classes = {"num_labels": 3} if dataset.classes else {}
    whole = getattr(transformers, kind).from_pretrained(base, dtype=torch.float32, **classes)
    found = peft.PeftModel.from_pretrained(whole, folder.path)
    tokens = ROWS[:2, :5]
    with model.using(params, training=False), torch.no_grad():
        expected = model.module.model(tokens).logits
        torch.testing.assert_close(found(tokens).logits, expected, atol=1e-4, rtol=1e-4)


def test_a_classifier_pads_each_batch_to_its_longest_text_and_evaluates_by_length(bert: str) -> None:
    module, shapes = made("text-classifier", labelled(), bert, 2).module, []
    module.model.register_forward_pre_hook(lambda _, inputs: shapes.append(tuple(inputs[0].shape)))
    lengths = torch.tensor([2, 9] * 32)
    words = torch.randint(4, VOCABULARY, (64, 20), generator=torch.Generator().manual_seed(0))
    tokens = words.where(torch.arange(20) < lengths[:, None], PADDING)
    module.train()(tokens)
    together = module.eval()(tokens)
    assert shapes == [(64, 9), (32, 2), (32, 9)]
    torch.testing.assert_close(together, torch.cat([module(row[None]) for row in tokens]))


def test_a_language_model_evaluates_each_batch_only_up_to_its_longest_text_and_trains_on_all(llama: str) -> None:
    module, widths = made("language-model", texts(), llama, 2).module.eval(), []
    module.model.register_forward_pre_hook(lambda _, inputs: widths.append(inputs[0].shape[1]))
    logits, whole = module(functional.pad(ROWS[1:3], (0, 30), value=PADDING)), module(ROWS[:3])
    assert (widths, logits.shape[2]) == ([5, 6], 36)
    torch.testing.assert_close(logits[:, :, :5], whole[1:, :, :5])
    module.train()(functional.pad(ROWS[1:3], (0, 30), value=PADDING))
    assert widths[-1] == 36, "another shape would change the last bits of a released course"
