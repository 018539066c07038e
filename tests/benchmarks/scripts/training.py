"""The training that both simulators run: an MLP of 9,610 weights, and 20 steps of SGD in each round."""

import torch
from torch.nn.functional import cross_entropy

ROWS, STEPS, BATCH = 4000, 20, 32


def new_model():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(64, 128), torch.nn.ReLU(), torch.nn.Linear(128, 10))


_generator = torch.Generator().manual_seed(0)
_X = torch.randn(ROWS, 64, generator=_generator)
_Y = (_X @ torch.randn(64, 10, generator=_generator)).argmax(1)


def train(model, index, size, round):
    """Train on one member's rows, and return their number. The batches depend only on the member and the round."""
    x, y = _X[index::size], _Y[index::size]
    generator = torch.Generator().manual_seed(round * size + index)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    for rows in torch.randint(len(x), (STEPS, BATCH), generator=generator):
        optimizer.zero_grad()
        cross_entropy(model(x[rows]), y[rows]).backward()
        optimizer.step()
    return len(x)


def loss(model):
    """The loss on the rows of all members."""
    with torch.no_grad():
        return cross_entropy(model(_X), _Y).item()
