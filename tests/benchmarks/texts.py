"""A round of the text classifier against a plain loop that pads each batch: `python -m tests.benchmarks.texts`.

Both train adapters on the same generated short messages, average them, and test the mean. Times are CPU seconds of one
thread, medians of runs that alternate. Loading and tokenising are not counted.

The manual's numbers are medians of three runs.
"""

import argparse
import random
import tempfile
import time
from collections.abc import Callable
from pathlib import Path
from statistics import median
from typing import Any

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from p2pfl.course.build import Setup, prepare
from p2pfl.course.config import from_mapping, with_topology
from p2pfl.course.simulation.run import simulate

WORDS = "call me when you are home free prize today see later ok lunch win text now sorry late the meeting".split()  # noqa: SIM905
CLIENTS, BATCH, RANK, RATE = 2, 32, 4, 0.003


def course(folder: Path, pretrained: str, messages: int) -> Setup:
    """The classifier of docs/how-to/models.md. Half the messages have at most 12 words, and a few fill the window."""
    draw = random.Random(0)
    texts = (" ".join(draw.choices(WORDS, k=1 + int(draw.lognormvariate(2.5, 0.6)))) for _ in range(messages))
    (folder / "messages.csv").write_text("text,label\n" + "".join(f"{text},{'win' in text}\n" for text in texts))
    tables: dict[str, Any] = {
        "course": {"name": "fedavg", "rounds": 1},
        "topology": {"n": 1 + CLIENTS},
        "data": {"source": str(folder / "messages.csv"), "text": "text", "tokenizer": pretrained},
        "model": {"name": "text-classifier", "parameters": {"pretrained": pretrained, "rank": RANK}},
        "train": {"optimizer": "AdamW", "lr": RATE, "batch_size": BATCH},
    }
    return prepare(with_topology(from_mapping(tables)))


def plain_round(setup: Setup, pretrained: str) -> Callable[[], None]:
    """A round of FedAvg with transformers and peft alone. Its batches are those of the course, so as long."""
    from peft import LoraConfig, get_peft_model
    from transformers import AutoModelForSequenceClassification

    from p2pfl.learn.training.batches import orders
    from p2pfl.rounds.seeds import seed_of

    base = AutoModelForSequenceClassification.from_pretrained(pretrained, num_labels=2)
    model = get_peft_model(base, LoraConfig(r=RANK, target_modules="all-linear", task_type="SEQ_CLS"))
    weights = [weight for weight in model.parameters() if weight.requires_grad]
    assert sum(map(torch.numel, weights)) == setup.model.layout.numel, "both train the same tensors"
    texts, labels = [row[row >= 0].long() for row in setup.dataset.x], setup.dataset.y

    def loss_of(rows: Tensor) -> Any:
        tokens = pad_sequence([texts[row] for row in rows], batch_first=True)
        return model(input_ids=tokens, attention_mask=(tokens > 0).long(), labels=labels[rows]).loss

    def play() -> None:
        start, trained = torch.nn.utils.parameters_to_vector(weights).detach(), []
        model.train()
        for seat, shard in setup.shards.items():
            torch.nn.utils.vector_to_parameters(start.clone(), weights)
            optimizer = torch.optim.AdamW(weights, RATE)
            (order,) = orders(len(shard), 1, torch.Generator().manual_seed(seed_of(setup.config.seed, "fit", 0, seat)))
            for rows in shard.indices[order].split(BATCH):
                optimizer.zero_grad()
                loss_of(rows).backward()
                optimizer.step()
            trained.append(torch.nn.utils.parameters_to_vector(weights).detach())
        torch.nn.utils.vector_to_parameters(torch.stack(trained).mean(0), weights)
        model.eval()
        with torch.no_grad():
            for rows in setup.dataset.test_indices.split(BATCH):
                loss_of(rows)

    return play


def seconds(work: Callable[[], object]) -> float:
    began = time.process_time()
    work()
    return time.process_time() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--pretrained", default="sentence-transformers/all-MiniLM-L6-v2")
    parser.add_argument("--messages", type=int, default=400)
    parser.add_argument("--runs", type=int, default=3)
    options = parser.parse_args()
    torch.set_num_threads(1)
    with tempfile.TemporaryDirectory() as folder:
        setup = course(Path(folder), options.pretrained, options.messages)
    plain = plain_round(setup, options.pretrained)
    pairs = [(seconds(lambda: simulate(setup)), seconds(plain)) for _ in range(options.runs)]
    ours, theirs = map(median, zip(*pairs, strict=True))
    print(f"{options.messages} messages: p2pfl {ours:.2f} s, plain loop {theirs:.2f} s, ratio {ours / theirs:.2f}")


if __name__ == "__main__":
    main()
