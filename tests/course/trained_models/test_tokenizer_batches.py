"""A trained model takes its tokenizer's batches. The oracle is plain transformers, with each text alone."""

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch

import p2pfl
from p2pfl.cli.main import main
from tests.learn.kit import WORDS

pytestmark = pytest.mark.slow
TEXTS = [" ".join(WORDS[:length]) for length in (5, 1, 3)]
SMALL = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "initializer_range": 0.3}
SPECIAL = {
    "bert": ("[PAD]", "[UNK]", "[CLS]", "[SEP]"),
    "roberta": ("[CLS]", "[PAD]", "[SEP]", "[UNK]"),  # 0 begins each text
    "gpt2": ("[UNK]", "[END]"),
}


def save_pretrained(kind: str, folder: Path) -> Any:
    """Write a small model with its tokenizer, and return the tokenizer."""
    import transformers
    from tokenizers import Tokenizer, models, pre_tokenizers, processors

    numbers = {word: number for number, word in enumerate((*SPECIAL[kind], *WORDS))}
    encoder = Tokenizer(models.WordLevel(numbers, unk_token="[UNK]"))
    encoder.pre_tokenizer = pre_tokenizers.Whitespace()
    torch.manual_seed(0)
    if kind == "gpt2":
        named = {"eos_token": "[END]"}
        config = transformers.GPT2Config(vocab_size=len(numbers), bos_token_id=1, eos_token_id=1, **SMALL)
        model = transformers.GPT2LMHeadModel(config)
    else:
        marks = [(mark, numbers[mark]) for mark in ("[CLS]", "[SEP]")]
        encoder.post_processor = processors.TemplateProcessing(single="[CLS] $A [SEP]", special_tokens=marks)
        named = {"pad_token": "[PAD]"}
        sizes = {"vocab_size": len(numbers), "intermediate_size": 16, "pad_token_id": numbers["[PAD]"]}
        model = transformers.AutoModel.from_config(transformers.AutoConfig.for_model(kind, **sizes, **SMALL))
    model.save_pretrained(folder)
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=encoder, **named)
    tokenizer.save_pretrained(folder)
    return tokenizer


def trained(kind: str, name: str = "") -> Any:
    """Run a course into runs/a, and return the tokenizer. `name`: a model that is not pretrained."""
    tokenizer = save_pretrained(kind, folder := Path("pretrained").absolute())
    rows = (f"{' '.join(WORDS[at % 3 : 4 + at % 5])},{at % 2}\n" for at in range(40))
    Path("texts.csv").write_text("text,label\n" + "".join(rows))
    task = 'task = "language"' if kind == "gpt2" else 'label = "label"'
    usual = "language-model" if kind == "gpt2" else "text-classifier"
    Path("course.toml").write_text(
        f'[course]\nname = "fedavg"\nrounds = 1\n[topology]\nn = 3\n[data]\nsource = "texts.csv"\ntext = "text"\n'
        f'{task}\nwindow = 12\ntokenizer = {json.dumps(str(folder))}\n[model]\nname = "{name or usual}"\n'
        + ("" if name else f"parameters = {{ pretrained = {json.dumps(str(folder))}, rank = 0 }}\n")
    )
    assert main(["simulate", "course.toml", "--run", "a", "--compare-alone", "never"]) == 0
    return tokenizer


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize("kind", ["bert", "roberta"])
def test_a_classifier_gives_each_text_the_logits_that_it_has_alone(kind: str) -> None:
    tokenizer = trained(kind)
    model = p2pfl.load_run("runs/a")
    alone = torch.cat([model.model(**tokenizer(text, return_tensors="pt")).logits for text in TEXTS])
    for side in ("right", "left"):
        batch = tokenizer(TEXTS, padding=True, padding_side=side, return_token_type_ids=True, return_tensors="pt")
        as_in_training = batch.input_ids.where(batch.attention_mask.bool(), -100)
        for logits in (model(**batch), model(batch), model(batch.input_ids), model(as_in_training)):
            torch.testing.assert_close(logits, alone)
    with pytest.raises(p2pfl.ConfigError, match="token_type_ids"):
        model(batch.input_ids, token_type_ids=batch.attention_mask)
    with pytest.raises(p2pfl.ConfigError, match="return_tensors"):
        model(**tokenizer(TEXTS, padding=True))


def test_a_simulated_module_takes_batches_and_can_be_trained_further() -> None:
    batch = trained("roberta")(TEXTS, padding=True, return_tensors="pt")
    module = p2pfl.simulate("course.toml", model=p2pfl.load_run("runs/a")).module()
    torch.testing.assert_close(module(**batch), module.model(**batch).logits)
    assert len(module._forward_pre_hooks) == 1
    assert module.state_dict()


@pytest.mark.smoke
def test_a_language_model_without_a_padding_token_goes_by_the_mask() -> None:
    tokenizer = trained("gpt2")
    model, texts = p2pfl.load_run("runs/a"), [f"{text} [END]" for text in TEXTS]
    alone = [model.model(**tokenizer(text, return_tensors="pt")).logits[0] for text in texts]
    tokenizer.pad_token = tokenizer.eos_token
    tokenizer.save_pretrained("pretrained")
    for side in ("right", "left"):
        batch = tokenizer(texts, padding=True, padding_side=side, return_tensors="pt")
        for logits, mask, expected in zip(model(**batch), batch.attention_mask, alone, strict=True):
            torch.testing.assert_close(logits.T[mask.bool()], expected)
    ending = tokenizer(texts[0], return_tensors="pt").input_ids  # its last token is no padding
    torch.testing.assert_close(model(ending)[0].T, alone[0])


def test_a_model_that_counts_places_from_the_row_s_start_refuses_padding_there(
    caplog: pytest.LogCaptureFixture,
) -> None:
    trained("gpt2", "transformer")
    model, tokens = p2pfl.load_run("runs/a"), torch.tensor([[1, 4, 5]])
    with pytest.raises(p2pfl.ConfigError, match="padding_side"):
        model(tokens, attention_mask=torch.tensor([[0, 1, 1]]))
    shutil.rmtree("pretrained")
    torch.testing.assert_close(model(tokens), model.forward(tokens))
    assert "attention_mask" in caplog.text
