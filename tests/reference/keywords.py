"""The stub from which editors and type checkers learn the keywords of `p2pfl.join`."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any, Literal, get_args, get_origin

from p2pfl.app.client.node_keywords import NodeKeywords
from tests.reference.fields import ROOT

STUB = ROOT / "p2pfl" / "app" / "client" / "node_keywords.pyi"
_HEAD = """\
# `python -m tests.reference` writes this file from the fields of SiteOptions. `p2pfl client --help all` explains them.
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Literal, TypedDict

class NodeKeywords(TypedDict, total=False):
"""


def stub() -> str:
    return _HEAD + "".join(f"    {name}: {accepted(hint)}\n" for name, hint in NodeKeywords.__annotations__.items())


def accepted(hint: Any) -> str:
    """The types that a keyword accepts for a field of this type."""
    origin, inner = get_origin(hint), get_args(hint)
    if origin is Literal:
        return f"Literal{list(inner)}".replace("'", '"')
    if origin is tuple:
        return f"{accepted(inner[0])} | Sequence[{accepted(inner[0])}]"
    if origin is Callable:
        return "Callable[[int], Sequence[object]]"
    if origin is not None:
        return " | ".join(map(accepted, inner))
    return "str | Path" if hint is Path else hint.__name__.removesuffix("Type")
