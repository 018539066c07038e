"""Offsite tuning, from the emulator to the whole model with the trained ends."""

import orjson
import pytest
import torch
from transformers import AutoModelForCausalLM, GPT2Config, LlamaConfig, Qwen2Config

import p2pfl
from p2pfl.cli.main import main
from p2pfl.learn.models.emulator import kept_layers
from tests.learn.kit import VOCABULARY, save_tokenizer

pytestmark = pytest.mark.slow
SIZES = {"vocab_size": VOCABULARY + 1, "hidden_size": 16, "num_hidden_layers": 6, "num_attention_heads": 2}
WINDOWS = {"use_sliding_window": True, "sliding_window": 2, "max_window_layers": 3, "num_key_value_heads": 2}
CONFIGS = {
    "llama": lambda: LlamaConfig(**SIZES, intermediate_size=24),
    "gpt2": lambda: GPT2Config(**SIZES, bos_token_id=0, eos_token_id=0),
    "qwen": lambda: Qwen2Config(**SIZES, **WINDOWS, intermediate_size=24),
}
COURSE = """
course = { name = "fedavg", rounds = 2 }
topology = { n = 3 }
data = { source = "texts.csv", task = "language", text = "text", tokenizer = "part", window = 8 }
model = { name = "language-model", parameters = { pretrained = "part", method = "ends" } }
train = { optimizer = "AdamW", lr = 0.01, steps = 4 }
"""
TOKENS = torch.tensor([[4, 5, 6, 7, 8]])


@pytest.fixture(autouse=True)
def here(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "texts.csv").write_text("text\n" + "to be or not to be that is the question\n" * 12)
    (tmp_path / "course.toml").write_text(COURSE)
    return tmp_path


def saved(folder, family="llama", seed=0):
    torch.manual_seed(seed)
    (model := AutoModelForCausalLM.from_config(CONFIGS[family]())).save_pretrained(folder)
    save_tokenizer(folder)
    return model.eval()


def loss(capsys, *options):
    capsys.readouterr()
    assert main(["evaluate", "runs/run", "--json", *options]) == 0
    return orjson.loads(capsys.readouterr().out)["metrics"]["loss"]


@pytest.mark.smoke
@pytest.mark.parametrize("family", CONFIGS)
def test_an_emulator_is_the_model_with_some_layers_skipped(here, family):
    whole = saved(here / "whole", family)
    assert main(["emulator", "whole", "--ends", "1", "--keep", "0.5", "--to", "part"]) == 0
    layers = whole.transformer.h if family == "gpt2" else whole.model.layers
    for place in (2, 3):
        layers[place].forward = lambda hidden, *others, **named: hidden
    part = AutoModelForCausalLM.from_pretrained("part")
    assert part.config.num_hidden_layers == 4
    torch.testing.assert_close(part(TOKENS).logits, whole(TOKENS, use_cache=False).logits)


def test_the_middle_layers_are_distinct_and_evenly_spaced():
    for count in range(3, 40):
        for keep in (0.01, 0.3, 0.5, 1.0):
            middle = kept_layers(count, 1, keep)[1:-1]
            gaps = torch.tensor(middle).diff().tolist() or [1]
            assert len(middle) == max(1, round(keep * (count - 2)))
            assert 1 <= min(gaps) >= max(gaps) - 1


def test_the_trained_ends_go_back_into_the_whole_model_and_nothing_else_changes(here, capsys):
    whole = saved(here / "whole").state_dict()
    assert main(["emulator", "whole", "--ends", "1", "--to", "part"]) == 0
    assert main(["simulate", "course.toml", "--run", "run"]) == 0
    assert loss(capsys, "--into", "whole") < loss(capsys, "--into", "whole", "--untrained") - 0.05
    assert loss(capsys, "--into", "whole") != loss(capsys)
    assert main(["export", "runs/run", "--into", "whole", "--to", "tuned"]) == 0
    ends = p2pfl.load_run("runs/run").model.state_dict()
    for name, tensor in AutoModelForCausalLM.from_pretrained("tuned").state_dict().items():
        is_end = ".layers.0." in name or ".layers.5." in name
        assert torch.equal(tensor, whole[name]) != is_end
        assert not is_end or torch.equal(tensor, ends[name.replace(".5.", ".3.")])
    saved(here / "other", seed=1)
    assert main(["evaluate", "runs/run", "--into", "other"]) == 2
    assert "--into" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("arguments", "field"),
    [
        (["emulator", "part", "--ends", "3", "--to", "new"], "--ends"),
        (["emulator", "part", "--keep", "0", "--to", "new"], "--keep"),
        (["emulator", "part", "--to", "part"], "--to"),
        (["simulate", "course.toml"], "p2pfl emulator"),
    ],
)
def test_a_mistake_is_named_and_leaves_no_folder(here, capsys, arguments, field):
    saved(here / "part")
    assert main(arguments) == 2
    assert field in capsys.readouterr().err
    assert not (here / "new").exists()
