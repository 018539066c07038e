"""The one way to reach torch's private members, which any release may rename or change."""

from importlib import import_module
from operator import attrgetter
from typing import Any

from p2pfl.errors import UserError

__all__ = ["call_internal", "internal"]

_TESTED = "2.16.0"  # as in constraints.txt


def internal(owner: object, member: str) -> Any:
    """A member of an object, or of the module with this name. `member` may have dots.

    Raises UserError if this torch does not have it.
    """
    try:
        return attrgetter(member)(import_module(owner) if isinstance(owner, str) else owner)
    except (AttributeError, ImportError) as error:
        raise _changed(owner, member) from error


def call_internal(owner: object, member: str, /, *args: Any, **keywords: Any) -> Any:
    """Call `internal(owner, member)`. Also raises UserError if it no longer takes these arguments."""
    function = internal(owner, member)
    try:
        return function(*args, **keywords)
    except TypeError as error:
        if error.__traceback__ and error.__traceback__.tb_next:  # it took the arguments, and failed later
            raise
        raise _changed(owner, member) from error


def _changed(owner: object, member: str) -> UserError:
    name = owner if isinstance(owner, str) else getattr(owner, "__name__", type(owner).__name__)
    return UserError(
        f"p2pfl needs {name}.{member}, which is missing or different in torch {import_module('torch').__version__}",
        remedy=f"upgrade p2pfl, or run: pip install torch=={_TESTED}",
    )
