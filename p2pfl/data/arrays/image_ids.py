"""Finds the person or the natural id of an image in its path, by a pattern such as `{id}/*` or `{id}_*.png`."""

import hashlib
import re
import unicodedata
from collections.abc import Iterable, Sequence

import numpy as np
import numpy.typing as npt

from p2pfl.data.arrays.image_files import ImageFile
from p2pfl.data.names import value_key
from p2pfl.data.specs import DataSpec, SiteSpec
from p2pfl.errors import ConfigError, require

__all__ = ["ID", "IdPattern", "keys_of", "pattern_of", "person_notes"]

ID = "{id}"
_EXAMPLES = f'write "{ID}/*" for a folder in that of each class, or "{ID}_*" for the beginning of a file\'s name'
_FEW = 3  # sub-folders, which hardly are persons
_MANY = 10  # sub-folders, which hardly are hospitals or devices


class IdPattern:
    """A pattern for the path below the folder of a class. Raises ConfigError, which names `setting`, if it is invalid.

    Its last part is for the name of the file, and the others are for the first folders. `*` and `{id}` each take as few
    characters as they can.
    """

    def __init__(self, setting: str, text: str) -> None:
        self._said = f"{setting} is {text!r}"
        require(text.count(ID) == 1, f"{self._said}, but images need a pattern with one {ID}; {_EXAMPLES}")
        has_ends = f"{ID}*" not in text and f"*{ID}" not in text
        require(has_ends, f"{self._said}, which does not say where the id begins and ends; {_EXAMPLES}")
        self._parts = [_compiled(part) for part in unicodedata.normalize("NFC", text).split("/")]

    @property
    def levels(self) -> int:
        """The number of folders that the pattern names."""
        return len(self._parts) - 1

    def id_of(self, file: ImageFile) -> str:
        """The id in the path of an image. Raises ConfigError if the path does not fit."""
        *folders, name = (unicodedata.normalize("NFC", each) for each in file.below)
        found = [part.fullmatch(each) for part, each in zip(self._parts, (*folders[: self.levels], name), strict=False)]
        if len(folders) < self.levels or not all(found):
            below = "/".join(file.below)
            raise ConfigError(
                f"{self._said}, which does not fit {below!r} in class {file.label!r}; rename the file, or {_EXAMPLES}"
            )
        return next(match[1] for match in found if match and match.re.groups)


def _compiled(part: str) -> re.Pattern[str]:
    """The expression for one name. It never goes back, so no pattern of a course can keep a site busy."""
    first, *rest = re.split(r"(\*+|\{id\})", part)
    pieces = [re.escape(first)]
    for place in range(0, len(rest), 2):
        wildcard = "(.+?)" if rest[place] == ID else ".*?"
        end = r"\Z" if place == len(rest) - 2 else ""
        pieces.append(f"(?>{wildcard}{re.escape(rest[place + 1])}{end})")
    return re.compile("".join(pieces), re.IGNORECASE | re.DOTALL)


def pattern_of(spec: DataSpec, setting: str) -> IdPattern | None:
    """The pattern in `person` or `group`, or the one that this site has in its place; None if it is not set."""
    text: str = getattr(spec, setting)
    if not text:
        return None
    if isinstance(spec, SiteSpec):
        text = spec.own.names.get(text, text)
    return IdPattern(f"data.{setting}", text)


def keys_of(names: Iterable[str]) -> npt.NDArray[np.int64]:
    """A key for each name, which follows from its text alone."""
    texts = (value_key(name).encode(errors="surrogateescape") for name in names)
    return np.frombuffer(b"".join(hashlib.sha256(text).digest()[:8] for text in texts), ">i8").astype(np.int64)


def person_notes(files: Sequence[ImageFile], name: str) -> list[str]:
    """A note if the classes have sub-folders that may be persons. `name`: that of the source."""
    nested = [file.below for file in files if len(file.below) > 1]
    levels = range(min(map(len, nested), default=1) - 1)
    counts = [len({below[level] for below in nested}) for level in levels]
    if max(counts, default=0) <= _FEW:
        return []
    level = next((level for level in levels if counts[level] >= _MANY), counts.index(max(counts)))
    mend = f'set data.person = "{"*/" * level}{ID}/*"'
    if loose := len(files) - len(nested):
        mend = f"move the other images ({loose:,}) into such folders too, and {mend}"
    risk = "if these are persons, each image counts as one, and the test is too easy"
    return [f"the classes of {name} have {counts[level]:,} sub-folders; {risk}: {mend}"]
