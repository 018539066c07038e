"""Finds the features that a model looks up in an embedding. They are ids, and must not be scaled."""

from contextlib import ExitStack, suppress

import torch
from torch import Tensor, nn

__all__ = ["embedded_features"]


def embedded_features(module: nn.Module, width: int) -> list[int]:
    """The places among `width` features whose value changes what an embedding of the module gets."""
    embeddings = [each for each in module.modules() if isinstance(each, nn.Embedding | nn.EmbeddingBag)]
    if not embeddings:
        return []
    looked_up: list[list[int]] = []

    def record(_: nn.Module, inputs: tuple[Tensor, ...]) -> None:
        looked_up.extend(each.flatten().tolist() for each in inputs[:1])

    def ids_of(place: int | None) -> list[list[int]]:
        x = torch.zeros(2, width)
        if place is not None:
            x[:, place] = 1
        looked_up.clear()
        with suppress(IndexError):  # an embedding with a single row; its input is recorded by then
            module(x)
        return list(looked_up)

    with ExitStack() as hooks, torch.no_grad(), torch.random.fork_rng(devices=[]):
        for each in embeddings:
            hooks.enter_context(each.register_forward_pre_hook(record))
        module.eval()
        usual = ids_of(None)
        return [place for place in range(width) if ids_of(place) != usual]
