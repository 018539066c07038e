"""Brings a folder of any stored format to the newest.

A reader takes its files from `upgraded(folder).read`, and so never changes the folder. The process that has locked a
folder calls `upgraded(folder).save()` before it uses any file there.

A step knows an outdated file by its content, because users copy single files. It must leave alone what is new or
damaged, and must finish its job after a kill between any two of its changes. What is signed, or named by its hash,
cannot be rewritten: the modules of this folder convert that whenever it is parsed.
"""

from collections.abc import Callable
from pathlib import Path

from p2pfl.formats import courses, groups, rounds, studies
from p2pfl.formats.draft import Draft

__all__ = ["upgraded"]

_STEPS: tuple[Callable[[Draft], None], ...] = (*courses.STEPS, *rounds.STEPS, *groups.STEPS, *studies.STEPS)


def upgraded(folder: Path) -> Draft:
    """The folder in the newest format. Nothing is written until the result is saved."""
    draft = Draft(folder)
    for step in _STEPS:
        step(draft)
    return draft
