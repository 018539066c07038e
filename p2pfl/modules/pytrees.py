"""torch's functions for pytrees. They have no public names, but only they know the classes that libraries register."""

from collections.abc import Callable
from typing import Any

from p2pfl.modules.internals import internal

__all__ = ["tree_any_only", "tree_leaves", "tree_map", "tree_map_only"]

tree_any_only = internal("torch.utils._pytree", "tree_any_only")
tree_leaves: Callable[..., list[Any]] = internal("torch.utils._pytree", "tree_leaves")
tree_map = internal("torch.utils._pytree", "tree_map")
tree_map_only = internal("torch.utils._pytree", "tree_map_only")
