"""The treatment of a user's own graph network, which is usually made of `torch_geometric`'s layers."""

from collections.abc import Mapping

from torch import nn

from p2pfl.data.schema import DataSchema, level_of
from p2pfl.data.stores.small_graphs import SmallGraphs
from p2pfl.errors import require
from p2pfl.learn.tasks.calling import parameters_of

__all__ = ["has_lazy_layers", "refuse_cached", "takes_edge_value", "takes_edges", "with_channels"]


def with_channels(arguments: Mapping[str, object], kind: DataSchema) -> Mapping[str, object]:
    """The arguments of a model's constructor; for graphs, also under the names that `torch_geometric` gives them."""
    if not (level_of(kind.fields) or SmallGraphs.describes(kind.fields)):
        return arguments
    x = next(each for each in kind.fields if each.name == "x")
    features = {} if x.holds == "codes" else {"in_channels": x.shape[-1]}
    return {**features, "out_channels": arguments["outputs"], **arguments}


def takes_edges(module: nn.Module) -> bool:
    """Whether a module has a parameter `edge_index` in its `forward`, or a layer that passes messages."""
    return "edge_index" in parameters_of(module).names or any(map(_passes_messages, module.modules()))


def takes_edge_value(module: nn.Module, name: str) -> bool:
    """Whether a module takes a field such as `edge_weight`: by its name, or in a `Data`."""
    taken = parameters_of(module)
    takes_data = len(taken.names) == 1 and not taken.takes_more
    is_used = getattr(module, f"supports_{name}", True)  # PyG's ready-made models take values that they ignore
    return bool(is_used) and (name in taken.names or taken.takes_any or takes_data)


def has_lazy_layers(module: nn.Module) -> bool:
    """Whether some tensors get their shapes only from the first batch, as those of `GCNConv(-1, 16)`."""
    return any(map(nn.parameter.is_lazy, (*module.parameters(), *module.buffers())))


def refuse_cached(module: nn.Module) -> None:
    """Raise ConfigError for a layer that keeps the first graph it sees. One module serves several graphs."""
    for name, layer in module.named_modules():
        require(
            not (_passes_messages(layer) and getattr(layer, "cached", False)),
            f"model layer {name or type(layer).__name__!r} has cached=True, so it would use the edges of its first "
            "batch for all other graphs; set cached=False",
        )


def _passes_messages(layer: nn.Module) -> bool:
    return any(each.__name__ == "MessagePassing" for each in type(layer).__mro__)
