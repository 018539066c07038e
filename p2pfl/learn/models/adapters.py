"""Gives a frozen transformer a few weights that train, by the package `peft`.

LoRA is by E. Hu et al.: "LoRA: Low-Rank Adaptation of Large Language Models", ICLR 2022,
https://arxiv.org/abs/2106.09685. The authors find that adapting more matrices helps more than a higher rank for a few
(section 7.1). So by default all linear layers are adapted, not only those of attention.
"""

import math
import re
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

import torch
from torch import nn

from p2pfl.bounds import choose
from p2pfl.errors import ConfigError, needs_package, require
from p2pfl.learn.models.emulator import train_ends
from p2pfl.learn.models.text_parts import text_body, text_settings

__all__ = ["Adapters", "linear_layers", "saved_name"]

_SETTINGS = {
    "lora": ("rank", "alpha", "modules"),
    "ia3": ("modules",),
    "prefix": ("virtual_tokens",),
    "prompt": ("virtual_tokens",),
    "ends": ("ends",),
}
_PREFIX_SCALE = 0.02  # peft draws keys and values of size 1, which drown those of the text


@dataclass(frozen=True, slots=True)
class Adapters:
    """The values of `model.parameters` that say which weights train, and how the others are kept."""

    method: str = "lora"
    rank: int = 8  # with 0 there are no adapters, and all weights train
    alpha: float = 0  # LoRA is scaled by alpha / rank; 0 means the rank
    modules: str | Sequence[str] = ()  # ends of the names of layers: a list, or a text with commas
    virtual_tokens: int = 16
    ends: int = 0  # the layers at each end that train; 0: as many as the emulator has
    base: str = "float32"  # the form of the frozen weights
    checkpointing: bool = False  # whether activations are computed again in the backward pass

    def __post_init__(self) -> None:
        choose("model.parameters.method", self.method, tuple(_SETTINGS))
        for name, least in (("rank", 0), ("virtual_tokens", 1), ("ends", 0)):
            value = getattr(self, name)
            sentence = f"model.parameters.{name} is {value!r}; it must be a whole number, at least {least}"
            require(type(value) is int and value >= least, sentence)
        scales = type(self.alpha) in (int, float) and 0 <= self.alpha < math.inf
        require(scales, f"model.parameters.alpha is {self.alpha!r}; it must be a number, at least 0")
        named = isinstance(self.modules, Sequence)
        require(named, f"model.parameters.modules is {self.modules!r}; it must name layers, such as q_proj")
        whole = self.method == "lora" and self.rank == 0
        used, by = (("rank",), "rank 0") if whole else (_SETTINGS[self.method], f"method {self.method}")
        for name, field in self.__dataclass_fields__.items():
            idle = name not in ("method", "base", "checkpointing", *used) and getattr(self, name) != field.default
            require(not idle, f"model.parameters.{name} has no effect with {by}; leave it out")

    @property
    def virtual(self) -> int:
        """The number of learned tokens before each text."""
        return self.virtual_tokens if self.method in ("prefix", "prompt") else 0

    def add_to(self, model: Any) -> tuple[nn.Module, dict[str, Any]]:
        """Freeze a model and add the adapters. Returns the model to call, and peft's settings."""
        if self.method == "ends":
            train_ends(model, self.ends)
            return model, {}
        with needs_package("a model with adapters", "peft>=0.18"):
            import peft  # noqa: PLC0415 - optional, and takes seconds
        model.requires_grad_(False)
        add = self._tokens if self.virtual else self._lora if self.method == "lora" else self._ia3
        adapted = add(peft, model)
        settings = adapted.peft_config["default"].to_dict()
        return adapted, {name: sorted(value) if isinstance(value, set) else value for name, value in settings.items()}

    def _lora(self, peft: Any, model: Any) -> Any:
        layers = _chosen(model, self.modules)
        config = peft.LoraConfig(r=self.rank, lora_alpha=self.alpha or self.rank, **_targets(layers))
        with torch.random.fork_rng(devices=[]):
            peft.inject_adapter_in_model(config, model)
        # Hosts and stored runs must agree on the first weights, whatever a version of peft draws.
        for layer in map(model.get_submodule, layers):
            layer.lora_A["default"] = nn.Linear(layer.in_features, self.rank, bias=False)
            layer.lora_B["default"] = _Silent(self.rank, layer.out_features, bias=False)
        return model

    def _ia3(self, peft: Any, model: Any) -> Any:
        kind = text_settings(model).model_type
        names = self.modules or peft.utils.TRANSFORMERS_MODELS_TO_IA3_TARGET_MODULES_MAPPING.get(kind, ())
        require(bool(names), f"peft does not know where ia3 belongs in a {kind}; set model.parameters.modules")
        layers = _chosen(model, names)
        ends = peft.utils.TRANSFORMERS_MODELS_TO_IA3_FEEDFORWARD_MODULES_MAPPING.get(kind, ())
        at_input = [name for name in layers if name.endswith(tuple(ends))]
        return peft.inject_adapter_in_model(peft.IA3Config(feedforward_modules=at_input, **_targets(layers)), model)

    def _tokens(self, peft: Any, model: Any) -> Any:
        settings = {"task_type": "CAUSAL_LM", "num_virtual_tokens": self.virtual}
        if self.method == "prompt":
            return peft.get_peft_model(model, peft.PromptTuningConfig(prompt_tuning_init="SAMPLE_VOCAB", **settings))
        adapted = peft.get_peft_model(model, peft.PrefixTuningConfig(**settings))
        adapted.prompt_encoder["default"].embedding.weight.data.mul_(_PREFIX_SCALE)
        return adapted


