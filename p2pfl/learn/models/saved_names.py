"""Lets a module list its tensors by their names in files, where the package `peft` has others in memory."""

from collections.abc import Iterator
from typing import Any

from torch import Tensor, nn

__all__ = ["SavedNames"]


class SavedNames(nn.Module):
    """A module that renames its tensors by `saved_name`, or that may contain one that does."""

    def __init__(self) -> None:
        super().__init__()
        self.register_state_dict_post_hook(_to_saved)  # type: ignore[no-untyped-call]  # torch's
        self.register_load_state_dict_pre_hook(_from_saved)  # type: ignore[no-untyped-call]  # torch's

    def saved_name(self, name: str) -> str:
        """The name in files of the tensor at this path."""
        inner: object = self
        parts = name.split(".")
        for depth, part in enumerate(parts[:-1], 1):
            inner = getattr(inner, part, None)
            if isinstance(inner, SavedNames):
                return ".".join((*parts[:depth], inner.saved_name(".".join(parts[depth:]))))
        return name

    def named_parameters(self, *args: Any, **options: Any) -> Iterator[tuple[str, nn.Parameter]]:
        """The parameters by their names in files."""
        return ((self.saved_name(name), each) for name, each in super().named_parameters(*args, **options))

    def named_buffers(self, *args: Any, **options: Any) -> Iterator[tuple[str, Tensor]]:
        """The buffers by their names in files. Some algorithms turn parameters into buffers."""
        return ((self.saved_name(name), each) for name, each in super().named_buffers(*args, **options))

    def get_parameter(self, target: str) -> nn.Parameter:
        """A parameter by either of its names."""
        found = next((each for name, each in self.named_parameters() if name == target), None)
        return super().get_parameter(target) if found is None else found

    def get_buffer(self, target: str) -> Tensor:
        """A buffer by either of its names."""
        found = next((each for name, each in self.named_buffers() if name == target), None)
        return super().get_buffer(target) if found is None else found


def _to_saved(module: SavedNames, state: dict[str, Any], prefix: str, *_: object) -> None:
    if not prefix:  # the outermost module decides, as in `named_parameters`
        for name in [*state]:
            state[module.saved_name(name)] = state.pop(name)


def _from_saved(module: SavedNames, state: dict[str, Any], prefix: str, *_: object) -> None:
    for name in dict(nn.Module.named_parameters(module, remove_duplicate=False)):
        if (saved := prefix + module.saved_name(name)) in state:
            state[prefix + name] = state.pop(saved)
