"""Continues a run of format 5 or less that has a wrapped module.

Those formats kept the levels of wrappers in the names, and so in the digests that hosts compare. They also left the
buffers within activation checkpointing out of the vector.
"""

from dataclasses import replace
from itertools import chain

from torch import nn

from p2pfl.learn.missing_tensors import checkpointed_buffers, lost_buffers
from p2pfl.learn.model import Model
from p2pfl.learn.params import Layout, hash_of_named, named_constants
from p2pfl.learn.subset import Pieces
from p2pfl.learn.tensor_kinds import keep_local, tensors_of

__all__ = ["former_model"]


def former_model(model: Model) -> Model:
    """The model with the vector and the digests that it had then. Without wrappers, that is the model itself."""
    if model.is_external or all(name == former for name, former in _former_names(model.module).items()):
        return model
    lost_buffers(model.module, stored=())
    module = model.copy().module
    lost = checkpointed_buffers(module)
    for each in lost:
        each.tensor.data = each.tensor.data.clone()  # it was a view of the first weights
        keep_local(each)
    names, lost_names = _former_names(module), {each.name for each in lost}
    entries = [entry for entry in model.layout.entries if entry.name not in lost_names]
    layout = Layout.of_entries(entries, model.layout.trainable)
    schema = tuple((names[name], shape, stride) for name, shape, stride in layout.schema)
    layout = replace(layout, stored_digest=Layout.packed(schema, layout.trainable).digest)
    frozen = hash_of_named([(names[name], tensor) for name, tensor in named_constants(module)])
    initial = Pieces(model.layout, {entry.name for entry in entries}).take(model.initial)
    former = model.around(module, layout, initial, model.example)
    return replace(former, wire=model.wire, width=model.width, stored_frozen=frozen)


def _former_names(module: nn.Module) -> dict[str, str]:
    """The name that each tensor had, by its plain name."""
    listed = {id(tensor): name for name, tensor in chain(module.named_parameters(), module.named_buffers())}
    return {each.name: listed[id(each.tensor)] for each in tensors_of(module)}
