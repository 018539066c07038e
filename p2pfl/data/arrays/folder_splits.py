"""Finds the splits of an `hf:` folder where `datasets` would miss them or mix them up.

The library knows only lower-case names, and takes all files for training if it sees none.
"""

import re
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from p2pfl.data.arrays.image_files import part_name
from p2pfl.data.names import listed
from p2pfl.data.specs import is_table
from p2pfl.errors import require

__all__ = ["corrected_splits"]

_SPLITS = {  # the hub's words for each split
    "train": {"train", "training"},
    "validation": {"val", "valid", "validation", "dev"},
    "test": {"test", "testing", "eval", "evaluation"},
}
_WORD = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_LISTS_FILES = re.compile(rb"^[ -]*data_files *:", re.MULTILINE)
_MEND = "rename the files, or list those of each split under data_files in its README.md"


def corrected_splits(folder: Path, config: Any) -> dict[str, list[Path]]:
    """The files of each split by their names; empty if those in the library's `config` hold. Raises ConfigError."""
    found = {str(split): {*map(Path, names)} for split, names in config.data_files.items()}
    trained = found.get("train", set())
    others = [files for split, files in found.items() if split != "train"]
    if _lists_files(folder) or (trained and others and all(map(trained.isdisjoint, others))):
        return {}
    root = folder / (config.data_dir or "")
    splits = _by_names(root, {file.suffix for files in found.values() for file in files})
    if "train" in splits and len(splits) > 1:  # one name alone may be that of a class, such as Train or Valid
        left = sorted(file.name for file in trained.difference(*splits.values()))
        require(not left, f"data.source: {root} has splits, but {listed(left)} is in none of them; {_MEND}")
        return splits
    tests = sorted(file.name for file in trained if is_table(file) and _is_only_test(file))
    mixed = bool(tests) and len(trained) > len(tests)  # new rows for a prediction may have any name
    require(not mixed, f"data.source: {root} would train on {listed(tests)} with its other files; {_MEND}")
    return {}


def _lists_files(folder: Path) -> bool:
    """Whether the folder's card says which files each split has."""
    cards = (folder / "README.md", folder / ".huggingface.yaml")
    return any(card.is_file() and _LISTS_FILES.search(card.read_bytes()) for card in cards)


def _by_names(root: Path, suffixes: set[str]) -> dict[str, list[Path]]:
    """The files with these suffixes, by the split that their path names. Hidden files are left out, as on the hub."""
    splits = defaultdict(list)
    for file in sorted(root.rglob("*")):
        names = file.relative_to(root).parts
        is_hidden = any(name.startswith((".", "__")) for name in names)
        if file.suffix in suffixes and not is_hidden and file.is_file() and (split := _split_of(names)):
            splits[split].append(file)
    return dict(splits)


def _split_of(names: Sequence[str]) -> str:
    """The split of the outermost name in a path that has exactly one; empty if none has.

    >>> _split_of(["train_test", "HeartTestSet", "train.csv"]), _split_of(["latest.csv"])
    ('test', '')
    """
    for name in names:
        words = {part_name(word) for word in _WORD.findall(name)}
        named = [split for split, known in _SPLITS.items() if words & known]
        if len(named) == 1:
            return named[0]
    return ""


def _is_only_test(file: Path) -> bool:
    """Whether a file is called Test or the like, unlike Blood test."""
    return part_name(file.name.partition(".")[0]) in _SPLITS["test"]
