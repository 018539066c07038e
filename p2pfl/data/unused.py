"""Notes that name the files, fields and settings which a reader does not use. All readers word them alike."""

import re
from collections.abc import Collection, Iterable
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING

from p2pfl.data.specs import DataSpec
from p2pfl.text import joined

if TYPE_CHECKING:
    from p2pfl.data.dataset import Dataset

__all__ = ["IMAGE_SETTINGS", "file_notes", "not_used", "setting_notes", "with_notes"]

IMAGE_SETTINGS = ("image_size", "colour", "image_range")
"""The settings that say how image files become pixels."""
_SETTINGS = (
    "label", "group", "drop", "text", "categories", "missing_values", "names", "decimal", "dates", "calendar", "window",
    *IMAGE_SETTINGS,
)  # fmt: skip
"""The settings of [data] that only some readers have a use for, and that no check refuses."""
_NO_DATA = re.compile(r"\..*|__MACOSX|Thumbs\.db|desktop\.ini|(readme|licen[cs]e)(\.\w+)?", re.IGNORECASE)
_NAMED = 12  # names in one note; it counts the others


def not_used(kind: str, names: Iterable[str], advice: str) -> tuple[str, ...]:
    """One note that names inputs of a kind; none if there are no names.

    >>> not_used("array", ["ids", "age"], "only x is read")
    ("the arrays 'age' and 'ids' are not used (only x is read)",)
    """
    quoted = [repr(name) for name in sorted(set(names))]
    if not quoted:
        return ()
    if len(quoted) == 1:
        return (f"the {kind} {quoted[0]} is not used ({advice})",)
    return (f"the {kind}s {joined(quoted, _NAMED)} are not used ({advice})",)


def file_notes(folder: Path, used: Iterable[Path], advice: str) -> tuple[str, ...]:
    """A note on all that a folder has besides the `used` files and folders.

    Hidden files, a README, a licence and the gzipped copy of a used file are no data.
    """
    read = set(used)
    if folder in read:
        return ()
    above = {parent for path in read for parent in path.parents if parent.is_relative_to(folder)}
    known = read | above | {path.with_name(f"{path.name}.gz") for path in read}
    entries = (entry for parent in above | {folder} for entry in parent.iterdir())
    others = [entry for entry in entries if entry not in known and not _NO_DATA.fullmatch(entry.name)]
    return not_used("path", (entry.relative_to(folder).as_posix() for entry in others), advice)


def setting_notes(spec: DataSpec, dataset: Dataset, source: str, read: Collection[str] = ()) -> tuple[str, ...]:
    """A note on the settings that the user has changed, and that have no effect on these data.

    `source`: a few words for the kind of data; `read`: the settings that their reader uses.
    """
    idle = [name for name in _SETTINGS if name not in read and not _has_other_use(spec, name)]
    if len(dataset.test_indices) and "test_share" not in read:
        idle.append("test_share")
    if dataset.groups is None:
        idle.append("min_group")
    usual = DataSpec()
    changed = [f"data.{name}" for name in idle if getattr(spec, name) != getattr(usual, name)]
    return not_used("setting", changed, f"no effect on {source}")


def _has_other_use(spec: DataSpec, name: str) -> bool:
    """Whether a setting matters after the examples are read."""
    if name in IMAGE_SETTINGS:
        return isinstance(spec.public, str) and bool(spec.public)
    return name == "label" and spec.label in spec.ranges


def with_notes(dataset: Dataset, *notes: str) -> Dataset:
    """The data set with further notes."""
    return replace(dataset, notes=(*dataset.notes, *notes))
