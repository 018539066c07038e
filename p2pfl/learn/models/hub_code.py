"""Keeps `transformers` and `bitsandbytes` from running code of the Hugging Face hub.

`trust_remote_code=False` covers only the classes and the `generate` that come with a model. The package `kernels`
downloads and imports code without it: for settings in config.json, for some kinds of models, and when `bitsandbytes` is
imported.
"""

import logging
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from importlib import import_module
from typing import Any, NoReturn

__all__ = ["plain_config", "without_hub_code"]

log = logging.getLogger("p2pfl.learn")
_PATCHING = threading.RLock()
_BUILT_IN = {
    "attn_implementation": (None, "eager", "sdpa", "flex_attention"),  # flash attention falls back to a hub kernel
    "experts_implementation": (None, "auto", "eager", "batched_mm", "grouped_mm"),
}
_KERNEL_LOADERS = (  # `transformers` copies the function when it is imported, so it must come first
    ("transformers.integrations.hub_kernels", "get_kernel_hub"),
    ("kernels", "get_kernel"),
)
_BEFORE_UNPICKLING = ("transformers.modeling_utils", "check_torch_load_is_safe")


def plain_config(transformers: Any, name: str, **settings: object) -> Any:
    """The configuration of a pretrained model, without settings that would load code later, at any depth.

    Raises OSError as `transformers` does, and ValueError for a model that needs such code.
    """
    if transformers.utils.find_adapter_config_file(name) is not None:  # it may name any other model, and a module
        raise ValueError("it has an adapter_config.json, but adapters are loaded by model.start")
    config = transformers.AutoConfig.from_pretrained(name, trust_remote_code=False, **settings)
    given, _ = transformers.PreTrainedConfig.get_config_dict(name)
    plain = _without_kernels(given)
    if plain == given:
        return config
    log.warning("config.json of %r chooses kernels that may come from the hub; the built-in ones are used", name)
    return type(config).from_dict(plain, name_or_path=name, **settings)


def _without_kernels(value: Any) -> Any:
    if isinstance(value, list):
        return [_without_kernels(each) for each in value]
    if not isinstance(value, dict):
        return value
    if value.get("quantization_config") is not None:
        raise ValueError("it has a quantization_config, which may load code; model.parameters.base quantizes instead")
    return {key: _without_kernels(each) for key, each in value.items() if not _chooses_kernel(key, each)}


def _chooses_kernel(key: str, value: object) -> bool:
    built_in = _BUILT_IN.get(key.lstrip("_").removesuffix("_internal"))
    return key == "attribute_map" if built_in is None else value not in built_in  # that map can rename any setting


@contextmanager
def without_hub_code() -> Iterator[None]:
    """Refuse all hub kernels and pickled weights during the block. The libraries then use their own kernels.

    Afterwards, the user's program can load such things again.
    """
    with _PATCHING, ExitStack() as undo:
        refusals = [*((place, _refuse_kernel) for place in _KERNEL_LOADERS), (_BEFORE_UNPICKLING, _refuse_pickle)]
        for (module, name), refusal in refusals:
            with suppress(ImportError, AttributeError):  # `kernels` is optional
                owner = import_module(module)
                undo.callback(setattr, owner, name, getattr(owner, name))
                setattr(owner, name, refusal)
        advice = logging.getLogger("bitsandbytes.backends.cpu.ops")  # it would tell the user to install `kernels`
        undo.callback(advice.setLevel, advice.level)
        advice.setLevel(logging.ERROR)
        yield
        # On Apple's GPUs, bitsandbytes asks for its kernel at the first use, and never again after a refusal.
        if ask := getattr(sys.modules.get("bitsandbytes.backends.mps.ops"), "_get_kernel", None):
            ask()


def _refuse_kernel(name: str, *_: object, **__: object) -> NoReturn:
    """The libraries take this error to mean that there is no such kernel for this host."""
    raise FileNotFoundError(f"p2pfl runs no code from the hub, such as {name}")


def _refuse_pickle() -> NoReturn:
    raise ValueError("some of its weights are not safetensors")
