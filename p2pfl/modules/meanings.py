"""The settings that give a model's weights their meaning: its labels, its vocabulary and its adapters' settings.

Sites that differ in one of them still have equal shapes and hashes, but their mean is useless.
"""

import dataclasses
import hashlib
import json
import re
from collections.abc import Iterable, Mapping, Sequence, Set
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from torch import nn

__all__ = ["adapter_difference", "adapter_settings", "attach_meanings", "meanings_difference", "meanings_of"]

_ATTACHED = "_p2pfl_meanings"
_DIFFERENCES = {
    "labels": "config.id2label differs among the sites, so the mean would mix up their classes; number the labels in "
    "the same order at every site, in the model and in the data",
    "vocabulary": "the tokenizer's vocabulary differs among the sites, so the mean would mix up their tokens; load the "
    "same tokenizer at every site, and add tokens in the same order",
    "monitors": "the trainers' early stopping, plateau schedulers or best checkpoints differ among the sites, or from "
    "those with which the run has begun; give all sites the same ones with the same settings, or begin a new run",
    "lora": "LoRA's scaling differs among the sites, so the same adapter would give different models; use the same "
    "lora_alpha, alpha_pattern and use_rslora at every site",
}
_ADAPTER = "peft_config."  # begins the key of each setting
# These do not change what trained weights compute. An initialisation that rewrites frozen weights shows in their hash.
_FREE_SETTINGS = re.compile(
    r"path|revision|version|dropout|(^|_)init($|_)|initial|runtime|megatron|tokenizer"
    r"|^(auto_mapping|inference_mode|progressbar|adapters|(loftq|eva|corda|astra|lora_ga)_config)$"
)


def meanings_of(module: nn.Module, personal: Iterable[object] = ()) -> dict[str, str]:
    """A digest for each of "labels", "vocabulary" and "lora" that applies to a shared module, and `adapter_settings`.

    `personal`: its tensors that are not shared. A site with a head of its own may have its own labels.
    """
    personal = list(personal)
    attached: dict[str, str] = vars(module).get(_ATTACHED, {})
    found = attached | _digests(labels=_labels(module, module), lora=_scalings(module))
    own = set(map(id, personal))
    heads = [layer for layer in module.modules() if hasattr(layer, "out_features")]
    embeddings: list[Any] = [layer for layer in module.modules() if hasattr(layer, "num_embeddings")]
    embeddings.sort(key=lambda layer: layer.num_embeddings)
    for key, layers in (("labels", heads), ("vocabulary", embeddings)):
        if layers and any(id(tensor) in own for tensor in layers[-1].parameters()):
            found.pop(key, None)
    return found | adapter_settings(module, personal)


def adapter_settings(module: nn.Module, personal: Iterable[object] = ()) -> dict[str, str]:
    """A digest for each setting of PEFT's adapters. Sites with other versions of PEFT compare those that both know."""
    configs = _shared_configs(module, set(map(id, personal)))
    values: dict[str, list[Any]] = {}
    for config in configs:
        for field in dataclasses.fields(config):
            if not _FREE_SETTINGS.search(field.name):
                values.setdefault(_ADAPTER + field.name, []).append(_comparable(getattr(config, field.name)))
    return _digests(**values)


def attach_meanings(shared: nn.Module, whole: nn.Module, tokenizer: Any, monitors: Sequence[str] = ()) -> None:
    """Tell `meanings_of` what only a trainer knows: the model around the shared part, a tokenizer, and its monitors."""
    tokens = _tokens(getattr(tokenizer, "tokenizer", tokenizer))
    has_embeddings = any(getattr(layer, "num_embeddings", 0) >= len(tokens) for layer in shared.modules())
    if shared is not whole and not has_embeddings:  # each site keeps its own
        tokens = []
    vars(shared)[_ATTACHED] = _digests(labels=_labels(shared, whole), vocabulary=tokens, monitors=[[*monitors]])


def meanings_difference(own: Mapping[str, str], others: Mapping[str, str]) -> str:
    """A sentence on the first meaning that both know and that differs; "" if there is none."""
    for key, sentence in _DIFFERENCES.items():
        if key in own and key in others and own[key] != others[key]:
            return sentence
    return adapter_difference(own, others)


def adapter_difference(own: Mapping[str, str], others: Mapping[str, str]) -> str:
    """The same for the adapters' settings alone."""
    for key, digest in own.items():
        if key.startswith(_ADAPTER) and others.get(key, digest) != digest:
            return (
                f"{key} differs among the sites, so the same adapter could give different models; use the same "
                "configuration of PEFT at every site"
            )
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


def _shared_configs(module: nn.Module, personal: set[int]) -> list[Any]:
    """The configurations of PEFT's adapters, except of those that stay at the site. `personal`: ids of tensors."""
    configs: dict[int, tuple[str, Any]] = {}
    for layer in module.modules():
        held = vars(layer).get("peft_config") or vars(layer).get("_peft_config")  # the latter is that of prompts
        if isinstance(held, Mapping):
            configs |= {id(config): (name, config) for name, config in held.items() if dataclasses.is_dataclass(config)}
    if personal and configs:
        places = [(name.split("."), id(each) in personal) for name, each in module.named_parameters()]
        own = {part for parts, is_personal in places if is_personal for part in parts}
        own -= {part for parts, is_personal in places if not is_personal for part in parts}
        configs = {key: (name, config) for key, (name, config) in configs.items() if name not in own}
    return [config for _, config in sorted(configs.values(), key=lambda named: named[0])]


def _comparable(value: Any) -> Any:
    """A setting as JSON that does not depend on the process, nor on whether the adapter was saved and loaded."""
    if dataclasses.is_dataclass(value):
        value = vars(value)
    if hasattr(value, "tolist"):
        value = value.tolist()
    if isinstance(value, Mapping):
        return sorted((str(key), _comparable(each)) for key, each in value.items()) or None
    if isinstance(value, Set | list | tuple | range):
        is_unordered = isinstance(value, Set) or all(isinstance(each, str) for each in value)  # as names of layers are
        return [_comparable(each) for each in (sorted(set(value)) if is_unordered else value)] or None
    if isinstance(value, int | float):
        return float(value)
    return value if value is None or isinstance(value, str) else type(value).__name__


def _digests(**values: list[Any]) -> dict[str, str]:
    return {key: hashlib.sha256(json.dumps(value).encode()).hexdigest()[:16] for key, value in values.items() if value}
