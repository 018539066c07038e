"""Only a layer that is as its initialiser left it gets a fresh draw."""

import copy

import numpy as np
import pytest
import torch
from torch import nn

from p2pfl.script.backend.fresh_draw import fresh_draws

pytestmark = pytest.mark.slow


def random_ones(model):
    trained = {name: each for name, each in model.named_parameters() if each.requires_grad}
    own = {name: each.detach().float().flatten().numpy().copy() for name, each in trained.items()}
    return {name: values for name, values in own.items() if values.any() and not (values == 1).all()}


def assert_drawn_anew(model, own):
    before = copy.deepcopy(model.state_dict())
    generator = torch.get_rng_state()
    draws = fresh_draws(model, own, 1 << 63 | 12345)
    assert own and draws.keys() == own.keys()
    assert not any(np.array_equal(draws[name], own[name]) for name in own)
    assert torch.get_rng_state().equal(generator)
    torch.testing.assert_close(model.state_dict(), before, rtol=0, atol=0)


NEW = {
    "one output": lambda: nn.Linear(2, 1),
    "convolutions": lambda: nn.Sequential(nn.Conv2d(1, 8, 3), nn.BatchNorm2d(8), nn.Linear(288, 10)),
    "recurrent": lambda: nn.ModuleList([nn.Embedding(50, 8, padding_idx=0), nn.LSTM(8, 16), nn.GRUCell(3, 3)]),
    "encoder": lambda: nn.TransformerEncoder(nn.TransformerEncoderLayer(16, 2, 32, batch_first=True), 2),
    "transformer": lambda: nn.Transformer(16, 2, 1, 1, 32, batch_first=True),
    "half precision": lambda: nn.Linear(300, 300, dtype=torch.bfloat16),
}


@pytest.mark.parametrize("kind", NEW)
def test_torchs_layers_are_drawn_anew(kind):
    for seed in range(5):
        torch.manual_seed(seed)
        model = NEW[kind]()
        assert_drawn_anew(model, random_ones(model))


def test_the_draw_is_the_initialisers_with_that_seed():
    model = nn.Embedding(100, 8, padding_idx=3)
    draws = fresh_draws(model, random_ones(model), 7)
    torch.manual_seed(7)
    assert np.array_equal(draws["weight"], random_ones(nn.Embedding(100, 8, padding_idx=3))["weight"])


def one_step(layer):
    layer(torch.ones(32)).sum().backward()
    torch.optim.SGD(layer.parameters(), 1e-4).step()


@pytest.mark.parametrize(
    "change",
    [
        one_step,
        lambda layer: layer.load_state_dict(nn.Linear(32, 16).state_dict()),
        lambda layer: nn.init.xavier_uniform_(layer.weight.data),
        lambda layer: layer.weight.data.mul_(0.5),
        lambda layer: layer.weight.data.abs_(),
    ],
)
def test_a_layer_that_the_script_has_written_is_not(change):
    layer = nn.Linear(32, 16)
    change(layer)
    assert "weight" not in fresh_draws(layer, random_ones(layer), 0)


def test_a_users_own_initialiser_is_not_run_since_it_may_read_data():
    class Centres(nn.Linear):
        def reset_parameters(self):
            nn.init.normal_(self.weight, std=self.in_features)

    layer = Centres(32, 16, bias=False)
    assert not fresh_draws(layer, random_ones(layer), 0)


def test_hugging_faces_models_heads_and_adapters_are_drawn_anew(tmp_path):
    transformers = pytest.importorskip("transformers")
    peft = pytest.importorskip("peft")
    sizes = {"vocab_size": 50, "hidden_size": 32, "num_hidden_layers": 1, "num_attention_heads": 2}
    tied = transformers.GPT2LMHeadModel(transformers.GPT2Config(**sizes))
    assert_drawn_anew(tied, random_ones(tied))
    base = transformers.BertModel(transformers.BertConfig(**sizes, intermediate_size=32))
    assert_drawn_anew(base, random_ones(base))

    base.save_pretrained(tmp_path)
    model = transformers.BertForSequenceClassification.from_pretrained(tmp_path)
    assert fresh_draws(model, random_ones(model), 0).keys() == {"classifier.weight"}
    adapted = peft.get_peft_model(model, peft.LoraConfig(task_type="SEQ_CLS"))
    assert_drawn_anew(adapted, random_ones(adapted))
