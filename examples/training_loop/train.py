"""The same script for every site and every course: `p2pfl launch --course peers.toml 3 train.py {rank}`.

On hosts, the first site runs `python train.py 0 --course peers.toml --listen :7700`, the others `--peers HOST:7700`.
"""

from __future__ import annotations

import argparse

import torch
from sklearn.datasets import load_digits
from torch import nn

import p2pfl

parser = argparse.ArgumentParser()
parser.add_argument("site", type=int, help="chooses the images of this site, from 0 to 4")
parser.add_argument("--peers")
parser.add_argument("--course")
parser.add_argument("--listen", default=":0")
options = parser.parse_args()

images, digits = load_digits(return_X_y=True)
images, digits = torch.tensor(images / 16, dtype=torch.float32), torch.tensor(digits)
x, y = images[options.site : 1500 : 5], digits[options.site : 1500 : 5]
x_test, y_test = images[1500:], digits[1500:]

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))


def train(lr: float, epochs: int, batch_size: int) -> float:
    optimizer, losses = torch.optim.SGD(model.parameters(), lr=lr), []
    for _ in range(epochs):
        for batch in torch.randperm(len(y)).split(batch_size):
            optimizer.zero_grad()
            loss = nn.functional.cross_entropy(model(x[batch]), y[batch])
            loss.backward()
            optimizer.step()
            losses.append(loss.item())
    return sum(losses) / len(losses)


@torch.no_grad()
def evaluate(model: nn.Module) -> tuple[int, dict[str, float]]:
    return len(y_test), {"accuracy": (model(x_test).argmax(1) == y_test).float().mean().item()}


with p2pfl.join(options.peers, model, evaluate=evaluate, course=options.course, listen=options.listen) as rounds:
    for round in rounds:
        settings = round.settings
        round.done(len(y), {"loss": train(settings.lr, settings.epochs, settings.batch_size)})
print(f"site {options.site} ends with the accuracy {evaluate(model)[1]['accuracy']:.3f}")
