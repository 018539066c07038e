"""The models that a course file can name.

Each is a plain module, built from keyword parameters. `input_shape` (one example, without the batch) and `outputs` come
from the data set. The outputs are logits, or plain numbers for regression.
"""

import math
from collections.abc import Callable, Mapping, Sequence
from itertools import pairwise

import torch
from torch import Tensor, nn

from p2pfl.errors import ConfigError
from p2pfl.learn.models.encoder_decoder import EncoderDecoder
from p2pfl.learn.models.graph_networks import GRAPH_NETWORKS
from p2pfl.learn.models.pretrained import ImageClassifier, LanguageModel, TextClassifier
from p2pfl.learn.models.resnet import resnet8, resnet18
from p2pfl.learn.models.transformer import Transformer

__all__ = ["MODELS", "CharLSTM", "MatrixFactorization", "cnn", "logistic", "mlp"]


def logistic(input_shape: Sequence[int], outputs: int) -> nn.Module:
    """Multinomial logistic regression; for regression, a linear model."""
    return nn.Sequential(nn.Flatten(), nn.Linear(math.prod(input_shape), outputs))


def mlp(input_shape: Sequence[int], outputs: int, hidden: Sequence[int] = (32,)) -> nn.Module:
    """Linear layers of the `hidden` widths, with ReLU between them."""
    widths = [math.prod(input_shape), *hidden]
    layers: list[nn.Module] = [nn.Flatten()]
    for before, after in pairwise(widths):
        layers += [nn.Linear(before, after), nn.ReLU()]
    return nn.Sequential(*layers, nn.Linear(widths[-1], outputs))


def cnn(input_shape: Sequence[int], outputs: int, hidden: Sequence[int] = (512,)) -> nn.Module:
    """The convolutional network of McMahan et al., "Communication-Efficient Learning of Deep Networks from
    Decentralized Data", AISTATS 2017, https://arxiv.org/abs/1602.05629: 1,690,046 parameters for 62 classes of 28 x 28.
    """
    if len(input_shape) != 3 or min(input_shape[1:]) < 4:
        raise ConfigError(
            f"model cnn needs images (channels, height, width) of at least 4 x 4, not {input_shape}; use mlp"
        )
    channels, height, width = input_shape
    features = 64 * (height // 4) * (width // 4)
    return nn.Sequential(
        nn.Conv2d(channels, 32, 5, padding=2),
        nn.MaxPool2d(2),  # before the ReLU: the same bits for a quarter of the work
        nn.ReLU(),
        nn.Conv2d(32, 64, 5, padding=2),
        nn.MaxPool2d(2),
        nn.ReLU(),
        mlp((features,), outputs, hidden),
    )


class CharLSTM(nn.Module):
    """Next-character model of LEAF (Caldas et al., 2018, https://arxiv.org/abs/1812.01097): an embedding of 8, two
    LSTM layers of 256, and a linear layer on the last state. Takes (batch, window) character codes.
    """

    def __init__(self, outputs: int, embedding: int = 8, hidden: Sequence[int] = (256, 256)) -> None:
        super().__init__()
        if len(set(hidden)) != 1:
            raise ConfigError(
                f"model.hidden is {list(hidden)}; char-lstm needs layers of one width, such as [256, 256]"
            )
        self.embedding = nn.Embedding(outputs, embedding)
        self.lstm = nn.LSTM(embedding, hidden[0], num_layers=len(hidden), batch_first=True)
        self.output = nn.Linear(hidden[0], outputs)

    def forward(self, codes: Tensor) -> Tensor:
        """Logits (batch, characters) of the character after the window."""
        states, _ = self.lstm(self.embedding(codes))
        logits: Tensor = self.output(states[:, -1])
        return logits


class Factors(nn.Embedding):
    """One row for each user or item: a bias and a vector. Rows begin near zero.

    Each row of a batch adds `ridge` times its square to the loss, which is a mean. Only the gradient shows it. Weight
    decay would also shrink rows that are not in a batch: those of all the items that a client has never rated.
    """

    def __init__(self, count: int, rank: int, ridge: float) -> None:
        super().__init__(count, 1 + rank)
        self._ridge = ridge

    def reset_parameters(self) -> None:
        nn.init.normal_(self.weight, std=0.1)

    def forward(self, places: Tensor, counts: Tensor | float = 1.0) -> Tensor:
        """(batch, 1 + rank). `counts`: (batch, 1), false for the rows that the caller does not use."""
        rows = super().forward(places)
        if rows.requires_grad and self._ridge:
            pull = rows.detach() * counts * (2 * self._ridge / len(rows))
            rows.register_hook(lambda gradient: gradient + pull)  # type: ignore[no-untyped-call]  # torch has no types here
        return rows


class MatrixFactorization(nn.Module):
    """Ratings as mean + bias of the user + bias of the item + product of their vectors: Y. Koren, R. Bell, C. Volinsky:
    "Matrix Factorization Techniques for Recommender Systems", IEEE Computer, 2009, https://doi.org/10.1109/MC.2009.263.

    `ridge` is the paper's lambda. The users' factors come last, so `fedper` keeps them at the clients.
    With `shared_items`, only so many items are in `item`. The others are a site's private ones, in `own_item`.
    """

    def __init__(
        self, mean: float = 0.0, sizes: Sequence[int] = (), rank: int = 8, ridge: float = 0.1, shared_items: int = 0
    ) -> None:
        super().__init__()
        if len(sizes) != 2:
            raise ConfigError("model matrix-factorization needs ratings, with columns user and item; use another model")
        users, items = sizes
        self.mean = nn.Parameter(torch.tensor(mean))
        self.item = Factors(shared_items or items, rank, ridge)
        self.own_item = Factors(max(1, items - shared_items), rank, ridge) if shared_items else None
        self.user = Factors(users, rank, ridge)

    def forward(self, pairs: Tensor) -> Tensor:
        """Ratings (batch,) of pairs (batch, 2) of a user and an item."""
        user, item = self.user(pairs[:, 0]), self._items(pairs[:, 1])
        ratings: Tensor = self.mean + user[:, 0] + item[:, 0] + (user[:, 1:] * item[:, 1:]).sum(1)
        return ratings

    def _items(self, rows: Tensor) -> Tensor:
        shared = self.item.num_embeddings
        if self.own_item is None:
            found: Tensor = self.item(rows)
            return found
        is_own = (rows >= shared)[:, None]
        return torch.where(
            is_own, self.own_item((rows - shared).clamp(min=0), is_own), self.item(rows.clamp(max=shared - 1), ~is_own)
        )


MODELS: Mapping[str, Callable[..., nn.Module]] = {
    "logistic": logistic,
    "mlp": mlp,
    "cnn": cnn,
    "resnet8": resnet8,
    "resnet18": resnet18,
    "char-lstm": CharLSTM,
    "transformer": Transformer,
    "encoder-decoder": EncoderDecoder,
    "matrix-factorization": MatrixFactorization,
    "language-model": LanguageModel,
    "text-classifier": TextClassifier,
    "image-classifier": ImageClassifier,
    **GRAPH_NETWORKS,
}
