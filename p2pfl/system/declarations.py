"""Reads what a user's function or class declares, even if its annotations name types that only type checkers import."""

import inspect
from annotationlib import Format, get_annotations
from collections.abc import Callable, KeysView
from typing import Any

__all__ = ["annotated_names", "signature_of"]


def signature_of(function: Callable[..., Any]) -> inspect.Signature:
    """Raises as `inspect.signature` does, but no NameError."""
    return inspect.signature(function, annotation_format=Format.FORWARDREF)  # noqa: TID251 - the one place


def annotated_names(kind: type) -> KeysView[str]:
    """The names that the class itself annotates, without those of its bases."""
    return get_annotations(kind, format=Format.FORWARDREF).keys()
