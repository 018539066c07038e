"""Chooses gamma, the step size of `choco` and `deepsqueeze`.

It says how far a node moves towards neighbours that send only a part of their models.

The papers tune gamma, and their proven bounds are hundreds of times too small. Here gamma follows from the share of a
vector's square that one message carries. This is measured on normally distributed numbers, which compress less well
than the updates of a model. Both curves lie below the largest gamma with which nodes that do not train reach agreement,
on a ring and on a torus, for sparse, quantized and random messages.
"""

from functools import lru_cache

import torch

from p2pfl.learn.compression.settings import UpSpec
from p2pfl.learn.params import Entry, Layout

__all__ = ["carried", "step_of_differences", "step_of_models"]

_SIDE = 64
_ENOUGH = 0.75  # if each message carries this share, gamma is 1 for nodes that send differences


def step_of_differences(spec: UpSpec) -> float:
    """Gamma for nodes that send the changes of their models, as in CHOCO-SGD."""
    share = carried(spec)
    # random-k renews each number about every 1 / share rounds. top-k carries the same share in far fewer numbers, and
    # so leaves the others stale for longer.
    least = 0.75 * share if spec.select == "random-k" else share / 5
    return min(1.0, max((share / _ENOUGH) ** 3, least))


def step_of_models(spec: UpSpec) -> float:
    """Gamma for nodes that send whole models with error feedback, as in DeepSqueeze."""
    return carried(spec) ** 3


@lru_cache(maxsize=64)  # all nodes of a process need the same value
def carried(spec: UpSpec) -> float:
    """The share of a vector's square that one message carries, to three digits. 1 if nothing is lost."""
    if spec.lossless:
        return 1.0
    matrix = Layout((Entry("weight", (_SIDE, _SIDE), (_SIDE, 1), 0),), _SIDE**2, 1)
    rng = torch.Generator().manual_seed(0)
    vector, pipeline = torch.randn(_SIDE**2, generator=rng), spec.contraction(_SIDE**2, matrix)
    rest = vector - pipeline.decode(pipeline.encode(vector, {}, rng).payload)
    return max(round(1 - float(rest.square().sum() / vector.square().sum()), 3), 0.001)
