"""Takes a torch tensor apart into plain facts and bytes, and makes it again. A DTensor gives this rank's part."""

from collections.abc import Iterable
from typing import Any

import numpy.typing as npt
import torch
from torch import Tensor, nn

from p2pfl.modules.mover import copy_into
from p2pfl.modules.shards import is_sharded, local_part

__all__ = ["as_left", "facts_of", "tensor_of"]


def facts_of(tensor: Tensor) -> tuple[dict[str, Any], Tensor]:
    """The facts, which JSON can hold, and the dense tensor with the numbers. One that is dense is not copied."""
    part = local_part(tensor)
    facts: dict[str, Any] = {"is_sparse": part.is_sparse}
    if part.is_sparse:  # as the momentum of a sparse embedding is
        part = part.to_dense()
    facts |= {
        "dtype": str(part.dtype).removeprefix("torch."),
        "device": str(part.device),
        "is_parameter": isinstance(tensor, nn.Parameter),
        "trains": tensor.requires_grad and tensor.is_leaf,  # the graph of any other tensor is not saved
        "shape": part.shape,
        "stride": torch.empty_like(part, device="meta").stride(),  # fused optimizers need that of their parameter
    }
    if is_sharded(tensor):
        facts["whole"] = {"shape": tensor.shape, "stride": tensor.stride(), "sharding": _sharding(tensor)}
    return facts, part


def tensor_of(facts: dict[str, Any], raw: npt.NDArray[Any], device: object, shards: Iterable[Any]) -> Tensor:
    """A new tensor. `device`: None for the saved one. `shards`: DTensors whose meshes it may need.

    Raises ValueError if none of them is sharded in the same way.
    """
    dtype = getattr(torch, facts["dtype"])
    values = torch.empty(len(raw), dtype=torch.uint8, device="cpu")
    values.numpy()[:] = raw
    part = torch.empty_strided(facts["shape"], facts["stride"], dtype=dtype, device=str(device or facts["device"]))
    if part.numel():
        copy_into(part, values.view(dtype).reshape(facts["shape"]))
    if facts["is_sparse"]:
        return part.to_sparse(1)
    if (whole := facts.get("whole")) is None:
        return part
    like = next((each for each in shards if _sharding(each) == whole["sharding"]), None)
    if like is None:
        raise ValueError("it was sharded in another way")
    shape = torch.Size(whole["shape"])
    stride = tuple(whole["stride"])
    sharded: Tensor = type(like.data).from_local(part, like.device_mesh, like.placements, shape=shape, stride=stride)
    return sharded


def as_left(tensor: Tensor, facts: dict[str, Any]) -> Tensor:
    """A tensor of `tensor_of` as a parameter, and with `requires_grad`, if the saved one was so."""
    trains = facts.get("trains", False)
    if facts.get("is_parameter"):
        return nn.Parameter(tensor, trains)
    return tensor.requires_grad_() if trains else tensor


def _sharding(tensor: Any) -> str:
    return f"{tensor.placements} {tensor.device_mesh.mesh.tolist()}"
