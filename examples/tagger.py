"""Trains a tagger: sentences of uneven lengths, with a class for each word.

Each example is a dict. `forward` gets its fields by name, padded for each batch, and the mask of the real words. The
loss and the metrics leave the padding out. A word's tag depends on the word before it, so the model needs the order.
"""

import random

import torch
from torch import Tensor, nn

import p2pfl

WORDS = ("the", "to", "in", "book", "walk", "fish", "bath", "nice")
TAGS = ("other", "noun", "verb", "place")
AFTER = {"the": "noun", "to": "verb", "in": "place"}


def sentences() -> list[dict[str, list[int]]]:
    draw, found = random.Random(1), []
    for _ in range(600):
        words = draw.choices(WORDS, k=draw.randint(3, 12))
        tags = [AFTER.get(before, "other") for before in ("", *words[:-1])]
        found.append({"words": [*map(WORDS.index, words)], "tags": [*map(TAGS.index, tags)]})
    return found


class Tagger(nn.Module):
    """`outputs` is the number of tags."""

    def __init__(self, outputs: int, width: int = 16) -> None:
        super().__init__()
        self.embed = nn.Embedding(len(WORDS), width)
        self.around = nn.Conv1d(width, width, 3, padding=1)
        self.head = nn.Linear(width, outputs)

    def forward(self, words: Tensor, words_mask: Tensor) -> Tensor:
        vectors = self.embed(words) * words_mask[..., None]  # (sentences, longest, width)
        logits: Tensor = self.head(self.around(vectors.mT).mT.relu())
        return logits


def main() -> None:
    torch.set_num_threads(1)
    course = {
        "course": {"name": "fedavg", "rounds": 6},
        "topology": {"n": 4},
        "data": {"source": f"{__file__}:sentences", "task": "tagging", "label": "tags", "labels": [*TAGS]},
        "model": {"name": f"{__file__}:Tagger"},
        "train": {"lr": 0.2, "batch_size": 32},
        "metrics": {"own": ["f1"]},
    }
    for done in p2pfl.simulate(course).rounds:
        print(f"round {done.round}  accuracy {done.metrics['accuracy']:.3f}  f1 {done.metrics['f1']:.3f}")


if __name__ == "__main__":
    main()
