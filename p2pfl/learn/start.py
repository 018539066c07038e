"""Starts a course from existing weights, which `model.start` names."""

from collections.abc import Collection
from pathlib import Path

import torch
from safetensors import SafetensorError
from safetensors.torch import load_file
from torch import nn

from p2pfl.errors import ConfigError, require
from p2pfl.learn.missing_tensors import optional_tensors
from p2pfl.learn.params import Layout, typed_as
from p2pfl.learn.tensor_kinds import tensors_of
from p2pfl.modules.names import bare
from p2pfl.modules.paths import plain_keys

__all__ = ["load_start"]

_OF_A_RUN = "model.safetensors"


def load_start(module: nn.Module, start: str) -> None:
    """Copy the weights of a file into a module. `start`: a .safetensors file, or the folder of a run.

    Raises ConfigError if the file cannot be read, or lacks a tensor that the module trains. The file of a contrastive
    run needs to have only the module's part `encoder`.
    """
    path = Path(start) / _OF_A_RUN if Path(start).is_dir() else Path(start)
    try:
        stored = load_file(path)
    except (OSError, SafetensorError) as error:
        what = "does not exist" if not path.exists() else f"cannot be read as safetensors ({error})"
        raise ConfigError(
            f"model.start: {path} {what}; name the folder of a finished run, or a file made by "
            "safetensors.torch.save_model"
        ) from error
    names = plain_keys(stored, {each.name for each in tensors_of(module)})
    found = {name: stored[key] for name, key in names.items()}
    layout, optional = Layout.of(module), optional_tensors(module, found) | _beside_encoder(module, found)
    own = "; to load only a part, make a model of your own that does this in its constructor"
    with torch.no_grad():
        for entry, tensor in zip(layout.entries, layout.tensors(module), strict=True):
            if entry.name not in found:
                if entry.name in optional:
                    continue
                raise ConfigError(f"model.start: {path} has no tensor {entry.name!r}, which the model trains{own}")
            if (shape := tuple(found[entry.name].shape)) != entry.shape:
                raise ConfigError(
                    f"model.start: {entry.name!r} has the shape {shape} in {path}, and {entry.shape} in the model{own}"
                )
            tensor.copy_(typed_as(tensor, found[entry.name].float()))


def _beside_encoder(module: nn.Module, found: Collection[str]) -> set[str]:
    """The tensors outside the part `encoder`, if a contrastive run gives only that to a module without a projection."""
    parts = {name for name, _ in bare(module).named_children()} & {"encoder", "projection"}
    if {name.partition(".")[0] for name in found} != {"encoder", "projection"} or parts != {"encoder"}:
        return set()
    beside = {entry.name for entry in Layout.of(module).entries if not entry.name.startswith("encoder.")}
    frozen = [each.name for each in tensors_of(module) if each.kind == "constant" and each.is_parameter]
    lost = next((name for name in frozen if name in found), "")
    mend = "leave its requires_grad on, and detach the encoder's outputs in forward"
    require(not (lost and beside), f"model.start cannot load {lost!r}, as frozen tensors are never sent; {mend}")
    return beside
