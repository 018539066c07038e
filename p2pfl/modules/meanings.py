"""The settings that give a model's weights their meaning: its labels, its vocabulary and LoRA's scaling.

Sites that differ in one of them still have equal shapes and hashes, but their mean is useless.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn

__all__ = ["attach_meanings", "meanings_difference", "meanings_of"]

_ATTACHED = "_p2pfl_meanings"
_DIFFERENCES = {
    "labels": "config.id2label differs among the sites, so the mean would mix up their classes; number the labels in "
    "the same order at every site, in the model and in the data",
    "vocabulary": "the tokenizer's vocabulary differs among the sites, so the mean would mix up their tokens; load the "
    "same tokenizer at every site, and add tokens in the same order",
    "lora": "LoRA's scaling differs among the sites, so the same adapter would give different models; use the same "
    "lora_alpha, alpha_pattern and use_rslora at every site",
}


def meanings_of(module: nn.Module, personal: Iterable[object] = ()) -> dict[str, str]:
    """A digest for each of "labels", "vocabulary" and "lora" that applies to a shared module.

    `personal`: its tensors that are not shared. A site with a head of its own may have its own labels.
    """
    attached: dict[str, str] = vars(module).get(_ATTACHED, {})
    found = attached | _digests(labels=_labels(module, module), lora=_scalings(module))
    own = set(map(id, personal))
    heads = [layer for layer in module.modules() if hasattr(layer, "out_features")]
    embeddings: list[Any] = [layer for layer in module.modules() if hasattr(layer, "num_embeddings")]
    embeddings.sort(key=lambda layer: layer.num_embeddings)
    for key, layers in (("labels", heads), ("vocabulary", embeddings)):
        if layers and any(id(tensor) in own for tensor in layers[-1].parameters()):
            found.pop(key, None)
    return found


def attach_meanings(shared: nn.Module, whole: nn.Module, tokenizer: Any) -> None:
    """Tell `meanings_of` what only a trainer knows: the model around the shared part, and a tokenizer or processor."""
    tokens = _tokens(getattr(tokenizer, "tokenizer", tokenizer))
    has_embeddings = any(getattr(layer, "num_embeddings", 0) >= len(tokens) for layer in shared.modules())
    if shared is not whole and not has_embeddings:  # each site keeps its own
        tokens = []
    vars(shared)[_ATTACHED] = _digests(labels=_labels(shared, whole), vocabulary=tokens)


def meanings_difference(own: Mapping[str, str], others: Mapping[str, str]) -> str:
    """A sentence on the first meaning that both know and that differs; "" if there is none."""
    for key, sentence in _DIFFERENCES.items():
        if key in own and key in others and own[key] != others[key]:
            return sentence
    return ""


def _tokens(tokenizer: Any) -> list[str]:
    """Each token with its number. Tokens may be bytes, and a tokenizer of the user's may give a list."""
    try:
        vocabulary = tokenizer.get_vocab()
    except AttributeError, NotImplementedError:
        return []
    if isinstance(vocabulary, Mapping):
        return sorted(f"{number} {token}" for token, number in vocabulary.items())
    return sorted(f"{number} {token}" for number, token in enumerate(vocabulary))


def _named_classes(config: Any) -> dict[Any, Any]:
    """The names by their numbers, unless they are the defaults. A script may set only one of the two directions."""
    names = getattr(config, "id2label", None)
    numbers = getattr(config, "label2id", None)
    inverted = {number: name for name, number in numbers.items()} if isinstance(numbers, Mapping) else None
    for labels in (names, inverted):
        if isinstance(labels, Mapping) and any(name != f"LABEL_{number}" for number, name in labels.items()):
            return dict(labels)
    return {}


def _labels(shared: nn.Module, whole: nn.Module) -> list[list[str]]:
    """The names of the classes of each shared head. A backbone has the same config as its head, which may be local."""
    layers = list(shared.modules())
    widths = [layer.out_features for layer in layers if hasattr(layer, "out_features")]
    found = []
    for layer in whole.modules():
        if not (labels := _named_classes(vars(layer).get("config"))):
            continue
        is_shared_with_head = getattr(layer, "base_model", layer) is not layer and layer in layers
        names = sorted(f"{number}={name}" for number, name in labels.items())
        if (is_shared_with_head or widths[-1:] == [len(labels)]) and names not in found:
            found.append(names)
    return found


def _scalings(module: nn.Module) -> list[str]:
    """The factors of PEFT's layers, each of which has one for every adapter."""
    scalings = [vars(layer).get("scaling") for layer in module.modules()]
    factors = [factor for each in scalings if isinstance(each, dict) for factor in each.values()]
    return [f"{factor:.6g}" for factor in factors if isinstance(factor, int | float)]


def _digests(**values: list[Any]) -> dict[str, str]:
    return {key: hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16] for key, value in values.items() if value}
