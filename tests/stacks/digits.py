"""The sites' data, and the models that several stacks train on them."""

import tempfile
from pathlib import Path

import numpy as np
import torch
from safetensors.torch import save_file
from torch import nn

ROUNDS = 6
BATCH = 16
RATE = 0.01
LABELS = [(0, 1), (2, 3, 4), (5, 6, 7, 8, 9)]  # no site can learn the task alone
SIZES = [64, 96, 160]  # whole batches, which two ranks can halve


def examples(site):
    """A site's images, as rows of 64 pixels from 0 to 1, and their labels."""
    with np.load(Path(__file__).parents[2] / "p2pfl/data/digits.npz") as digits:  # noqa: TID251 - our own file
        rows = np.flatnonzero(np.isin(digits["y"], LABELS[site]))[: SIZES[site]]
        return torch.tensor(digits["x"][rows]).flatten(1) / 16, torch.tensor(digits["y"][rows]).long()


def batches(site):
    x, y = examples(site)
    return zip(x.split(BATCH), y.split(BATCH), strict=True)


class Classifier(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.hidden = nn.Linear(64, 32)
        self.head = nn.Linear(32, 10)

    def forward(self, x, labels):
        logits = self.head(self.hidden(x.to(self.head.weight.dtype)).tanh())
        return {"loss": nn.functional.cross_entropy(logits.float(), labels)}


def train_classifier(model, optimizer, site):
    for x, y in batches(site):
        optimizer.zero_grad()
        model(x, y)["loss"].backward()
        optimizer.step()


def load_llama(**options):
    """A small Llama with random weights. It goes through a file, since only loading quantizes or shards a model."""
    from transformers import LlamaConfig, LlamaForCausalLM

    torch.manual_seed(0)
    config = LlamaConfig(
        vocab_size=28, hidden_size=64, intermediate_size=128, num_hidden_layers=2, num_attention_heads=4
    )
    with tempfile.TemporaryDirectory() as folder:
        config.save_pretrained(folder)
        save_file(LlamaForCausalLM(config).state_dict(), f"{folder}/model.safetensors")
        return LlamaForCausalLM.from_pretrained(folder, **options).train()


def train_llama(model, optimizer, site):
    """Learn to draw: a token for the label, and then one of 17 for the shade of each pixel."""
    for x, y in batches(site):
        tokens = torch.cat([17 + y[:, None], (16 * x).long()], dim=1)
        optimizer.zero_grad()
        model(input_ids=tokens, labels=tokens).loss.backward()
        optimizer.step()
