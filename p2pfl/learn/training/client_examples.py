"""A client's examples as a torch `Dataset`, for the loader of a `train.function`."""

from dataclasses import replace
from typing import Any

import torch
from torch import Tensor
from torch.utils.data import Dataset, Subset, TensorDataset, default_collate

from p2pfl.data.dataset import Shard
from p2pfl.errors import require
from p2pfl.learn.live_store import LiveStore
from p2pfl.modules.pytrees import tree_map_only

__all__ = ["torch_dataset"]


class _ReadOnDemand(Dataset[tuple[Any, Tensor]]):
    """Examples that are in a store, or may be larger than memory."""

    def __init__(self, shard: Shard) -> None:
        self._shard = shard

    def __getstate__(self) -> dict[str, Shard]:
        """A worker that is no fork gets only the client's rows of a file. Torch would copy all of it to memory."""
        data, rows = self._shard.dataset, self._shard.indices
        if data.store is None and data.on_disk:  # the copy is kept, since torch shares only tensors that stay alive
            self._shard = Shard(replace(data, x=data.x[rows], y=data.y[rows], on_disk=False), torch.arange(len(rows)))
        return vars(self)

    def __len__(self) -> int:
        return len(self._shard)

    def __getitem__(self, at: int) -> tuple[Any, Tensor]:
        seed = int(torch.randint(2**62, ()))  # so that an augmentation differs in each pass
        batch = self._shard.batch(self._shard.indices[at].reshape(1), seed)
        require(
            not batch.graph and batch.places is None,
            "train.function takes dataset, but a graph cannot be stacked by a loader; take shard instead",
        )
        return tree_map_only(Tensor, lambda values: values[0], batch.inputs), batch.targets[0]


def torch_dataset(shard: Shard) -> Dataset[Any]:
    """Pairs of inputs and a target, prepared as for an evaluation. Raises ConfigError.

    If the user's data have a collate function, these are the items that it takes.
    """
    shard = shard.shifted()
    data, store = shard.dataset, shard.dataset.store
    if store is None and not data.on_disk:
        return TensorDataset(*data.batch(shard.indices))
    if not isinstance(store, LiveStore) or store.sources[0].collate is default_collate:
        return _ReadOnDemand(shard)
    is_renumbered = store.classes != data.classes or any(label != number for label, number in store.numbers.items())
    require(
        not is_renumbered and data.label_scale is None,
        "train.function takes dataset, whose items go to your collate function as they are, but the course has "
        "renumbered or scaled their labels; number the classes from 0, and leave out data.standardise",
    )
    return Subset(store.sources[0].examples, data.x[shard.indices].tolist())
