"""The built-in transformer, and the settings that its training needs."""

import pytest
import torch
from torch import nn

from p2pfl.errors import ConfigError
from p2pfl.learn.models.transformer import Transformer
from p2pfl.learn.specs import TrainSpec


def test_a_layer_is_that_of_torch_with_a_causal_mask():
    ours, x = Transformer((5,), 9, 1, 2, 8).layers[0].double(), torch.randn(3, 5, 8, dtype=torch.double)
    theirs = nn.TransformerEncoderLayer(8, 2, 32, 0, "gelu", batch_first=True, norm_first=True, bias=False).double()
    for mine, other in zip(*([w for w in each.parameters() if w.dim() == 2] for each in (ours, theirs)), strict=True):
        mine.data = other.data
    assert torch.allclose(ours(x), theirs(x, torch.ones(5, 5, dtype=torch.bool).triu(1)))


def test_its_size_by_default():
    weights = sum(each.numel() for each in Transformer((64,), 65).parameters())
    assert weights == 4 * 12 * 128**2 + (65 + 64 + 9) * 128
    with pytest.raises(ConfigError, match="multiple of heads"):
        Transformer((64,), 65, heads=3)


def test_the_schedule_starts_after_the_warm_up():
    spec = TrainSpec(lr=1, warmup_rounds=3, schedule="cosine", schedule_rounds=2)
    assert [spec.rate(round) for round in range(6)] == pytest.approx([0.25, 0.5, 0.75, 1, 0.55, 0.1])
