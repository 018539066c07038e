"""The course that `p2pfl init --peers` writes, with further features, and a leader that dies."""

import tomllib
from functools import cache
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from p2pfl.cli.init import init_command
from tests.matrix.features import FEATURES, chosen_settings, nested

__all__ = ["DEATH_SECONDS", "OF_PEERS", "peer_tables"]

_NEED_A_SERVER = ("`fedbuff`", "`hierarchical`")
OF_PEERS = [name for name in FEATURES if name not in _NEED_A_SERVER]
_SMALL = {"course.rounds": 12, "course.round_seconds": 1, "train.lr": 0.5, "partition.holdout": 0.2}
_GROUPS = {"course.robust.groups": 3, "topology.n": 12}  # a group of three could not lose a member
DEATH_SECONDS = 1.5
_DEATH = f"seat,seconds,online\n0,0,1\n0,{DEATH_SECONDS},0\n"


@cache
def _written(algorithm: str) -> dict[str, Any]:
    """The settings that `init` writes for ten peers."""
    with TemporaryDirectory() as folder:
        init_command([folder, "--peers", "--nodes", "10", "--algorithm", algorithm])
        written = tomllib.loads(Path(folder, "course.toml").read_text())
    return {f"{table}.{name}": value for table, settings in written.items() for name, value in settings.items()}


def peer_tables(*names: str, folder: Path) -> dict[str, Any]:
    """The course with these features. Seat 0, which leads first, dies in the second round. `folder`: for its trace."""
    chosen = chosen_settings(*names)
    assert chosen is not None, "these features are alternatives"
    written = _written(chosen.get("course.name", "fedavg"))
    if "course.privacy" in written:  # a feature does not replace the kind of sums
        chosen["course.privacy"] = written["course.privacy"]
        if "robust rule" in names:
            chosen = _GROUPS | chosen
    if "`ditto`" in names:  # a personal model learns from one peer's rows, and only in that peer's rounds
        chosen = {"course.rounds": 24} | chosen
    trace = folder / "death.csv"
    trace.write_text(_DEATH)
    return nested(written | _SMALL | chosen | {"availability.trace": str(trace)})
