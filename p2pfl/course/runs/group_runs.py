"""Reads the runs in the folder of a group's member, in the terms of a course's. Loads the group's code only for one."""

from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from p2pfl.errors import ConfigError, require
from p2pfl.host.monitoring.status_file import is_in_group, is_of_group
from p2pfl.text import shell_word

if TYPE_CHECKING:
    from p2pfl.peer_protocol.member.stored_runs import StoredGroupRun
    from p2pfl.peer_protocol.status.pooled import PooledNumber

__all__ = ["group_runs", "names_in_rounds", "rows_of_history", "the_group_run"]


def group_runs(path: Path) -> dict[Path, StoredGroupRun]:
    """The group's runs that a path names, the latest first, each by its shortest path. Raises ConfigError."""
    if path.name == "runs" and is_of_group(path.parent):
        return {each: run for each, run in group_runs(path.parent).items() if each != path.parent}
    if not is_in_group(path):
        return {}
    from p2pfl.peer_protocol.member.stored_runs import stored_runs  # noqa: PLC0415 - loads a whole node

    try:
        runs = stored_runs(path)
    except OSError as error:
        raise ConfigError(f"{path} cannot be read ({error.strerror}); ask as the user who runs it") from error
    if not is_of_group(path):
        listing = f"p2pfl runs --runs {shell_word(path.parent.parent)}"
        require(bool(runs), f"{path} is no run; {listing} lists those of that folder")
        return {path if len(runs) == 1 else run.path: run for run in runs}
    names = Counter(run.name for run in runs)
    return {run.home.with_name(run.name) if run.name and names[run.name] == 1 else run.path: run for run in runs}


def the_group_run(path: Path) -> StoredGroupRun:
    """The run that a path names, or the latest of several. Raises ConfigError."""
    runs = group_runs(path)
    require(bool(runs), f"{path} has no run yet; wait until its site has joined one")
    return next(iter(runs.values()))


def names_in_rounds(numbers: Sequence[PooledNumber]) -> frozenset[str]:
    """The names of the numbers that a script has pooled within rounds."""
    return frozenset(each["name"] for each in numbers if each["loop"]) - {"round.average"}


def rows_of_history(numbers: Sequence[PooledNumber], *, names_sites: bool = False) -> list[dict[str, Any]]:
    """The rounds of the latest loop, as metrics.jsonl has a course's. Without a loop, each step is a round.

    The last round also gets the numbers after the loop, such as a test's accuracy, unless the loop has their names.
    Those of a model that the script has changed since have names that say so.
    `names_sites`: whether each row gets the names of the sites in its mean, as "counted".
    """
    from p2pfl.peer_protocol.status.pooled import shown_name  # noqa: PLC0415 - the commands start without the group's code

    loop = max((each["loop"] or 0 for each in numbers), default=0) or None
    inside = [each for each in numbers if each["loop"] == loop]
    rows: dict[int, dict[str, Any]] = {}
    for each in inside:
        round = each["round"] or each["step"]
        row = rows.setdefault(round, {"round": round, "participants": len(each["counted"]), "metrics": {}})
        row["metrics"][each["name"]] = each["value"]
        row["participants"] = int(row["metrics"].get("round.average", row["participants"]))
        if names_sites and (each["name"] == "round.average" or "counted" not in row):
            row["counted"] = list(each["counted"])
    names = {each["name"] for each in inside}
    for each in numbers:
        if each["step"] > inside[-1]["step"] and shown_name(each) not in names:
            rows[max(rows)]["metrics"][shown_name(each)] = each["value"]
    return [row for _, row in sorted(rows.items())]
