"""The defaults with which `p2pfl host` and `p2pfl join` start a node. This module loads no torch."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from p2pfl.app.terminal.help import HelpPage

__all__ = ["Preset"]


@dataclass(frozen=True, slots=True)
class Preset:
    """A command's defaults for its node. The user's options override them."""

    program: str
    page: HelpPage
    course: str | None = None
    values: Mapping[str, Any] = field(default_factory=dict)
    """Fields of NodeOptions."""
