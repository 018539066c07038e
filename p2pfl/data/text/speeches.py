"""Reads texts by speaking role, and cuts them into windows for a next-character model."""

import re
from collections.abc import Mapping
from pathlib import Path

import numpy as np
import torch

from p2pfl.data.dataset import Dataset
from p2pfl.errors import ConfigError

__all__ = ["read_plays", "windows_of"]

_SPEAKER = re.compile(r"\*\*(.+?)\*\*")
_DIRECTION = re.compile(r"_[^_\n]*_")


def read_plays(folder: Path, min_letters: int = 0) -> dict[str, str]:
    """The lines of each role of each play, as "play: ROLE" -> lines, in the order of first appearance.

    Reads all .md files below `folder`. A speaker's name is bold at the start of a line, and stage directions are in
    italics. A direction that runs over two lines stays in the text. Roles with fewer than `min_letters` characters,
    without line breaks, are left out. Raises ConfigError if no role is left.
    """
    lines: dict[str, list[str]] = {}
    for path in sorted(folder.rglob("*.md")):
        said: list[str] | None = None
        for line in path.read_text("utf-8").splitlines():
            speaker = _SPEAKER.match(line)
            if speaker:
                said = lines.setdefault(f"{path.stem}: {speaker[1]}", [])
                line = line[speaker.end() :]
            spoken = _DIRECTION.sub("", line).strip()
            if said is not None and spoken and not spoken.startswith("#"):
                said.append(spoken)
    roles = {role: "\n".join(said) for role, said in lines.items() if sum(map(len, said)) >= min_letters}
    if not roles:
        raise ConfigError(f"{folder} has no plays with **SPEAKER** lines in .md files; check the folder")
    return roles


def windows_of(name: str, roles: Mapping[str, str], window: int, test_share: float) -> Dataset:
    """Every window of the roles' texts, with the character that follows it. `x` is a view, and takes no memory.

    The roles are the natural ids. As in LEAF, the last `test_share` of each role's text is for testing. Windows that
    cross from one role to the next are in neither part.
    """
    text = "".join(roles.values())
    points = np.frombuffer(text.encode("utf-32-le"), np.uint32)
    alphabet, codes = np.unique(points, return_inverse=True)
    if len(points) <= window:
        raise ConfigError(f"data.window is {window}, but the text has only {len(points)} characters; lower it")
    lengths = np.array([len(said) for said in roles.values()])
    ends = np.cumsum(lengths)
    groups = np.repeat(np.arange(len(lengths)), lengths).astype(np.int32)
    cuts = ends - np.rint(lengths * test_share).astype(np.int64)
    follower = np.arange(window, len(codes))  # the place of the character that follows each window
    role = groups[follower]
    inside = follower - window >= (ends - lengths)[role]
    late = follower >= cuts[role]
    packed = torch.from_numpy(codes.astype(np.uint8 if len(alphabet) <= 256 else np.int32))
    x, y, classes = packed.unfold(0, window, 1)[:-1], packed[window:], tuple(map(chr, alphabet))
    train, test = (torch.from_numpy(np.flatnonzero(inside & part)) for part in (~late, late))
    return Dataset(name, x, y, classes, train, test, torch.from_numpy(role), tuple(roles))
