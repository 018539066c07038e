"""Refuses a trainer at its start if the callback could not move it on to a later round, as after a restart."""

import re
import sys
from collections.abc import Iterable
from operator import attrgetter

from p2pfl.errors import UserError

__all__ = ["check_trainer"]


def check_trainer(trainer: object, package: str, members: Iterable[str], *, oldest: str, newest: str) -> None:
    """Raise UserError if the package is too old, or its trainer lacks a member. `newest`: the last tested version."""
    version = sys.modules[package].__version__
    unsupported = f"FederatedCallback does not support {package} {version}"
    cure = f"run: pip install '{package}>={oldest},<={newest}'"
    if _numbers(version) < _numbers(oldest):
        raise UserError(f"{unsupported}, which is too old; {cure}")
    for member in members:
        try:
            attrgetter(member)(trainer)
        except AttributeError as error:
            raise UserError(f"{unsupported}, whose Trainer has no {member}; {cure}") from error


def _numbers(version: str) -> list[int]:
    return [int(each) for each in re.findall(r"\d+", version)]
