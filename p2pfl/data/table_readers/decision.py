"""A setting that `p2pfl init` proposes. This module loads no polars."""

from dataclasses import dataclass
from typing import Any

__all__ = ["Decision"]


@dataclass(frozen=True, slots=True)
class Decision:
    """The value of a setting, and the reason for it."""

    field: str
    value: Any
    reason: str