def saved_name(name: str) -> str:
    """The name that a parameter has in files: in those of peft, or in those of the pretrained model.

    >>> saved_name("q_proj.lora_A.default.weight"), saved_name("q_proj.base_layer.weight")
    ('q_proj.lora_A.weight', 'q_proj.weight')
    """
    name = name.replace("base_model.model.prompt_encoder.default.embedding.weight", "prompt_embeddings")
    return re.sub(r"\.(default|base_layer)\b", "", name)


def linear_layers(module: nn.Module) -> dict[str, Any]:
    """The linear layers of a module by name, without those whose owner uses the weight and never calls them."""
    uncalled = {each.out_proj for each in module.modules() if isinstance(each, nn.MultiheadAttention)}
    return {name: layer for name, layer in module.named_modules() if layer not in uncalled and _is_linear(layer)}


def _is_linear(layer: nn.Module) -> bool:
    """Whether a layer multiplies by its matrix, and adds its bias. GPT-2's Conv1D keeps the matrix transposed.

    A subclass with a forward of its own is tried: that of Falcon is linear, but routers of experts are not.
    """
    if not isinstance(layer, nn.Linear):
        return isinstance(layer, getattr(sys.modules.get("transformers.pytorch_utils"), "Conv1D", ()))
    packed = type(layer.weight) is not nn.Parameter  # as by bitsandbytes, so there is no matrix to compare with
    if type(layer).forward is nn.Linear.forward or packed:
        return True
    inputs = torch.linspace(-1, 2, layer.in_features)[None].to(layer.weight)
    with torch.random.fork_rng(devices=[]), torch.no_grad():
        try:
            found = layer(inputs)
        except TypeError, ValueError, IndexError, RuntimeError:  # it takes something else than vectors
            return False
        wanted = nn.functional.linear(inputs, layer.weight, layer.bias)
    alike = isinstance(found, torch.Tensor) and (found.shape, found.dtype) == (wanted.shape, wanted.dtype)
    return alike and bool((found - wanted).norm() <= 0.02 * wanted.norm())  # bfloat16 rounds by 0.004


def _chosen(model: Any, modules: str | Sequence[str]) -> dict[str, Any]:
    """The linear layers below the model's head whose names end in one of `modules`; all if it is empty."""
    body = set(text_body(model).modules())
    layers = {name: layer for name, layer in linear_layers(model).items() if layer in body}
    ends = tuple(f".{end}" for end in (modules.replace(",", " ").split() if isinstance(modules, str) else modules))
    for end in ends:
        if not any(f".{name}".endswith(end) for name in layers):
            known = ", ".join(dict.fromkeys(name.rpartition(".")[2] for name in layers))
            raise ConfigError(f"model.parameters.modules has {end[1:]!r}, which cannot be adapted; use one of {known}")
    return {name: layer for name, layer in layers.items() if not ends or f".{name}".endswith(ends)}


def _targets(layers: dict[str, Any]) -> dict[str, Any]:
    transposed = not any(isinstance(layer, nn.Linear) for layer in layers.values())
    return {"target_modules": list(layers), "fan_in_fan_out": transposed}


class _Silent(nn.Linear):
    """A linear layer that begins with zeros, so an adapter changes nothing until it has been trained."""

    def reset_parameters(self) -> None:
        nn.init.zeros_(self.weight)
