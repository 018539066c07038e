"""The metrics `probe` and `probe_N`: the accuracy of a linear classifier on the frozen features of an encoder."""

from collections.abc import Iterable, Iterator

import torch
from torch import Tensor, nn
from torch.nn import functional

from p2pfl.data.dataset import Dataset, Shard
from p2pfl.learn.tasks.contrastive import inputs_of

__all__ = ["probes"]

_RIDGE = 0.1


def probes(names: Iterable[str], encoder: nn.Module, dataset: Dataset, tested: Shard, most: int) -> dict[str, float]:
    """Fit ridge regression to one-hot labels of the training part, and classify `tested`, in batches of `most`.

    `probe` uses all training examples. `probe_50` uses 50 of them, equally many of each class as far as possible, and
    the same ones in every round.
    """
    found, classes = {}, len(dataset.classes)
    features, labels = map(torch.cat, zip(*_features(encoder, tested, most), strict=True))
    for name in names:
        count = name.partition("_")[2]
        known = Shard(dataset, _balanced(dataset)[: int(count)]) if count else dataset.train
        products = _RIDGE * torch.eye(features.shape[1], dtype=torch.float64)
        sums = products.new_zeros(len(products), classes)
        for x, y in _features(encoder, known, most):
            products += x.T @ x
            sums.index_add_(1, y, x.T)
        if products.isfinite().all():  # else the training has diverged
            found[name] = float(((features @ torch.linalg.solve(products, sums)).argmax(1) == labels).double().mean())
    return found


def _features(encoder: nn.Module, shard: Shard, most: int) -> Iterator[tuple[Tensor, Tensor]]:
    """The features of length 1, and the labels, batch by batch."""
    for rows in torch.split(shard.indices, most):
        batch = shard.batch(rows)
        yield functional.normalize(encoder(inputs_of(batch)).cpu().double()), batch.targets.cpu()


def _balanced(dataset: Dataset) -> Tensor:
    """The training rows in a fixed random order in which the classes take turns."""
    rows = dataset.train_indices[torch.randperm(len(dataset.train_indices), generator=torch.Generator().manual_seed(0))]
    labels, order = dataset.y.cpu()[rows].sort(stable=True)
    turns = torch.arange(len(rows)) - torch.searchsorted(labels, labels)
    return rows[order[turns.argsort(stable=True)]]
